//! What the planner decides from: what is wanted, and what was observed just now. Plain data, no client.

use super::{LastBackup, Loss};
use annulus_proto::v1::{NodeStatus, standby};
use annulus_proto::{FieldError, uuid_from};
use dynamo::ring::{Quorums, Ring};
use dynamo::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// What the user asks for, checked before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    /// UID of the `KeyValueCluster`.
    pub cluster: Uuid,
    /// Its name.
    pub name: String,
    /// Its namespace, for the commands that people are told; empty: there is none.
    pub namespace: String,
    /// How many nodes.
    pub replicas: u32,
    /// Number of partitions Q of a new ring.
    pub partitions: PartitionCount,
    /// What nodes may write: see `Ring::level`. `None`: the newest that the members of a new ring can read; an existing ring keeps
    /// its own.
    pub level: Option<u32>,
    /// n, r, w.
    pub quorums: Quorums,
    /// Bytes a second that each node sends, and receives, at most by copying.
    pub copy_bytes_per_second: u64,
    /// Whether zones matter, so that a node without a known zone may not join.
    pub zones: bool,
    /// Weight of the nodes in a zone, where it is not 1.
    pub zone_weights: BTreeMap<String, u32>,
    /// How long a volume must have been out of reach for good before it is given up.
    pub replace_after_seconds: u64,
    /// Whether a proven volume is deleted after a scale in.
    pub delete_on_scale_in: bool,
    /// Wanted size of each volume, in bytes; 0: they stay as they are.
    pub volume_bytes: u128,
    /// Whether what is lost is noted before anything follows from it, and said until a person has confirmed it.
    pub notes_losses: bool,
    /// Whether the user forbids to act.
    pub paused: bool,
}

/// What was observed, each part read live for this very plan.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Whether every object but the ring's `ConfigMap` is there as it would be built now.
    pub objects: Objects,
    /// The `StatefulSet`, if there is one.
    pub workload: Option<Workload>,
    /// The cluster's pods, by ascending ordinal.
    pub pods: Vec<Pod>,
    /// The cluster's volumes, by ascending ordinal.
    pub volumes: Vec<Volume>,
    /// The ring's `ConfigMap`.
    pub stored: StoredRing,
    /// Epoch in the resource's own status: above zero proves that this cluster has had a ring.
    pub known_epoch: u64,
    /// Whether a document was published less than a second ago.
    pub published_just_now: bool,
    /// Pods of the cluster that lack its labels, by name and UID: neither Kubernetes nor Services count them in.
    pub unlabelled: Vec<(String, String)>,
    /// Pods of an earlier cluster of the same name that are still there.
    pub predecessors: Vec<String>,
    /// The `StatefulSet` that such a cluster has left, if nobody owns it.
    pub left_workload: Option<LeftWorkload>,
    /// Incarnations whose data a person has given up.
    pub given_up: BTreeSet<Uuid>,
    /// What is lost, as the status says, and no person has confirmed.
    pub loss: Option<Loss>,
    /// The last backup; if something is lost, the last one from before that.
    pub last_backup: Option<LastBackup>,
    /// `PersistentVolumes` that are left of deleted claims, by ordinal of the pods that ran on them.
    pub released: BTreeMap<u32, String>,
}

/// State of the objects that are built from the spec alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Objects {
    /// All there, all as built.
    Current,
    /// All there and as built; to be written again all the same, which undoes what somebody else has changed in them.
    Due,
    /// Something is missing or was built from another spec.
    #[default]
    Differ,
}

/// The `StatefulSet`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// `.spec.replicas` as it is.
    pub replicas: u32,
    /// Replicas that the operator last wrote; another number in `replicas` was put there by somebody else.
    pub replicas_written: Option<u32>,
    /// Revision that new pods get.
    pub revision: String,
    /// Incarnations whose pods were let go on proof, as the operator noted in the write that let them go.
    pub proven: BTreeSet<Uuid>,
    /// For compare-and-swap.
    pub resource_version: String,
    /// Why Kubernetes makes no more of its pods, in its words.
    pub refused: Option<String>,
    /// Since when, in seconds, it was last asked to try again, if ever.
    pub retried_seconds: Option<u64>,
}

/// A `StatefulSet` that a deleted cluster has left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftWorkload {
    /// Its UID.
    pub uid: String,
    /// Whether volume claims are deleted with it, by its own policy.
    pub deletes_claims: bool,
    /// Volume claims that go when it does: it owns them, or they are deleted and its pods keep them.
    pub owned_claims: Vec<String>,
}

/// One pod.
#[derive(Clone, Debug)]
pub struct Pod {
    /// `NAME-ORDINAL`, which is the name of its member too.
    pub name: String,
    /// Its ordinal.
    pub ordinal: u32,
    /// Its UID.
    pub uid: String,
    /// Its address, once it has one.
    pub ip: Option<std::net::IpAddr>,
    /// `host:port` where the other nodes reach it, also after a restart.
    pub peer_address: String,
    /// The same for Redis clients.
    pub client_address: String,
    /// Whether Kubernetes says it is ready.
    pub ready: bool,
    /// Whether the node's container runs at all.
    pub running: bool,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// Whether it was made a moment ago, and its node may be on its way up.
    pub starting: bool,
    /// Its host, if that has not been heard of for a while.
    pub silent_host: Option<String>,
    /// For how long no Node could be found for it; `None` when it has one.
    pub unscheduled_seconds: Option<u64>,
    /// Revision it was made from.
    pub revision: String,
    /// Failure domain of its host, where one is known.
    pub zone: Option<String>,
    /// What its node says.
    pub node: Observation,
}

/// What was learnt from a node. An error is no fact about data.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The node answered, and serves.
    Answer(Box<Answer>),
    /// It answered that it cannot use its data. For clients, peers and the moves it is as good as silent.
    Standby(Box<Standby>),
    /// It did not, or what it said could not be read.
    NoAnswer(String),
}

/// What a node said of itself.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Identity of its data directory.
    pub incarnation: Uuid,
    /// Cluster it belongs to; `None` while it belongs to none.
    pub cluster: Option<Uuid>,
    /// Everything.
    pub status: NodeStatus,
    /// The ring document it holds, fetched only where the `ConfigMap` is lost, damaged or older.
    pub held: Option<Box<Ring>>,
    /// It holds one that none of the known keys has signed.
    pub unverified: bool,
}

/// What a node says that serves nobody.
#[derive(Clone, Debug, Default)]
pub struct Standby {
    /// Why.
    pub reason: standby::Reason,
    /// The same in words.
    pub why: String,
    /// Identity of its data directory, if that can be read.
    pub incarnation: Option<Uuid>,
    /// Cluster that the data belongs to, if that can be read.
    pub cluster: Option<Uuid>,
    /// Whether it holds a ring that can be read.
    pub holds_ring: bool,
    /// That ring document, whoever has signed it.
    pub held: Option<Box<Ring>>,
}

/// One volume claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Its name, `data-NAME-ORDINAL`.
    pub name: String,
    /// Ordinal of the pod it belongs to.
    pub ordinal: u32,
    /// Its UID.
    pub uid: String,
    /// Whether a volume was ever bound to it; without one no node can have stored anything.
    pub bound: bool,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// Cluster it was made for: this one, or an earlier one of the same name.
    pub cluster: Option<Uuid>,
    /// Size asked for, in bytes.
    pub bytes: u128,
    /// Size that it has, in bytes; 0: none yet.
    pub has_bytes: u128,
    /// Why no Node can ever reach it again, if so.
    pub stranded: Option<String>,
}

/// The ring's `ConfigMap`.
#[derive(Clone, Debug, Default)]
pub enum StoredRing {
    /// There is none.
    #[default]
    Missing,
    /// It holds no document of this cluster.
    Damaged {
        /// For compare-and-swap.
        resource_version: String,
        /// Why it cannot be used.
        why: String,
    },
    /// It holds this document.
    Held {
        /// The document.
        ring: Box<Ring>,
        /// For compare-and-swap.
        resource_version: String,
    },
}

impl Desired {
    /// Name of the pod with this ordinal.
    #[must_use]
    pub fn pod(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// Ordinal of a pod or member of this cluster by its name.
    #[must_use]
    pub fn ordinal(&self, name: &str) -> Option<u32> {
        name.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// Whether a volume is this cluster's, so that it may be deleted: made for it, or taken over with its ring.
    #[must_use]
    pub fn owns(&self, ring: Option<&Ring>, volume: &Volume) -> bool {
        let pod = self.pod(volume.ordinal);
        let mut members = ring.into_iter().flat_map(|ring| &ring.members);
        volume.cluster == Some(self.cluster) || members.any(|member| member.name == pod)
    }
}

impl Observation {
    /// Reads what a node says of itself.
    #[must_use]
    pub fn read(status: NodeStatus) -> Self {
        let read = match &status.standby {
            Some(said) => Standby::read(&status, said).map(|standby| Self::Standby(Box::new(standby))),
            None => Answer::read(status).map(|answer| Self::Answer(Box::new(answer))),
        };
        read.unwrap_or_else(|error| Self::NoAnswer(error.to_string()))
    }
}

impl Standby {
    fn read(status: &NodeStatus, said: &annulus_proto::v1::Standby) -> Result<Self, FieldError> {
        let optional = |field, id: &[u8]| if id.is_empty() { Ok(None) } else { uuid_from(field, id).map(Some) };
        Ok(Self {
            reason: said.reason(),
            why: said.message.clone(),
            incarnation: optional("incarnation", &status.incarnation)?,
            cluster: optional("cluster", &status.cluster)?,
            holds_ring: said.ring_epoch > 0,
            held: None,
        })
    }

    /// Whether its data is that of this ring's cluster, under whichever UID: it is a member, or its own ring has the same hash key,
    /// which a cluster keeps for good.
    #[must_use]
    pub fn belongs_to(&self, ring: &Ring) -> bool {
        self.incarnation.is_some_and(|incarnation| ring.member_by_incarnation(incarnation).is_some())
            || self.held.as_ref().is_some_and(|held| held.hash_key == ring.hash_key)
    }
}

impl Answer {
    /// Reads the identities in a status.
    ///
    /// # Errors
    /// [`FieldError`] when one is no UUID.
    pub fn read(status: NodeStatus) -> Result<Self, FieldError> {
        let incarnation = uuid_from("incarnation", &status.incarnation)?;
        let cluster = match status.cluster.is_empty() {
            true => None,
            false => Some(uuid_from("cluster", &status.cluster)?),
        };
        Ok(Self { incarnation, cluster, status, held: None, unverified: false })
    }
}

impl Observed {
    /// The pod with this ordinal.
    #[must_use]
    pub fn pod(&self, ordinal: u32) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.ordinal == ordinal)
    }

    /// The volume with this ordinal.
    #[must_use]
    pub fn volume(&self, ordinal: u32) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.ordinal == ordinal)
    }

    /// Whether the volume of this pod has been out of reach for good for as long as the spec asks for.
    pub(super) fn is_volume_lost(&self, desired: &Desired, pod: &Pod) -> bool {
        let stranded = self.volume(pod.ordinal).is_some_and(|volume| volume.stranded.is_some());
        stranded && pod.unscheduled_seconds.is_some_and(|seconds| seconds >= desired.replace_after_seconds)
    }

    /// What the node of this incarnation said, if it answered.
    #[must_use]
    pub fn answer_of(&self, incarnation: Uuid) -> Option<&Answer> {
        self.pods.iter().filter_map(Pod::answer).find(|answer| answer.incarnation == incarnation)
    }

    /// The published ring.
    #[must_use]
    pub fn ring(&self) -> Option<&Ring> {
        match &self.stored {
            StoredRing::Held { ring, .. } => Some(ring),
            StoredRing::Missing | StoredRing::Damaged { .. } => None,
        }
    }

    /// Whether the volume of a pod goes when the pod does, since somebody has deleted its claim.
    #[must_use]
    pub fn loses_volume(&self, pod: &Pod) -> bool {
        self.volume(pod.ordinal).is_some_and(|volume| volume.terminating)
    }

    /// Whether no pod may be evicted: some data has fewer copies than it should have, or would have once a pod goes whose volume claim
    /// was deleted.
    #[must_use]
    pub fn forbids_drains(&self) -> bool {
        let mut serving = self.pods.iter().filter(|pod| pod.ready && !pod.terminating);
        self.ring().is_some_and(Ring::lacks_copies) || serving.any(|pod| self.loses_volume(pod))
    }

    /// What the members of a ring that answer serve of it.
    #[must_use]
    pub fn served(&self, ring: &Ring) -> Served {
        let mut served = Served::default();
        for answer in self.pods.iter().filter_map(Pod::answer) {
            let Some(member) = ring.member_by_incarnation(answer.incarnation) else { continue };
            let lists = ring.partitions.iter().map(|placement| &placement.preference);
            served.replicas += lists.filter(|list| list.contains(&member.index)).count() as u64;
            served.bytes = served.bytes.saturating_add(answer.status.serving_bytes);
        }
        served
    }
}

/// Replicas of partitions that serve: not those that are being copied, nor what is left over from an earlier rebalance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// How many.
    pub replicas: u64,
    /// Bytes of their keys and objects.
    pub bytes: u64,
}

impl Served {
    /// Bytes that so many replicas of their mean size have.
    #[must_use]
    pub fn bytes_of(self, replicas: u64) -> u64 {
        let product = u128::from(self.bytes) * u128::from(replicas);
        u64::try_from(product / u128::from(self.replicas.max(1))).unwrap_or(u64::MAX)
    }
}

impl Pod {
    /// What its node said, if it answered.
    #[must_use]
    pub fn answer(&self) -> Option<&Answer> {
        match &self.node {
            Observation::Answer(answer) => Some(answer),
            Observation::Standby(_) | Observation::NoAnswer(_) => None,
        }
    }

    /// What its node said, if it cannot use its data.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        match &self.node {
            Observation::Standby(standby) => Some(standby),
            Observation::Answer(_) | Observation::NoAnswer(_) => None,
        }
    }
}
