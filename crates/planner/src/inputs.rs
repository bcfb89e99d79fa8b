//! The planner's inputs: the desired state and the observed state. Plain data, without any API client.

use super::{Evictions, LastBackup, Location, Loss, Spread, capacity};
use annulus_proto::v1::{NodeStatus, quarantine};
use annulus_proto::{FieldError, uuid_from};
use dynamo::moves::PartitionSizes;
use dynamo::ring::{Member, Policy, Quorums, Ring};
use dynamo::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The desired state, from a validated spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    /// UID of the `KeyValueCluster`.
    pub cluster: Uuid,
    /// Name of the cluster.
    pub name: String,
    /// Namespace of the cluster, for the commands that messages suggest. Empty outside Kubernetes.
    pub namespace: String,
    /// Number of nodes.
    pub replicas: u32,
    /// Whether `replicas` includes a node that the planner has added for a hand-off.
    pub has_temporary_node: bool,
    /// Number of partitions of a new ring.
    pub partitions: PartitionCount,
    /// The replication factor n and the quorums r and w.
    pub quorums: Quorums,
    /// Maximum rate, in bytes per second, at which a node copies partitions. It applies to sending and to receiving.
    pub copy_bytes_per_second: u64,
    /// Whether client writes are refused, and whether nodes evict keys to free space.
    pub policy: Policy,
    /// Whether replicas are spread over hosts.
    pub spreads_over_hosts: bool,
    /// Maximum number of pods that a rolling restart stops together.
    pub restarts_max: usize,
    /// Whether placement is zone-aware. If so, a node with an unknown zone may not join.
    pub zones: bool,
    /// Weight of the nodes in each zone, which scales their share of the data. The default is 1.
    pub zone_weights: BTreeMap<String, u32>,
    /// How long a volume must have been [stranded](Volume::stranded) before it is replaced.
    pub replace_after_seconds: u64,
    /// Whether scaling in deletes the volume of a removed member, provided that the member has reported that it stores no data.
    pub delete_on_scale_in: bool,
    /// Desired size of each volume, in bytes. 0 leaves the sizes unchanged.
    pub volume_bytes: u128,
    /// The size up to which volumes grow automatically as they fill, in bytes. 0 disables automatic growth.
    pub volume_bytes_max: u128,
    /// Whether a [misplaced](Migration::misplaced) volume is replaced, so that its pod can move to another host.
    pub moves_volumes: bool,
    /// Whether the volume of an [evicted](Migration::evicted) pod is replaced as soon as another host has room.
    pub rebuilds_after_eviction: bool,
    /// Whether data loss is recorded in the status before the ring changes, and reported until an administrator confirms it.
    pub records_losses: bool,
    /// Whether the user has paused all actions.
    pub paused: bool,
    /// Whether all pods should be stopped, while their volumes are retained.
    pub hibernate: bool,
}

/// The observed state. It is read anew for each plan, except that `objects` and the pods' zones may come from a short-lived cache.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Whether all objects except the ring's `ConfigMap` exist and match the current spec.
    pub objects: ObjectsState,
    /// The `StatefulSet`, if there is one.
    pub workload: Option<Workload>,
    /// The cluster's pods, by ascending ordinal.
    pub pods: Vec<Pod>,
    /// Where each pod runs or last ran, by its name. Empty outside Kubernetes.
    pub locations: BTreeMap<String, Location>,
    /// The evictions that the `PodDisruptionBudget` currently allows.
    pub evictions: Evictions,
    /// The cluster's volumes, by ascending ordinal.
    pub volumes: Vec<Volume>,
    /// The ring's `ConfigMap`.
    pub stored_ring: StoredRing,
    /// The ring epoch in the `KeyValueCluster`'s status. A value above zero proves that this cluster has had a ring.
    pub known_epoch: u64,
    /// Whether the status shows that the cluster was too old for a rolling upgrade when it was last observed.
    pub was_too_old: bool,
    /// Whether a ring was published less than a second ago.
    pub published_recently: bool,
    /// Name and UID of each pod that has lost the cluster's labels, so that the `StatefulSet` and the Services ignore it.
    pub unlabelled: Vec<(String, String)>,
    /// Remaining pods of an earlier cluster of the same name.
    pub predecessors: Vec<String>,
    /// The `StatefulSet` of an earlier cluster of the same name, if it has no owner.
    pub orphaned_workload: Option<OrphanedWorkload>,
    /// Incarnations whose data an administrator has declared lost.
    pub abandoned: BTreeSet<Uuid>,
    /// Data loss that the status records and that no administrator has confirmed.
    pub loss: Option<Loss>,
    /// The latest backup. After data loss, it is the latest backup from before the loss.
    pub last_backup: Option<LastBackup>,
    /// Names of the `PersistentVolumes` that were retained when their claims were deleted, by the ordinal of the pod that used each.
    pub released: BTreeMap<u32, String>,
    /// The volumes that no longer match the spec, and what is known about their replacements.
    pub migration: Migration,
}

/// State of the objects that are built from the spec alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ObjectsState {
    /// All objects exist and match the spec.
    Current,
    /// All objects exist and match the spec, but are due to be applied again, which reverts external changes to them.
    ReapplyDue,
    /// An object is missing or was built from a different spec.
    #[default]
    Outdated,
}

/// The `StatefulSet`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// Its UID.
    pub uid: String,
    /// The current `.spec.replicas`.
    pub replicas: u32,
    /// The replica count that the operator last wrote. If `replicas` differs, it was changed outside the operator.
    pub replicas_written: Option<u32>,
    /// Revision that new pods get.
    pub revision: String,
    /// Incarnations of the nodes that were removed after they had reported storing no data: see [`Proof`](crate::Proof). The operator
    /// records these incarnations in the same write that removes the pods.
    pub decommissioned: BTreeSet<Uuid>,
    /// For compare-and-swap.
    pub resource_version: String,
    /// Whether its retention policy deletes the volume claims with it, as in a `StatefulSet` of version 0.3.0 or earlier.
    pub deletes_claims: bool,
    /// The message with which Kubernetes refuses to create more pods.
    pub refused: Option<String>,
    /// Seconds since the operator last made Kubernetes retry the creation of pods, if ever.
    pub retried_seconds: Option<u64>,
}

/// A `StatefulSet` left behind by a deleted cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrphanedWorkload {
    /// UID of the `StatefulSet`.
    pub uid: String,
    /// Whether its retention policy deletes the volume claims with it.
    pub deletes_claims: bool,
    /// Volume claims that would disappear with the `StatefulSet`: the claims that it owns, and terminating claims that still exist
    /// only because its pods use them.
    pub owned_claims: Vec<String>,
}

/// One pod.
#[derive(Clone, Debug)]
pub struct Pod {
    /// `NAME-ORDINAL`, which is also the name of its ring member.
    pub name: String,
    /// Its ordinal.
    pub ordinal: u32,
    /// Its UID.
    pub uid: String,
    /// Its address, once it has one.
    pub ip: Option<std::net::IpAddr>,
    /// The `host:port` at which other nodes reach it. Stable across restarts.
    pub peer_address: String,
    /// The `host:port` at which Redis clients reach it. Stable across restarts.
    pub client_address: String,
    /// Whether Kubernetes reports it as ready. The node of an unready pod may still respond, and have intact data.
    pub ready: bool,
    /// Whether the node's container is running.
    pub running: bool,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// Whether it was just created, so that its node may still be starting.
    pub starting: bool,
    /// The name of its host, if that host has stopped reporting to Kubernetes.
    pub unreachable_host: Option<String>,
    /// How long it has been unschedulable. `None` if it has a host. If its volume is [stranded](Volume::stranded), the time before
    /// the volume became stranded does not count.
    pub unscheduled_seconds: Option<u64>,
    /// How long its node has missed every status request.
    pub silent_seconds: u64,
    /// The `StatefulSet` revision from which it was created.
    pub revision: String,
    /// Zone of its host, if known.
    pub zone: Option<String>,
    /// The result of querying its node.
    pub node: Observation,
}

/// The result of querying a node's status. An error proves nothing about its data.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The node responded and is serving.
    Serving(Box<ServingNode>),
    /// The node responded that it cannot use its data. Clients, peers and rebalancing treat it as down.
    Quarantine(Box<Quarantine>),
    /// The node did not respond, or its response was invalid.
    Unreachable(String),
}

/// The status reported by a serving node.
#[derive(Clone, Debug)]
pub struct ServingNode {
    /// Identity of its data directory.
    pub incarnation: Uuid,
    /// The cluster that it belongs to, if any.
    pub cluster: Option<Uuid>,
    /// The complete status.
    pub status: NodeStatus,
    /// The node's ring. Fetched only if the ring in the `ConfigMap` is missing, corrupt, or older than the node's.
    pub ring: Option<Box<Ring>>,
    /// Whether the node's ring lacks a valid signature from any signing key that the operator knows.
    pub has_unverified_ring: bool,
}

/// The status reported by a node that is not serving, because it cannot use its data.
#[derive(Clone, Debug, Default)]
pub struct Quarantine {
    /// Why it is not serving.
    pub reason: quarantine::Reason,
    /// The reason as a message.
    pub why: String,
    /// Identity of its data directory, if that can be read.
    pub incarnation: Option<Uuid>,
    /// Cluster that the data belongs to, if that can be read.
    pub cluster: Option<Uuid>,
    /// Whether it holds a readable ring.
    pub holds_ring: bool,
    /// The ring document that it holds. The signature is verified only if the node [has this cluster's ring](Self::has_old_level).
    pub ring: Option<Box<Ring>>,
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
    /// Whether a volume was ever bound to it. If not, no node can have stored any data.
    pub bound: bool,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// The cluster for which it was created: this one, or an earlier one of the same name.
    pub cluster: Option<Uuid>,
    /// Requested size, in bytes.
    pub bytes: u128,
    /// Actual size, in bytes. 0 if it has no volume yet.
    pub actual_bytes: u128,
    /// Why no host can ever reach the volume again, for example because it is local to a deleted host. `None` for other volumes.
    pub stranded: Option<String>,
}

/// The intact volumes that no longer match the spec, and what is known about their replacements. Empty for most clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Migration {
    /// The volumes whose storage class or size an edit of the spec has changed, by ordinal, each with a description of the change.
    pub outdated: BTreeMap<u32, String>,
    /// The local volumes whose hosts the pod template no longer allows, by ordinal, each with its host.
    pub misplaced: BTreeMap<u32, String>,
    /// The local volumes whose pods are unschedulable, and whose hosts are deleted or
    /// [departing](Location::is_departing). Maps each volume's ordinal to its host.
    pub evicted: BTreeMap<u32, String>,
    /// The local volumes whose pods still run on [departing](Location::is_departing) hosts, and so could not start
    /// again if they stopped. Maps each volume's ordinal to its host.
    pub cordoned: BTreeMap<u32, String>,
    /// The ordinals whose claims do not have the volume on which their member last ran.
    pub replaced: BTreeSet<u32>,
    /// What the status records about the replacements in progress.
    pub spread: Spread,
    /// Whether volumes are replaced because they cannot be expanded.
    pub is_growing: bool,
    /// Whether new volumes are provisioned on demand, and deleted with their claims.
    pub has_disposable_volumes: bool,
    /// Size of a new volume, in bytes.
    pub bytes: u128,
    /// Whether the `StatefulSet` would create volumes of the wrong class or size.
    pub is_template_outdated: bool,
    /// Whether the next new volume can be provisioned.
    pub check: VolumeCheck,
    /// Name and UID of the Job of an earlier check. It must be deleted, because its volume takes up capacity.
    pub obsolete_check: Option<(String, String)>,
    /// A `PersistentVolume` that a check for the next replacement has used, and that Kubernetes will not delete.
    pub retained_check_volume: Option<String>,
}

/// The state of the check that a new volume can be provisioned and mounted. Each replacement has its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum VolumeCheck {
    /// It has not started.
    #[default]
    NotStarted,
    /// It is running.
    Running,
    /// It has succeeded.
    Passed,
    /// It has not succeeded, for this reason. It passes once the cause is corrected.
    Failing(String),
}

/// The ring's `ConfigMap`.
#[derive(Clone, Debug, Default)]
pub enum StoredRing {
    /// The `ConfigMap` does not exist.
    #[default]
    Missing,
    /// It contains no valid ring document of this cluster.
    Corrupt {
        /// For compare-and-swap.
        resource_version: String,
        /// Why it cannot be used.
        why: String,
    },
    /// It contains a valid ring document.
    Valid {
        /// The document.
        ring: Box<Ring>,
        /// For compare-and-swap.
        resource_version: String,
    },
}

impl Desired {
    /// Number of nodes, not counting the temporary node. This is also the ordinal of the temporary node.
    pub(super) fn permanent_replicas(&self) -> u32 {
        self.replicas - u32::from(self.has_temporary_node)
    }

    /// Whether a drain would leave fewer nodes than replicas.
    pub(super) fn needs_temporary_node(&self) -> bool {
        self.permanent_replicas() == u32::from(self.quorums.n)
    }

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

    /// Whether a volume belongs to this cluster and may therefore be deleted. That is the case if the volume was created for this
    /// cluster, or if its pod is a member of `ring`, as with volumes adopted from an earlier cluster of the same name.
    #[must_use]
    pub fn owns(&self, ring: Option<&Ring>, volume: &Volume) -> bool {
        let pod = self.pod(volume.ordinal);
        let mut members = ring.into_iter().flat_map(|ring| &ring.members);
        volume.cluster == Some(self.cluster) || members.any(|member| member.name == pod)
    }
}

impl Observation {
    /// Parses a node's status.
    #[must_use]
    pub fn from_status(status: NodeStatus) -> Self {
        let parsed = match &status.quarantine {
            Some(reported) => {
                Quarantine::from_status(&status, reported).map(|quarantine| Self::Quarantine(Box::new(quarantine)))
            }
            None => ServingNode::from_status(status).map(|node| Self::Serving(Box::new(node))),
        };
        parsed.unwrap_or_else(|error| Self::Unreachable(error.to_string()))
    }
}

impl Quarantine {
    fn from_status(status: &NodeStatus, reported: &annulus_proto::v1::Quarantine) -> Result<Self, FieldError> {
        let optional_uuid =
            |field, id: &[u8]| if id.is_empty() { Ok(None) } else { uuid_from(field, id).map(Some) };
        Ok(Self {
            reason: reported.reason(),
            why: reported.message.clone(),
            incarnation: optional_uuid("incarnation", &status.incarnation)?,
            cluster: optional_uuid("cluster", &status.cluster)?,
            holds_ring: reported.ring_epoch > 0,
            ring: None,
        })
    }

    /// Whether the node's data is intact and belongs to this cluster, but its ring has an earlier data level.
    #[must_use]
    pub fn has_old_level(&self) -> bool {
        self.reason == quarantine::Reason::OldDataLevel
    }

    /// Whether the node's data belongs to the cluster of `ring`, even if the `KeyValueCluster` was recreated with a new UID. That is
    /// the case if the node is a member of `ring`, or if the node's own ring has the same `hash_key`. That key is unique to a cluster
    /// and never changes.
    #[must_use]
    pub fn belongs_to(&self, ring: &Ring) -> bool {
        self.incarnation.is_some_and(|incarnation| ring.member_by_incarnation(incarnation).is_some())
            || self.ring.as_ref().is_some_and(|own_ring| own_ring.hash_key == ring.hash_key)
    }
}

impl ServingNode {
    /// Parses the incarnation and the cluster UID in a status.
    ///
    /// # Errors
    /// Fails with [`FieldError`] if either is not a UUID.
    pub fn from_status(status: NodeStatus) -> Result<Self, FieldError> {
        let incarnation = uuid_from("incarnation", &status.incarnation)?;
        let cluster = match status.cluster.is_empty() {
            true => None,
            false => Some(uuid_from("cluster", &status.cluster)?),
        };
        Ok(Self { incarnation, cluster, status, ring: None, has_unverified_ring: false })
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

    /// The disk use of a pod's node, if it has responded.
    #[must_use]
    pub fn disk_use(&self, pod: &Pod) -> Option<DiskUse> {
        let status = &pod.serving()?.status;
        let volume_bytes = self.volume(pod.ordinal).and_then(|volume| u64::try_from(volume.actual_bytes).ok());
        // The node reports the size of its file system. That exceeds the volume's size if several volumes share the file system.
        let capacity_bytes =
            volume_bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX).min(status.disk_bytes_total);
        let used_bytes = status.disk_bytes_used;
        // Detect other files on the file system. Even with the largest reserve for compaction, a node can fill two
        // fifths of a file system that it has to itself. If the node has less space, the file system is shared.
        let left_bytes =
            used_bytes.saturating_add(if status.disk_full { 0 } else { status.disk_bytes_free }).max(1);
        let is_shared = left_bytes.saturating_add(capacity::NODE_RESERVE_BYTES) < status.disk_bytes_total / 5 * 2;
        let shared_bytes = (is_shared && left_bytes < capacity_bytes).then_some(left_bytes);
        (capacity_bytes > 0).then_some(DiskUse {
            live_bytes: status.bytes,
            used_bytes,
            capacity_bytes,
            shared_bytes,
        })
    }

    /// Whether any node rejects new data.
    pub(super) fn has_full_disk(&self) -> bool {
        self.pods.iter().filter_map(Pod::serving).any(|node| node.status.disk_full)
    }

    /// Whether hints must be delivered before a node stops or loses its volume.
    ///
    /// Normally they must. The exception is a cluster with a full disk, because a full node refuses hints, and
    /// stopping a node or replacing its volume may be the only way to get more space. The exception applies only
    /// if w is at least 2 and the ring has at most n members. Such a ring has no fallbacks, so no hint counts
    /// toward a quorum, and the replicas have every acknowledged write.
    pub(super) fn must_deliver_hints(&self, ring: &Ring) -> bool {
        ring.members.len() > usize::from(ring.quorums.n) || ring.quorums.w < 2 || !self.has_full_disk()
    }

    /// Whether a full node may be refusing the hints for the incarnation `target`. If `target` is not a member,
    /// any full node counts.
    ///
    /// A node keeps a refused hint until a quorum has the hint's write, so other nodes may stop or lose their
    /// volumes meanwhile.
    pub(super) fn are_hints_refused(&self, ring: &Ring, target: &[u8]) -> bool {
        match ring.members.iter().find(|member| member.incarnation.as_bytes() == target) {
            Some(member) => self.serving_node(member.incarnation).is_some_and(|node| node.status.disk_full),
            None => self.has_full_disk(),
        }
    }

    /// Whether this pod's volume has been [stranded](Volume::stranded) for at least `spec.replaceAfter`.
    pub(super) fn is_volume_lost(&self, desired: &Desired, pod: &Pod) -> bool {
        let stranded = self.volume(pod.ordinal).is_some_and(|volume| volume.stranded.is_some());
        stranded && pod.unscheduled_seconds.is_some_and(|seconds| seconds >= desired.replace_after_seconds)
    }

    /// The status of the node with this incarnation, if it responded.
    #[must_use]
    pub fn serving_node(&self, incarnation: Uuid) -> Option<&ServingNode> {
        self.pods.iter().filter_map(Pod::serving).find(|node| node.incarnation == incarnation)
    }

    /// The published ring.
    #[must_use]
    pub fn ring(&self) -> Option<&Ring> {
        match &self.stored_ring {
            StoredRing::Valid { ring, .. } => Some(ring),
            StoredRing::Missing | StoredRing::Corrupt { .. } => None,
        }
    }

    /// Whether the pod's volume claim was deleted, so that the volume is lost when the pod stops.
    #[must_use]
    pub fn will_lose_volume(&self, pod: &Pod) -> bool {
        self.volume(pod.ordinal).is_some_and(|volume| volume.terminating)
    }

    /// Whether pod evictions must be blocked. That is the case if some data is under-replicated, or if a running pod would lose its
    /// volume when it stops.
    #[must_use]
    pub fn must_block_evictions(&self) -> bool {
        let mut running = self.pods.iter().filter(|pod| (pod.ready || pod.running) && !pod.terminating);
        self.members_to_rebuild().next().is_some() || running.any(|pod| self.will_lose_volume(pod))
    }

    /// Returns the members that have lost their volumes, but are still in a preference list.
    pub fn members_to_rebuild(&self) -> impl Iterator<Item = &Member> {
        self.ring().into_iter().flat_map(move |ring| {
            let lost = ring.members.iter().filter(|member| member.gone || self.is_changing_volume(member));
            lost.filter(|member| ring.assigned_partitions(member.index) > 0)
        })
    }

    /// Whether the pod of a member is getting another volume, and the ring does not record that yet.
    pub(super) fn is_changing_volume(&self, member: &Member) -> bool {
        let Some(ordinal) = member.name.rsplit('-').next().and_then(|text| text.parse().ok()) else {
            return false;
        };
        let has_other_volume = self.volume(ordinal).is_none_or(|volume| volume.terminating)
            || self.migration.replaced.contains(&ordinal)
            || self.pod(ordinal).is_some_and(|pod| pod.serving().is_some());
        let is_stopping = self.pod(ordinal).is_some_and(|pod| pod.terminating && self.will_lose_volume(pod));
        !member.gone && (is_stopping || (has_other_volume && self.serving_node(member.incarnation).is_none()))
    }

    /// Returns the sizes of the partitions of `ring`, according to its responding members.
    #[must_use]
    pub fn partition_sizes(&self, ring: &Ring) -> PartitionSizes {
        PartitionSizes::new(ring, &super::desired_ring::reports(self, ring))
    }
}

/// The disk use of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUse {
    /// Size of the keys and values, before compression.
    pub live_bytes: u64,
    /// Size of the node's files.
    pub used_bytes: u64,
    /// The size of the volume, or of its file system if that is smaller. Never zero.
    pub capacity_bytes: u64,
    /// The sum of the node's used and free space, if other files on the file system reduce that sum to less than
    /// `capacity_bytes`. Never zero.
    pub shared_bytes: Option<u64>,
}

impl Pod {
    /// Whether its node may have hints for an incarnation that satisfies `is_target`. If the node has hints but
    /// does not list their targets, the result is `true`.
    pub(super) fn has_hints_for(&self, is_target: impl Fn(&[u8]) -> bool) -> bool {
        self.serving().is_some_and(|ServingNode { status, .. }| {
            status.hints > 0
                && (status.hint_targets.is_empty() || status.hint_targets.iter().any(|id| is_target(id)))
        })
    }

    /// The status of its node, if the node responded and is serving.
    #[must_use]
    pub fn serving(&self) -> Option<&ServingNode> {
        match &self.node {
            Observation::Serving(node) => Some(node),
            Observation::Quarantine(_) | Observation::Unreachable(_) => None,
        }
    }

    /// The status of its node, if the node cannot use its data.
    #[must_use]
    pub fn quarantine(&self) -> Option<&Quarantine> {
        match &self.node {
            Observation::Quarantine(quarantine) => Some(quarantine),
            Observation::Serving(_) | Observation::Unreachable(_) => None,
        }
    }
}
