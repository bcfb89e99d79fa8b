//! Opens a data directory. Data that is corrupt or belongs to another cluster is left unchanged, and the reason is reported.
//!
//! Volumes outlive the clusters that they were created for, so another cluster's data can be adopted with a ring that continues
//! the stored one. See `docs/operator.md`.

use crate::ring_state::{self, is_retired};
use crate::storage::{
    DataDirectory, DirectoryError, Engine, EngineError, FjallEngine, FjallOptions, ScanRange, Space,
};
use annulus_proto::v1::{SignedRing, standby::Reason};
use dynamo::ring::{Ring, from_json};
use std::path::Path;
use uuid::Uuid;

/// An opened data directory.
pub enum Volume {
    /// It is empty, or its data belongs to this cluster.
    Usable(DataDirectory, FjallEngine),
    /// Its data cannot be used. Nothing in it was changed.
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
    /// The reason.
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
    /// Opens or creates a data directory for a node of `cluster`. The data of a node that has retired from its ring is deleted.
    ///
    /// # Errors
    /// Fails with [`VolumeError`] if a restart may help. A permanent problem makes the volume [unusable](Volume::Unusable)
    /// instead.
    pub fn open(path: &Path, cluster: Uuid, options: &FjallOptions) -> Result<Self, VolumeError> {
        let opened = DataDirectory::open(path).and_then(|directory| Ok((directory.cluster()?, directory)));
        let (theirs, mut directory) = match opened {
            Ok(opened) => opened,
            Err(error @ DirectoryError::Damaged { .. }) => return Ok(Self::unreadable(Reason::Damaged, &error)),
            Err(error @ DirectoryError::Format { .. }) => {
                return Ok(Self::unreadable(Reason::OtherFormat, &error));
            }
            Err(error) => return Err(error.into()),
        };
        if theirs.is_none() {
            directory.bind_cluster(cluster)?;
        } else if FjallEngine::is_absent(&directory.data()) {
            // The data was deleted externally. Start a new incarnation, so that the empty node is not mistaken for the one that
            // had the data.
            let before = directory.incarnation();
            directory.renew()?;
            tracing::warn!(%before, now = %directory.incarnation(), "the data is missing; this node starts as a new member");
        }
        let theirs = theirs.unwrap_or(cluster);
        let incarnation = Some(directory.incarnation());
        let report = |reason, message, ring| Report { reason, message, incarnation, cluster: Some(theirs), ring };
        let engine = match FjallEngine::open(&directory.data(), options) {
            Err(EngineError::Damaged(damage)) => {
                let report = report(Reason::Damaged, damage, None);
                return Ok(Self::Unusable(Box::new(Unusable {
                    report,
                    directory: Some(directory),
                    engine: None,
                })));
            }
            engine => engine?,
        };
        if theirs != cluster {
            let held = ring_state::stored(&engine)?;
            let is_ours = held.as_ref().and_then(ring_of).is_some_and(|ring| ring.cluster == cluster);
            if !is_ours && (held.is_some() || !is_empty(&engine)?) {
                let message = format!("its volume holds the data of cluster {theirs}");
                let report = report(Reason::OtherCluster, message, held);
                let (directory, engine) = (Some(directory), Some(engine));
                return Ok(Self::Unusable(Box::new(Unusable { report, directory, engine })));
            }
            // Either the directory was created for a cluster that never had a ring, or the process crashed between the two steps
            // of `take_over`.
            directory.bind_cluster(cluster)?;
        }
        if !is_retired(&engine)? {
            return Ok(Self::Usable(directory, engine));
        }
        drop(engine);
        let before = directory.incarnation();
        directory.renew()?;
        tracing::info!(%before, now = %directory.incarnation(), "removed the data of a node that left its ring");
        let engine = FjallEngine::open(&directory.data(), options)?;
        Ok(Self::Usable(directory, engine))
    }

    fn unreadable(reason: Reason, error: &DirectoryError) -> Self {
        let report = Report { reason, message: error.to_string(), ..Report::default() };
        Self::Unusable(Box::new(Unusable { report, directory: None, engine: None }))
    }
}

impl Report {
    /// Checks that the data can be adopted with `ring`, which must continue the stored ring. That is the case if they have the
    /// same hash key, because a cluster's hash key is unique and never changes.
    ///
    /// # Errors
    /// Fails with a human-readable reason.
    pub fn check(&self, cluster: Uuid, ring: &SignedRing) -> Result<(), String> {
        if self.reason != Reason::OtherCluster {
            return Err(self.message.clone());
        }
        let ring = from_json(&ring.document).map_err(|error| error.to_string())?;
        if ring.cluster != cluster {
            return Err(format!("the ring belongs to cluster {}, this node to cluster {cluster}", ring.cluster));
        }
        match self.ring.as_ref().and_then(ring_of) {
            Some(held) if held.hash_key == ring.hash_key => Ok(()),
            _ => Err(format!("{}, which is unrelated to this ring", self.message)),
        }
    }
}

impl Unusable {
    /// Adopts the data for the cluster of `ring`, which must have been [checked](Report::check). The volume is usable when it is
    /// reopened.
    ///
    /// # Errors
    /// Fails with [`VolumeError`]. If only the first step succeeded, the next [`Volume::open`] completes the adoption.
    pub fn take_over(self, cluster: Uuid, ring: &SignedRing) -> Result<(), VolumeError> {
        let (Some(directory), Some(engine)) = (self.directory, self.engine) else { return Ok(()) };
        // Store the ring first: after a crash between the two steps, it shows which cluster the data belongs to.
        ring_state::store(&engine, ring)?;
        directory.bind_cluster(cluster)?;
        tracing::info!(before = ?self.report.cluster, now = %cluster, "adopted the data of another cluster");
        Ok(())
    }
}

fn ring_of(signed: &SignedRing) -> Option<Ring> {
    from_json(&signed.document).ok()
}

fn is_empty(engine: &dyn Engine) -> Result<bool, EngineError> {
    for space in [Space::Data, Space::Hints, Space::Slots] {
        if !engine.scan(space, &ScanRange::everything(), 1, 1)?.items.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Change;
    use bytes::Bytes;
    use dynamo::moves::{DesiredRing, Wanted, create};
    use dynamo::ring::{Quorums, to_json};
    use dynamo::token::HashKey;

    fn ring(cluster: Uuid, incarnation: Uuid, hash_key: u8) -> SignedRing {
        let members = vec![Wanted { incarnation, name: "demo-0".to_owned(), ..Wanted::default() }];
        let quorums = Quorums { n: 1, r: 1, w: 1, sloppy: true };
        let wish = DesiredRing { quorums, members, ..DesiredRing::default() };
        SignedRing::unsigned(to_json(&create(cluster, HashKey([hash_key; 16]), &wish).unwrap()))
    }

    fn open(path: &Path, cluster: Uuid) -> Volume {
        Volume::open(path, cluster, &FjallOptions::default()).unwrap()
    }

    fn usable(path: &Path, cluster: Uuid) -> (DataDirectory, FjallEngine) {
        match open(path, cluster) {
            Volume::Usable(directory, engine) => (directory, engine),
            Volume::Unusable(unusable) => panic!("{}", unusable.report.message),
        }
    }

    fn unusable(path: &Path, cluster: Uuid) -> Unusable {
        match open(path, cluster) {
            Volume::Usable(..) => panic!("it is used"),
            Volume::Unusable(unusable) => *unusable,
        }
    }

    const KEY: Bytes = Bytes::from_static(b"12345678key");

    /// Creates a data directory with a ring and one key of `cluster`. Returns its incarnation.
    fn written(path: &Path, cluster: Uuid) -> Uuid {
        let (directory, engine) = usable(path, cluster);
        ring_state::store(&engine, &ring(cluster, directory.incarnation(), 7)).unwrap();
        engine.commit(&[Change::Put { space: Space::Data, key: KEY, value: Bytes::from_static(b"v") }]).unwrap();
        directory.incarnation()
    }

    #[test]
    fn data_of_another_cluster_is_adopted_only_with_a_ring_that_continues_its_own() {
        let place = tempfile::tempdir().unwrap();
        let (old, new) = (Uuid::new_v4(), Uuid::new_v4());
        let incarnation = written(place.path(), old);
        let kept = unusable(place.path(), new);
        let said = &kept.report;
        assert_eq!(
            (said.reason, said.incarnation, said.cluster),
            (Reason::OtherCluster, Some(incarnation), Some(old))
        );
        assert!(
            said.check(new, &ring(new, incarnation, 8)).is_err(),
            "of a cluster that has nothing to do with it"
        );
        assert!(said.check(new, &ring(old, incarnation, 7)).is_err(), "not of this node's cluster");
        let carried_on = ring(new, incarnation, 7);
        said.check(new, &carried_on).unwrap();
        kept.take_over(new, &carried_on).unwrap();
        let (directory, engine) = usable(place.path(), new);
        assert_eq!(directory.incarnation(), incarnation);
        assert!(engine.get(Space::Data, &KEY).unwrap().is_some());
        drop((directory, engine));
        assert_eq!(
            unusable(place.path(), old).report.reason,
            Reason::OtherCluster,
            "it is no longer the old one's"
        );
    }

    #[test]
    fn directory_with_deleted_data_gets_a_new_incarnation() {
        let (place, cluster) = (tempfile::tempdir().unwrap(), Uuid::new_v4());
        let before = written(place.path(), cluster);
        std::fs::remove_dir_all(place.path().join("data")).unwrap();
        let (directory, engine) = usable(place.path(), cluster);
        assert_ne!(directory.incarnation(), before);
        assert!(engine.get(Space::Data, &KEY).unwrap().is_none());
    }

    #[test]
    fn interrupted_adoption_is_completed_on_open() {
        let place = tempfile::tempdir().unwrap();
        let (old, new) = (Uuid::new_v4(), Uuid::new_v4());
        let incarnation = written(place.path(), old);
        let kept = unusable(place.path(), new);
        ring_state::store(kept.engine.as_ref().unwrap(), &ring(new, incarnation, 7)).unwrap();
        drop(kept);
        assert_eq!(usable(place.path(), new).0.cluster().unwrap(), Some(new));
    }

    #[test]
    fn empty_directory_is_usable_by_any_cluster() {
        let place = tempfile::tempdir().unwrap();
        drop(usable(place.path(), Uuid::new_v4()));
        drop(usable(place.path(), Uuid::new_v4()));
    }

    #[test]
    fn unreadable_directory_is_reported_and_left_unchanged() {
        for (file, text, reason) in [
            ("incarnation", "?", Reason::Damaged),
            ("cluster", "?", Reason::Damaged),
            ("format", "annulus data 9", Reason::OtherFormat),
        ] {
            let place = tempfile::tempdir().unwrap();
            let cluster = Uuid::new_v4();
            written(place.path(), cluster);
            std::fs::write(place.path().join(file), text).unwrap();
            let said = unusable(place.path(), cluster).report;
            assert_eq!(said.reason, reason);
            assert!(said.message.contains(file), "{}", said.message);
            assert!(place.path().join("data").exists());
        }
    }
}
