//! Reasons why the operator is waiting. Each is shown to the user in a condition, in `status.waiting` and in the log.

mod text;

pub use text::rebind_command;

use super::{LastBackup, Loss};
use dynamo::moves::{self, RemovalBlocker};
use uuid::Uuid;

/// The annotation with which an administrator lets the operator accept a ring that no known key has signed.
pub const TRUST_RINGS_ANNOTATION: &str = "annulus.dev/trust-rings";

/// The annotation with which an administrator accepts the loss of the data on lost or corrupt volumes. Its value is a
/// comma-separated list of the incarnations of those volumes.
pub const GIVE_UP_ANNOTATION: &str = "annulus.dev/give-up";

/// A reason why the operator is waiting.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The cluster is too old for a rolling upgrade, so it is [held](crate::is_held).
    ReleaseTooOld,
    /// `spec.paused` is set.
    Paused,
    /// A pod's node has not responded, or the pod does not exist yet.
    NoAnswer {
        /// The pod.
        pod: String,
        /// Why the node could not be queried.
        why: String,
    },
    /// A joining node has not responded. Joining nodes are added to the ring together, so all of them wait.
    JoinerSilent {
        /// The pod.
        pod: String,
    },
    /// Kubernetes refuses to create pods, for example because of a quota.
    PodsRefused {
        /// Number of missing pods.
        missing: usize,
        /// The message from Kubernetes.
        why: String,
    },
    /// Kubernetes refuses to create the pod of a Job. This reason is added outside the planner.
    JobRefused {
        /// The Job.
        job: String,
        /// The message from Kubernetes.
        why: String,
    },
    /// The DNS names of new pods still resolve to the Service for clients too. This reason is added outside the planner.
    NamesRedirected {
        /// The pods.
        pods: Vec<String>,
        /// The `EndpointSlice` that redirects their names.
        slice: String,
    },
    /// A tenant does not get its keys because of another tenant. This reason is added outside the planner.
    TenantRefused {
        /// The conflict, and how to resolve it.
        why: String,
    },
    /// The failure domain of a joining node is unknown.
    ZoneUnknown {
        /// The pod.
        pod: String,
    },
    /// The volume of a pod holds the data of another cluster.
    ForeignData {
        /// The pod.
        pod: String,
        /// UID of the other cluster.
        cluster: Uuid,
    },
    /// A node's data is corrupt, so the node is not serving.
    VolumeDamaged {
        /// The pod.
        pod: String,
        /// Description of the corruption.
        why: String,
        /// Text that completes "the node will be rebuilt once …". `None` if the node will not be rebuilt automatically.
        will_rebuild_when: Option<String>,
        /// The member that the data belongs to, if any.
        incarnation: Option<Uuid>,
    },
    /// A node cannot use its data, for a reason other than corruption or foreign data.
    NodeUnable {
        /// The pod.
        pod: String,
        /// The node's error message.
        why: String,
    },
    /// Pods of an earlier cluster of the same name still exist.
    Predecessor {
        /// The pods.
        pods: Vec<String>,
    },
    /// Deleting the `StatefulSet` of an earlier cluster of the same name would also delete volume claims.
    ClaimsOwned {
        /// The volume claims.
        claims: Vec<String>,
    },
    /// The volumes of an earlier cluster cannot be adopted until this pod reports the contents of its volume.
    AdoptionNeeds {
        /// The pod.
        pod: String,
    },
    /// Too many volumes of an earlier cluster are missing: some of its writes may be on none of the remaining volumes.
    VolumesMissing {
        /// Names of the members whose volumes are missing.
        members: Vec<String>,
        /// Incarnations of those members, in the same order.
        incarnations: Vec<Uuid>,
        /// Number of partitions with too few remaining replicas.
        partitions: usize,
    },
    /// All copies of some partitions were lost, and no administrator has confirmed the loss.
    DataLost {
        /// Name of the cluster.
        cluster: String,
        /// Namespace of the cluster.
        namespace: String,
        /// The lost partitions and members.
        loss: Loss,
        /// The latest backup from before the loss.
        backup: Option<Box<LastBackup>>,
    },
    /// A restore from a backup has failed. Like `NotFollowing`, this reason is added outside the planner.
    RestoreFailed {
        /// The source of the restore.
        from: String,
        /// Why it failed.
        why: String,
        /// The failed Job. If it is deleted, the operator creates a new Job.
        job: String,
        /// Whether clients are blocked until the restore completes.
        clients_wait: bool,
        /// Whether the cluster has been a standby, and may therefore contain parts of two backups.
        has_followed: bool,
    },
    /// A standby has stopped restoring backups, or is waiting for nodes.
    NotFollowing {
        /// The location of the backups.
        from: String,
        /// The standby contains all writes acknowledged before this time.
        up_to: String,
        /// Why it is not making progress.
        why: String,
    },
    /// A standby was promoted to replace this cluster, so this cluster rejects clients.
    TakenOver {
        /// Which cluster was promoted, and when.
        by: String,
    },
    /// Clients are blocked until a restore completes.
    Restoring {
        /// The source of the restore.
        from: String,
        /// Its progress.
        progress: String,
    },
    /// Volume claims were deleted, and some writes may exist only on their released volumes.
    VolumesReleased {
        /// Namespace of the cluster.
        namespace: String,
        /// The pods that used the volumes.
        pods: Vec<String>,
        /// The `PersistentVolumes`, in the same order.
        volumes: Vec<String>,
        /// Number of partitions that may lack writes without these volumes, because too few of their other replicas respond.
        partitions: usize,
        /// The members that the volumes belong to.
        incarnations: Vec<Uuid>,
    },
    /// The volume claim of a running pod was deleted, and its data will be lost when the pod stops.
    ClaimDeleted {
        /// The volume claim.
        volume: String,
        /// The pod.
        pod: String,
        /// Text that completes "the node moves to a new volume once …".
        precondition: String,
        /// The member that the data belongs to. Set only if the node does not respond, so that the message can explain how to
        /// accept the loss.
        incarnation: Option<Uuid>,
    },
    /// A joining node is still deleting data from an earlier membership.
    JoinerDeletingOldData {
        /// The pod.
        pod: String,
        /// Number of partitions that it still stores. Zero if it has not installed the current ring yet.
        partitions: u32,
    },
    /// A pod runs on another member's volume or, if `pod` equals `member`, on its own earlier volume that was abandoned.
    VolumesSwapped {
        /// Namespace of the cluster.
        namespace: String,
        /// The pod.
        pod: String,
        /// The member that the volume belongs to.
        member: String,
    },
    /// The ring's `ConfigMap` is missing or unusable. It cannot be recreated until this member, which may have a newer ring,
    /// responds.
    RestoreNeeds {
        /// The member.
        member: String,
    },
    /// The ring's `ConfigMap` is missing or unusable, and this member's copy of the ring cannot be verified, because the signing
    /// key is lost.
    RingUnverified {
        /// The member.
        member: String,
    },
    /// This cluster has had a ring, but no node holds it any more.
    RingLost {
        /// The last known epoch.
        epoch: u64,
    },
    /// The ring's `ConfigMap` is corrupt, and no node holds a ring.
    RingDamaged {
        /// Why it cannot be used.
        why: String,
    },
    /// A volume without a responding pod may contain a ring, so no new ring is created.
    VolumeMayHoldRing {
        /// The volume claim.
        volume: String,
        /// The lowest `spec.replicas` at which all such volumes would get a pod.
        replicas: u32,
    },
    /// The next ring is delayed, because the last ring was published less than a second ago.
    Pacing,
    /// There are not yet enough members for the desired replication factor.
    TooFewForFactor {
        /// Number of members.
        members: usize,
        /// The desired replication factor.
        n: u8,
    },
    /// A rebalance is waiting for members.
    Move(moves::Reason),
    /// No ring can be planned for the spec.
    Unplannable {
        /// The error message.
        why: String,
    },
    /// It is not yet known to be safe to remove a leaving member.
    NoProof {
        /// The pod.
        pod: String,
        /// The unmet condition.
        why: RemovalBlocker,
    },
    /// A member has not reported the current epoch, so it might still send hints to the leaving members.
    ScaleInNeeds {
        /// The member.
        member: String,
    },
    /// A removed pod is still terminating.
    Stopping {
        /// The pod.
        pod: String,
    },
    /// A deleted volume claim still exists.
    VolumeDeleting {
        /// The volume claim.
        volume: String,
    },
    /// A member's disk is too small for the data that the desired ring would move to it.
    DiskTooSmall {
        /// The pod.
        pod: String,
        /// Bytes that it would receive.
        needed_bytes: u64,
        /// Bytes available on its disk.
        available_bytes: u64,
    },
    /// A volume is permanently unreachable from every host, and will be replaced after a delay.
    VolumeStranded {
        /// The pod.
        pod: String,
        /// The volume claim.
        volume: String,
        /// Why it is unreachable.
        why: String,
        /// Seconds until it is replaced.
        seconds_left: u64,
    },
    /// A permanently unreachable volume may have the last copy of some data.
    LastCopy {
        /// The pod.
        pod: String,
        /// Number of partitions on the volume that have no other responding replica.
        partitions: usize,
        /// The member that the volume belongs to.
        incarnation: Uuid,
    },
    /// Volumes that no longer match the spec are being replaced.
    ReplacingVolumes {
        /// Number of volumes whose replacement has not started.
        left: usize,
        /// What the next replacement is waiting for.
        why: String,
    },
    /// No further volume is replaced, because a new one cannot be provisioned.
    NoNewVolume {
        /// The cause.
        why: String,
    },
    /// No further volume is replaced, because the cluster no longer survives the loss of a host or zone.
    SpreadLost {
        /// That host or zone, such as "host a".
        place: String,
    },
    /// No further volume is replaced, because a node's data would not fit on the new one.
    VolumeTooSmall {
        /// The pod.
        pod: String,
        /// A size that would be enough.
        needed_mebibytes: u64,
    },
    /// A pod cannot start with the current pod template, which does not allow the host of its local volume.
    VolumeOnWrongHost {
        /// The pod.
        pod: String,
        /// The host.
        host: String,
        /// Whether the pod must run on that host again before its volume can be replaced.
        needs_host: bool,
    },
    /// A rolling restart is waiting for a precondition.
    RolloutNeeds {
        /// The unmet precondition.
        why: String,
    },
    /// A node was recently killed for running out of memory. Like `DiskFull` and `VolumeGrowing`, this reason only informs the
    /// administrator; the planner takes no action.
    OutOfMemory {
        /// The pod.
        pod: String,
        /// Its memory limit, if any.
        limit: Option<String>,
    },
    /// A node rejects writes because its disk is full.
    DiskFull {
        /// The pod.
        pod: String,
        /// Whether other files on its file system take up the space.
        is_shared: bool,
    },
    /// A volume has not reached the desired size yet.
    VolumeGrowing {
        /// The volume claim.
        volume: String,
        /// Its current size.
        size: String,
        /// The desired size.
        desired_size: String,
        /// The message from Kubernetes.
        why: String,
    },
}

impl Reason {
    /// Short name for conditions and metrics.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::ReleaseTooOld => "ReleaseTooOld",
            Self::Paused => "Paused",
            Self::NoAnswer { .. } => "NodeSilent",
            Self::JoinerSilent { .. } => "JoinerSilent",
            Self::PodsRefused { .. } => "PodsRefused",
            Self::JobRefused { .. } => "JobRefused",
            Self::NamesRedirected { .. } => "NamesRedirected",
            Self::TenantRefused { .. } => "TenantRefused",
            Self::ZoneUnknown { .. } => "ZoneUnknown",
            Self::ForeignData { .. } => "ForeignData",
            Self::VolumeDamaged { .. } => "VolumeDamaged",
            Self::NodeUnable { .. } => "NodeUnable",
            Self::Predecessor { .. } => "PredecessorRuns",
            Self::ClaimsOwned { .. } => "ClaimsOwned",
            Self::AdoptionNeeds { .. } => "AdoptionNeedsPod",
            Self::VolumesMissing { .. } => "VolumesMissing",
            Self::DataLost { .. } => "DataLost",
            Self::RestoreFailed { .. } => "RestoreFailed",
            Self::Restoring { .. } => "Restoring",
            Self::NotFollowing { .. } => "NotFollowing",
            Self::TakenOver { .. } => "TakenOver",
            Self::VolumesReleased { .. } => "VolumesReleased",
            Self::ClaimDeleted { .. } => "ClaimDeleted",
            Self::JoinerDeletingOldData { .. } => "JoinerDrops",
            Self::VolumesSwapped { .. } => "VolumesSwapped",
            Self::RestoreNeeds { .. } => "RestoreNeedsMember",
            Self::RingUnverified { .. } => "RingUnverified",
            Self::RingLost { .. } => "RingLost",
            Self::RingDamaged { .. } => "RingDamaged",
            Self::VolumeMayHoldRing { .. } => "VolumeMayHoldRing",
            Self::Pacing => "Pacing",
            Self::TooFewForFactor { .. } => "TooFewForFactor",
            Self::Move(moves::Reason::Connecting { .. }) => "Connecting",
            Self::Move(moves::Reason::Copying { .. }) => "Copying",
            Self::Move(moves::Reason::Acknowledging { .. }) => "Acknowledging",
            Self::Move(moves::Reason::OldListsUnreachable { .. }) => "OldListsUnreachable",
            Self::Unplannable { .. } => "Unplannable",
            Self::NoProof { .. } => "NoProof",
            Self::ScaleInNeeds { .. } => "ScaleInNeedsMember",
            Self::Stopping { .. } => "Stopping",
            Self::VolumeDeleting { .. } => "VolumeDeleting",
            Self::DiskTooSmall { .. } => "DiskTooSmall",
            Self::VolumeStranded { .. } => "VolumeStranded",
            Self::LastCopy { .. } => "LastCopy",
            Self::ReplacingVolumes { .. } => "ReplacingVolumes",
            Self::NoNewVolume { .. } => "NoNewVolume",
            Self::SpreadLost { .. } => "SpreadLost",
            Self::VolumeTooSmall { .. } => "VolumeTooSmall",
            Self::VolumeOnWrongHost { .. } => "VolumeOnWrongHost",
            Self::RolloutNeeds { .. } => "RolloutWaits",
            Self::OutOfMemory { .. } => "OutOfMemory",
            Self::DiskFull { .. } => "DiskFull",
            Self::VolumeGrowing { .. } => "VolumeGrowing",
        }
    }

    /// If this reason explains why a pod is not responding, returns that pod.
    pub(super) fn explained_pod(&self) -> Option<&String> {
        match self {
            Self::VolumeStranded { pod, .. }
            | Self::LastCopy { pod, .. }
            | Self::VolumeDamaged { pod, .. }
            | Self::VolumeOnWrongHost { pod, .. } => Some(pod),
            _ => None,
        }
    }

    /// Whether only an administrator's change can clear the reason. Such a change triggers a reconcile, so the operator does not
    /// need to poll frequently.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        matches!(
            self,
            Self::ReleaseTooOld
                | Self::Paused
                | Self::DataLost { .. }
                | Self::VolumesReleased { .. }
                | Self::VolumeOnWrongHost { .. }
        )
    }

    /// Whether the reason requires manual action, because waiting will not resolve it.
    #[must_use]
    pub fn needs_help(&self) -> bool {
        matches!(
            self,
            Self::ReleaseTooOld
                | Self::ForeignData { .. }
                | Self::ZoneUnknown { .. }
                | Self::PodsRefused { .. }
                | Self::JobRefused { .. }
                | Self::NamesRedirected { .. }
                | Self::TenantRefused { .. }
                | Self::VolumeDamaged { .. }
                | Self::NodeUnable { .. }
                | Self::VolumesMissing { .. }
                | Self::ClaimDeleted { .. }
                | Self::DataLost { .. }
                | Self::RestoreFailed { .. }
                | Self::TakenOver { .. }
                | Self::VolumesReleased { .. }
                | Self::VolumesSwapped { .. }
                | Self::RingUnverified { .. }
                | Self::RingLost { .. }
                | Self::RingDamaged { .. }
                | Self::VolumeMayHoldRing { .. }
                | Self::Unplannable { .. }
                | Self::DiskTooSmall { .. }
                | Self::LastCopy { .. }
                | Self::NoNewVolume { .. }
                | Self::SpreadLost { .. }
                | Self::VolumeTooSmall { .. }
                | Self::VolumeOnWrongHost { .. }
                | Self::OutOfMemory { .. }
                | Self::DiskFull { .. }
        )
    }
}
