//! Opens a data directory. Data that is corrupt or belongs to another cluster is left unchanged, and the reason is reported.
//!
//! A volume can outlive its cluster. A new cluster can *adopt* the data by sending a ring that *continues* the ring on the volume:
//! both rings have the same hash key, the random seed with which a cluster hashes its keys. See `docs/contributing/operator.md`.
//!
//! Data whose ring has an earlier data level waits for a ring of the current level. The operator publishes that ring once no node of
//! an earlier release runs.
//!
//! An *incarnation* is the UUID of a data directory. It also identifies the node as a ring member. A node that discards its data gets
//! a new incarnation.

use annulus_proto::v1::{SignedRing, quarantine::Reason};
use annulus_replication::replica::check_records;
use annulus_replication::ring_state::{self, is_retired};
use annulus_replication::storage::{
    DataDirectory, DirectoryError, Engine, EngineError, FjallEngine, FjallOptions, Keyspace, ScanRange,
};
use dynamo::ring::{DATA_LEVEL, Ring, from_json};
use std::path::Path;
use uuid::Uuid;

/// An opened data directory.
pub enum Volume {
    /// The directory is empty, or its data belongs to this cluster.
    Usable(DataDirectory, FjallEngine),
    /// The data cannot be used, and was left unchanged.
    Unusable(Box<Unusable>),
}

/// Data that this node must not serve.
pub struct Unusable {
    /// Why the data is unusable.
    pub report: Report,
    /// The directory and the engine stay open, so that no other process uses them.
    directory: Option<DataDirectory>,
    engine: Option<FjallEngine>,
}

/// Why data is unusable, and which cluster it belongs to.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The reason, as the node reports it in its status.
    pub reason: Reason,
    /// A human-readable description of the reason.
    pub message: String,
    /// Identity of the directory, if it can be read.
    pub incarnation: Option<Uuid>,
    /// Cluster that the data belongs to, if that can be read.
    pub cluster: Option<Uuid>,
    /// The stored ring, if it can be read.
    pub ring: Option<SignedRing>,
}

/// Error from opening a data directory or adopting its data.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// An error from the directory.
    #[error("opening the data directory: {0}")]
    Directory(#[from] DirectoryError),
    /// An error from the storage engine.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl Volume {
    /// Opens or creates a data directory for a node of `cluster`. Deletes the data if the node had *retired*: it was leaving the
    /// ring, and had reported that it could be removed.
    ///
    /// # Errors
    /// Fails with [`VolumeError`] if a restart may help. A permanent problem makes the volume [unusable](Volume::Unusable)
    /// instead.
    pub fn open(path: &Path, cluster: Uuid, options: &FjallOptions) -> Result<Self, VolumeError> {
        let opened = DataDirectory::open(path).and_then(|directory| Ok((directory.cluster()?, directory)));
        let (stored_cluster, mut directory) = match opened {
            Ok(opened) => opened,
            Err(error @ DirectoryError::Corrupt { .. }) => return Ok(Self::unreadable(Reason::Corrupt, &error)),
            Err(error @ DirectoryError::Format { .. }) => {
                return Ok(Self::unreadable(Reason::OtherFormat, &error));
            }
            Err(error) => return Err(error.into()),
        };
        if stored_cluster.is_none() {
            directory.bind_cluster(cluster)?;
        } else if FjallEngine::is_missing_or_empty(&directory.data()) {
            // The data was deleted externally. `reset` starts a new incarnation, so that the empty node is not mistaken for the
            // member that had the data.
            let before = directory.incarnation();
            directory.reset()?;
            tracing::warn!(%before, now = %directory.incarnation(), "the data is missing; this node starts as a new member");
        }
        let stored_cluster = stored_cluster.unwrap_or(cluster);
        let incarnation = Some(directory.incarnation());
        let report =
            |reason, message, ring| Report { reason, message, incarnation, cluster: Some(stored_cluster), ring };
        let engine = FjallEngine::open(&directory.data(), options);
        let engine = match engine.and_then(|engine| check_records(&engine).map(|()| engine)) {
            Err(EngineError::Corrupt(corruption)) => {
                let report = report(Reason::Corrupt, corruption, None);
                return Ok(Self::Unusable(Box::new(Unusable {
                    report,
                    directory: Some(directory),
                    engine: None,
                })));
            }
            engine => engine?,
        };
        let stored_ring = ring_state::read_ring(&engine)?;
        let parsed_ring = stored_ring.as_ref().and_then(parse_ring);
        if stored_cluster != cluster {
            let is_ours = parsed_ring.as_ref().is_some_and(|ring| ring.cluster == cluster);
            if !is_ours && (stored_ring.is_some() || !is_empty(&engine)?) {
                let message = format!("its volume holds the data of cluster {stored_cluster}");
                return Ok(Self::awaiting_ring(
                    report(Reason::OtherCluster, message, stored_ring),
                    directory,
                    engine,
                ));
            }
            // Record that the directory now belongs to this cluster. Either it is empty and was created for a cluster that never had
            // a ring, or the process crashed in `accept` after storing the new ring.
            directory.bind_cluster(cluster)?;
        }
        if is_retired(&engine)? {
            drop(engine);
            let before = directory.incarnation();
            directory.reset()?;
            tracing::info!(%before, now = %directory.incarnation(), "removed the data of a node that left its ring");
            let engine = FjallEngine::open(&directory.data(), options)?;
            return Ok(Self::Usable(directory, engine));
        }
        if let Some(Ring { level: level @ ..DATA_LEVEL, .. }) = parsed_ring {
            let message = format!(
                "its ring has data level {level}; its data is intact, and it serves once the operator has raised the level to \
                 {DATA_LEVEL}, which needs all nodes of earlier versions to stop"
            );
            let report = Report { cluster: Some(cluster), ..report(Reason::OldDataLevel, message, stored_ring) };
            return Ok(Self::awaiting_ring(report, directory, engine));
        }
        Ok(Self::Usable(directory, engine))
    }

    fn awaiting_ring(report: Report, directory: DataDirectory, engine: FjallEngine) -> Self {
        Self::Unusable(Box::new(Unusable { report, directory: Some(directory), engine: Some(engine) }))
    }

    fn unreadable(reason: Reason, error: &DirectoryError) -> Self {
        let report = Report { reason, message: error.to_string(), ..Report::default() };
        Self::Unusable(Box::new(Unusable { report, directory: None, engine: None }))
    }
}

impl Report {
    /// Checks that `ring` ends the wait. It must belong to `cluster` and continue the stored ring.
    /// Comparing the hash keys is sufficient, because a cluster's hash key is unique and never changes.
    ///
    /// # Errors
    /// Fails with a human-readable reason.
    pub fn check(&self, cluster: Uuid, ring: &SignedRing) -> Result<(), String> {
        if !matches!(self.reason, Reason::OtherCluster | Reason::OldDataLevel) {
            return Err(self.message.clone());
        }
        let ring = from_json(&ring.document).map_err(|error| error.to_string())?;
        if ring.cluster != cluster {
            return Err(format!("the ring belongs to cluster {}, this node to cluster {cluster}", ring.cluster));
        }
        let stored = self.ring.as_ref().and_then(parse_ring).filter(|stored| stored.hash_key == ring.hash_key);
        let stored = stored.ok_or_else(|| format!("{}, which is unrelated to this ring", self.message))?;
        let is_raised = ring.level == DATA_LEVEL && ring.epoch > stored.epoch;
        if self.reason == Reason::OtherCluster || is_raised { Ok(()) } else { Err(self.message.clone()) }
    }
}

impl Unusable {
    /// Stores `ring`, which must have been [checked](Report::check), and assigns the data to its cluster. The volume must then be
    /// opened again.
    ///
    /// # Errors
    /// Fails with [`VolumeError`]. If the ring was already stored, the next [`Volume::open`] completes the adoption.
    pub fn accept(self, cluster: Uuid, ring: &SignedRing) -> Result<(), VolumeError> {
        let (Some(directory), Some(engine)) = (self.directory, self.engine) else { return Ok(()) };
        // Store the ring first: after a crash before `bind_cluster`, the ring shows which cluster the data belongs to.
        ring_state::write_ring(&engine, ring)?;
        directory.bind_cluster(cluster)?;
        match self.report.reason {
            Reason::OldDataLevel => tracing::info!("the data level was raised to {DATA_LEVEL}"),
            _ => {
                tracing::info!(before = ?self.report.cluster, now = %cluster, "adopted the data of another cluster")
            }
        }
        Ok(())
    }
}

fn parse_ring(signed: &SignedRing) -> Option<Ring> {
    from_json(&signed.document).ok()
}

fn is_empty(engine: &dyn Engine) -> Result<bool, EngineError> {
    let items_max = 1;
    let bytes_max = 1;
    for space in [Keyspace::Data, Keyspace::Hints, Keyspace::Slots] {
        if !engine.scan(space, &ScanRange::everything(), items_max, bytes_max)?.items.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_replication::storage::Mutation;
    use bytes::Bytes;
    use dynamo::moves::{DesiredMember, DesiredRing, create_ring};
    use dynamo::ring::{Quorums, to_json};
    use dynamo::token::HashKey;

    const STORED_HASH_KEY: u8 = 7;
    const OTHER_HASH_KEY: u8 = 8;

    fn ring(cluster: Uuid, incarnation: Uuid, hash_key: u8) -> SignedRing {
        let members = vec![DesiredMember { incarnation, name: "demo-0".to_owned(), ..DesiredMember::default() }];
        let quorums = Quorums { n: 1, r: 1, w: 1, sloppy: true };
        let desired = DesiredRing { quorums, members, ..DesiredRing::default() };
        SignedRing::unsigned(to_json(&create_ring(cluster, HashKey([hash_key; 16]), &desired).unwrap()))
    }

    fn open(path: &Path, cluster: Uuid) -> Volume {
        Volume::open(path, cluster, &FjallOptions::default()).unwrap()
    }

    fn open_usable(path: &Path, cluster: Uuid) -> (DataDirectory, FjallEngine) {
        match open(path, cluster) {
            Volume::Usable(directory, engine) => (directory, engine),
            Volume::Unusable(unusable) => panic!("{}", unusable.report.message),
        }
    }

    fn open_unusable(path: &Path, cluster: Uuid) -> Unusable {
        match open(path, cluster) {
            Volume::Usable(..) => panic!("the volume is usable"),
            Volume::Unusable(unusable) => *unusable,
        }
    }

    const KEY: Bytes = Bytes::from_static(b"12345678key");

    /// Creates a data directory with a ring and one key of `cluster`. Returns its incarnation.
    fn populate(path: &Path, cluster: Uuid) -> Uuid {
        let (directory, engine) = open_usable(path, cluster);
        ring_state::write_ring(&engine, &ring(cluster, directory.incarnation(), STORED_HASH_KEY)).unwrap();
        engine
            .commit(&[Mutation::Put { space: Keyspace::Data, key: KEY, value: Bytes::from_static(b"v") }])
            .unwrap();
        directory.incarnation()
    }

    #[test]
    fn data_of_another_cluster_is_adopted_only_with_a_ring_that_continues_the_stored_ring() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (old_cluster, new_cluster) = (Uuid::new_v4(), Uuid::new_v4());
        let incarnation = populate(temp_dir.path(), old_cluster);
        let unusable = open_unusable(temp_dir.path(), new_cluster);
        let report = &unusable.report;
        assert_eq!(
            (report.reason, report.incarnation, report.cluster),
            (Reason::OtherCluster, Some(incarnation), Some(old_cluster))
        );
        assert!(
            report.check(new_cluster, &ring(new_cluster, incarnation, OTHER_HASH_KEY)).is_err(),
            "the ring is unrelated to the data"
        );
        assert!(
            report.check(new_cluster, &ring(old_cluster, incarnation, STORED_HASH_KEY)).is_err(),
            "the ring belongs to another cluster"
        );
        let continuation = ring(new_cluster, incarnation, STORED_HASH_KEY);
        report.check(new_cluster, &continuation).unwrap();
        unusable.accept(new_cluster, &continuation).unwrap();
        let (directory, engine) = open_usable(temp_dir.path(), new_cluster);
        assert_eq!(directory.incarnation(), incarnation);
        assert!(engine.get(Keyspace::Data, &KEY).unwrap().is_some());
        drop((directory, engine));
        assert_eq!(
            open_unusable(temp_dir.path(), old_cluster).report.reason,
            Reason::OtherCluster,
            "the data no longer belongs to the old cluster"
        );
    }

    #[test]
    fn data_of_an_earlier_level_waits_for_a_later_ring_of_the_current_level() {
        let (temp_dir, cluster) = (tempfile::tempdir().unwrap(), Uuid::new_v4());
        let incarnation = populate(temp_dir.path(), cluster);
        let ring_at = |level, epoch, hash_key| {
            let ring = parse_ring(&ring(cluster, incarnation, hash_key)).unwrap();
            SignedRing::unsigned(to_json(&Ring { level, epoch, ..ring }))
        };
        let old_ring = ring_at(DATA_LEVEL - 1, 5, STORED_HASH_KEY);
        ring_state::write_ring(&open_usable(temp_dir.path(), cluster).1, &old_ring).unwrap();
        let unusable = open_unusable(temp_dir.path(), cluster);
        let report = &unusable.report;
        assert_eq!((report.reason, report.incarnation), (Reason::OldDataLevel, Some(incarnation)));
        assert_eq!(report.ring, Some(old_ring));
        for (level, epoch, hash_key) in [
            (DATA_LEVEL - 1, 6, STORED_HASH_KEY),
            (DATA_LEVEL, 4, STORED_HASH_KEY),
            (DATA_LEVEL, 5, STORED_HASH_KEY),
            (DATA_LEVEL, 6, OTHER_HASH_KEY),
        ] {
            assert!(
                report.check(cluster, &ring_at(level, epoch, hash_key)).is_err(),
                "{level} {epoch} {hash_key}"
            );
        }
        let raised = ring_at(DATA_LEVEL, 6, STORED_HASH_KEY);
        report.check(cluster, &raised).unwrap();
        unusable.accept(cluster, &raised).unwrap();
        let (directory, engine) = open_usable(temp_dir.path(), cluster);
        assert_eq!(directory.incarnation(), incarnation);
        assert!(engine.get(Keyspace::Data, &KEY).unwrap().is_some());
    }

    #[test]
    fn directory_with_deleted_data_gets_a_new_incarnation() {
        let (temp_dir, cluster) = (tempfile::tempdir().unwrap(), Uuid::new_v4());
        let before = populate(temp_dir.path(), cluster);
        std::fs::remove_dir_all(temp_dir.path().join("data")).unwrap();
        let (directory, engine) = open_usable(temp_dir.path(), cluster);
        assert_ne!(directory.incarnation(), before);
        assert!(engine.get(Keyspace::Data, &KEY).unwrap().is_none());
    }

    #[test]
    fn interrupted_adoption_is_completed_on_open() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (old_cluster, new_cluster) = (Uuid::new_v4(), Uuid::new_v4());
        let incarnation = populate(temp_dir.path(), old_cluster);
        let unusable = open_unusable(temp_dir.path(), new_cluster);
        ring_state::write_ring(
            unusable.engine.as_ref().unwrap(),
            &ring(new_cluster, incarnation, STORED_HASH_KEY),
        )
        .unwrap();
        drop(unusable);
        assert_eq!(open_usable(temp_dir.path(), new_cluster).0.cluster().unwrap(), Some(new_cluster));
    }

    #[test]
    fn empty_directory_is_usable_by_any_cluster() {
        let temp_dir = tempfile::tempdir().unwrap();
        drop(open_usable(temp_dir.path(), Uuid::new_v4()));
        drop(open_usable(temp_dir.path(), Uuid::new_v4()));
    }

    #[test]
    fn transaction_record_that_cannot_be_decoded_is_reported_as_corruption() {
        let temp_dir = tempfile::tempdir().unwrap();
        let cluster = Uuid::new_v4();
        let (directory, engine) = open_usable(temp_dir.path(), cluster);
        let key = Bytes::from_static(&[0, 7]);
        engine.commit(&[Mutation::Put { space: Keyspace::Slots, key, value: Bytes::from_static(b"?") }]).unwrap();
        drop((engine, directory));
        let report = open_unusable(temp_dir.path(), cluster).report;
        assert_eq!(report.reason, Reason::Corrupt);
        assert!(report.message.contains("hash slot 7"), "{}", report.message);
    }

    #[test]
    fn unreadable_directory_is_reported_and_left_unchanged() {
        for (file, text, reason) in [
            ("incarnation", "?", Reason::Corrupt),
            ("cluster", "?", Reason::Corrupt),
            ("format", "annulus data 9", Reason::OtherFormat),
        ] {
            let temp_dir = tempfile::tempdir().unwrap();
            let cluster = Uuid::new_v4();
            populate(temp_dir.path(), cluster);
            std::fs::write(temp_dir.path().join(file), text).unwrap();
            let report = open_unusable(temp_dir.path(), cluster).report;
            assert_eq!(report.reason, reason);
            assert!(report.message.contains(file), "{}", report.message);
            assert!(temp_dir.path().join("data").exists());
        }
    }
}
