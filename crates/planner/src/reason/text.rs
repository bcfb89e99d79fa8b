//! The user-facing message for each [`Reason`]. It says why the operator is waiting, and what to do about it.
//!
//! Each formatting function handles one group of reasons, and passes all other reasons to the next function.

use super::{GIVE_UP_ANNOTATION, Reason, TRUST_RINGS_ANNOTATION};
use crate::{LastBackup, Loss};
use dynamo::ring::DATA_LEVEL;
use std::fmt;
use uuid::Uuid;

/// Returns the command that lets each released `PersistentVolume` bind to a new PVC with the same name as its deleted PVC.
#[must_use]
pub fn rebind_command(volumes: &[String]) -> String {
    let patch = r#"{"spec":{"claimRef":{"uid":null,"resourceVersion":null}}}"#;
    format!("kubectl patch pv {} --type=merge -p '{patch}'", volumes.join(" "))
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => write!(f, "spec.paused is set; clear it to resume reconciliation"),
            Self::NoAnswer { pod, why } => write!(f, "{pod} is not responding: {why}"),
            Self::JoinerSilent { pod } => write!(f, "waiting for joining pod {pod} to respond"),
            Self::PodsRefused { missing, why } => write!(
                f,
                "Kubernetes refuses to create {missing} of the pods: {why}; raise that limit, or change spec.resources to fit. Creation is retried automatically"
            ),
            Self::ZoneUnknown { pod } => write!(
                f,
                "the host of joining pod {pod} has no zone; add the label that spec.zones.topologyKey names"
            ),
            Self::JoinerDeletingOldData { pod, partitions: 0 } => {
                write!(f, "joining pod {pod} has not installed the current ring yet")
            }
            Self::JoinerDeletingOldData { pod, partitions } => {
                write!(f, "joining pod {pod} is still deleting {partitions} partitions from an earlier membership")
            }
            Self::RestoreNeeds { member } => write!(
                f,
                "the ring's ConfigMap is missing or unusable; it will be restored once {member}, which may have a newer ring, responds"
            ),
            Self::RingUnverified { member } => write!(
                f,
                "the ring's ConfigMap is missing or unusable, and the ring of {member} is signed with a lost key; if the nodes have not been tampered with, annotate this resource with {TRUST_RINGS_ANNOTATION}=true"
            ),
            Self::RingLost { epoch } => write!(
                f,
                "this cluster had a ring (epoch {epoch}), but no node has it; restore the ring's ConfigMap or the volumes from a backup, or delete this resource to start over"
            ),
            Self::RingDamaged { why } => write!(
                f,
                "the ring's ConfigMap is corrupt ({why}) and no node has a ring; delete the ConfigMap so that a new ring is created"
            ),
            Self::TenantRefused { why } => f.write_str(why),
            Self::ReleaseTooOld => write!(
                f,
                "a rolling upgrade needs version {0} at data level {DATA_LEVEL}, so the operator does not upgrade, scale or repair this cluster; its nodes keep serving. To upgrade with downtime, remove any old spec.image, set spec.hibernate, wait for the phase Hibernated, and remove spec.hibernate. To upgrade without downtime, first install version {0} and set spec.dataLevel to {DATA_LEVEL}",
                annulus_proto::previous::VERSION
            ),
            Self::Pacing => write!(f, "the last ring was published less than a second ago"),
            Self::TooFewForFactor { members, n } => {
                write!(f, "replicationFactor {n} needs {n} members; there are {members}")
            }
            Self::Move(reason) => reason.fmt(f),
            Self::Unplannable { why } => write!(f, "no ring can be planned: {why}"),
            Self::NoProof { pod, why } => write!(f, "{pod} cannot be removed yet: {why}"),
            Self::ScaleInNeeds { member } => write!(
                f,
                "no pod is removed until {member} has installed the published ring; it may still send data to leaving pods"
            ),
            Self::Stopping { pod } => write!(f, "{pod} is stopping"),
            Self::RolloutNeeds { why } => write!(f, "the rolling restart is waiting: {why}"),
            Self::OutOfMemory { pod, limit: Some(limit) } => {
                write!(f, "{pod} was OOM-killed: its limit is {limit}; raise spec.resources.limits.memory")
            }
            Self::OutOfMemory { pod, limit: None } => write!(
                f,
                "{pod} was OOM-killed because its host ran out of memory; set spec.resources.requests.memory to what a node needs, so that it is scheduled on a host with enough"
            ),
            _ => self.fmt_volume_reason(f),
        }
    }
}

impl Reason {
    /// Formats the reasons that concern volumes and their contents.
    fn fmt_volume_reason(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForeignData { pod, cluster } => write!(
                f,
                "the volume of {pod} contains data of another cluster ({cluster}), which was left unchanged; use that data under its original cluster name, and give {pod} another volume"
            ),
            Self::VolumeDamaged { pod, why, will_rebuild_when, incarnation } => {
                write!(f, "the data of {pod} is corrupt, so it is not serving: {why}; ")?;
                match will_rebuild_when {
                    Some(precondition) => {
                        write!(f, "it will be rebuilt from the other replicas once {precondition}")?
                    }
                    None => write!(f, "restore its volume")?,
                }
                write_how_to_accept_loss(f, incarnation.as_slice())
            }
            Self::NodeUnable { pod, why } => write!(
                f,
                "{pod} cannot use its volume and is not serving: {why}; if a newer release wrote it, set spec.image to that release"
            ),
            Self::Predecessor { pods } => write!(
                f,
                "pods of an earlier cluster with this name are still running ({}); their volumes will be adopted once they have terminated",
                pods.join(", ")
            ),
            Self::ClaimsOwned { claims } => write!(
                f,
                "the StatefulSet of an earlier cluster with this name will be deleted once it no longer owns its PVCs ({}), so that they are kept",
                claims.join(", ")
            ),
            Self::AdoptionNeeds { pod } => write!(
                f,
                "the volumes contain the data of an earlier cluster with this name, which will be adopted once {pod} has reported the contents of its volume"
            ),
            // `member` names the ring member that the volume belongs to. If that is the pod's own name, the pod has returned to an
            // old volume, whose member is already being replaced.
            Self::VolumesSwapped { namespace, pod, member } if pod == member => write!(
                f,
                "{pod} is running on an abandoned volume, and its data is being rebuilt from other replicas; give the pod a new volume with kubectl delete{} pvc/data-{pod} pod/{pod}",
                namespace_flag(namespace)
            ),
            Self::VolumesSwapped { pod, member, .. } => {
                write!(f, "{pod} is running on the volume of {member}; give each pod its own volume")
            }
            Self::VolumeMayHoldRing { volume, replicas } => write!(
                f,
                "PVC {volume} may contain data of this cluster, or of an earlier one with the same name, and no pod reports on it; set spec.replicas to {replicas} or more so that a node checks it"
            ),
            Self::VolumeDeleting { volume } => write!(f, "PVC {volume} is being deleted"),
            Self::DiskTooSmall { pod, needed_bytes, available_bytes } => write!(
                f,
                "{pod} would receive {needed_bytes} bytes but has space for {available_bytes}; add hosts if pods share them, raise spec.storage.size or spec.replicas, or lower spec.replicationFactor"
            ),
            Self::VolumeStranded { pod, volume, why, seconds_left } => {
                write!(
                    f,
                    "PVC {volume} of {pod} is unreachable: {why}; the node will be replaced in {seconds_left} s"
                )
            }
            Self::DiskFull { pod, is_shared: true } => write!(
                f,
                "other files have filled the file system of {pod}, so it serves only reads and deletions; free space there, because raising spec.storage.size adds none"
            ),
            Self::DiskFull { pod, is_shared: false } => write!(
                f,
                "the disk of {pod} is full, so it serves only reads and deletions; add nodes, delete keys or raise spec.storage.size"
            ),
            Self::VolumeGrowing { volume, size, desired_size, why } => {
                write!(f, "PVC {volume} is waiting to expand from {size} to {desired_size}: {why}")
            }
            _ => self.fmt_migration_reason(f),
        }
    }

    /// Formats the reasons that concern volumes that no longer match the spec.
    fn fmt_migration_reason(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReplacingVolumes { left, why } => {
                write!(f, "volumes are replaced one at a time, {left} left: {why}")
            }
            Self::NoNewVolume { why } => write!(
                f,
                "the remaining volumes are kept, because a new one cannot be provisioned: {why}; correct that, or revert the change to spec.storage or spec.podTemplate"
            ),
            Self::SpreadLost { place } => write!(
                f,
                "the remaining volumes are kept, because {place} now has too many pods to be lost; make room elsewhere, and delete one of those pods with its PVC"
            ),
            Self::VolumeTooSmall { pod, needed_mebibytes } => write!(
                f,
                "the remaining volumes are kept, because the data of {pod} would not fit on a new one; set spec.storage.size to {needed_mebibytes}Mi or more, add nodes, or delete keys"
            ),
            Self::VolumeOnWrongHost { pod, host, needs_host: true } => write!(
                f,
                "{pod} cannot start, because its volume is local to {host}, and it cannot be rebuilt from the other nodes; allow the old hosts again in spec.podTemplate, and move the nodes once all of them run"
            ),
            Self::VolumeOnWrongHost { pod, host, needs_host: false } => write!(
                f,
                "{pod} cannot start with the nodeSelector or affinity of spec.podTemplate, because its volume is local to {host}; to move the nodes to new volumes one at a time, set spec.storage.onHostChange to Replace, or else revert the change"
            ),
            _ => self.fmt_loss_reason(f),
        }
    }

    /// Formats the reasons that concern actual or possible data loss.
    fn fmt_loss_reason(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::VolumesMissing { members, incarnations, partitions } => {
                write!(
                    f,
                    "the volumes contain the data of an earlier cluster with this name, but the volumes of {} are missing, so {partitions} partitions may lack writes; restore the missing volumes",
                    members.join(", ")
                )?;
                write_how_to_accept_loss(f, incarnations)
            }
            Self::DataLost { cluster, namespace, loss: Loss { partitions, members, incarnations }, backup } => {
                let namespace_flag = namespace_flag(namespace);
                write!(
                    f,
                    "all complete replicas of {partitions} partitions were lost with the volumes of {}, and clients see only the data written since; ",
                    members.join(", ")
                )?;
                match backup.as_deref() {
                    Some(LastBackup { name, at, keys }) => write!(
                        f,
                        "restore the missing keys from the last backup before the loss, {name} of {at} with {keys} keys, with kubectl annulus restore {cluster} --from {name} --only-missing{namespace_flag}, then"
                    )?,
                    None => {
                        write!(f, "no backup from before the loss is known; restore one if you have it, then")?
                    }
                }
                let incarnations: Vec<String> = incarnations.iter().map(Uuid::to_string).collect();
                write!(
                    f,
                    " confirm the loss with kubectl annulus confirm-loss {cluster}{namespace_flag}, or annotate this resource with {GIVE_UP_ANNOTATION}={}",
                    incarnations.join(",")
                )
            }
            Self::VolumesReleased { namespace, pods, volumes, partitions, incarnations } => {
                let objects: Vec<String> = pods.iter().map(|pod| format!("pvc/data-{pod} pod/{pod}")).collect();
                write!(
                    f,
                    "the PVCs of {} were deleted, and {partitions} partitions may lack writes without their released PersistentVolumes; rebind these with {} && kubectl delete{} {}",
                    pods.join(", "),
                    rebind_command(volumes),
                    namespace_flag(namespace),
                    objects.join(" ")
                )?;
                write_how_to_accept_loss(f, incarnations)
            }
            Self::ClaimDeleted { volume, pod, precondition, incarnation } => {
                write!(
                    f,
                    "PVC {volume} was deleted, and its data will be lost when {pod} stops; do not restart {pod}: it moves to a new volume automatically once {precondition}"
                )?;
                write_how_to_accept_loss(f, incarnation.as_slice())
            }
            Self::LastCopy { pod, partitions, incarnation } => {
                write!(
                    f,
                    "the volume of {pod} is unreachable and may contain the last copy of {partitions} partitions; bring back the volume, or another node that stores them"
                )?;
                write_how_to_accept_loss(f, &[*incarnation])
            }
            _ => self.fmt_restore_reason(f),
        }
    }

    /// Formats the reasons that concern restores and standby clusters.
    fn fmt_restore_reason(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RestoreFailed { from, why, job, clients_wait, has_followed } => {
                let (imperative, effect_of_removal) = match clients_wait {
                    true => ("Clients are blocked; correct", " to accept them with the cluster's current data"),
                    false => ("Correct", ""),
                };
                let why = why.trim_end_matches('.');
                write!(
                    f,
                    "{from} was not restored: {why}. {imperative} spec.restore, or correct its Secret and then delete job/{job}"
                )?;
                // `has_followed` means that the cluster has been a standby. It may then contain parts of two backups, so the
                // message does not suggest removing `spec.restore`.
                if *has_followed { Ok(()) } else { write!(f, ", or remove spec.restore{effect_of_removal}") }
            }
            Self::NamesRedirected { pods, slice } => write!(
                f,
                "the DNS names of {} also resolve to the Service for clients, so connections to those nodes may fail or reach another node; let the operator get, patch and delete EndpointSlice {slice}, as the role in its chart does",
                pods.join(", ")
            ),
            Self::JobRefused { job, why } => write!(
                f,
                "Kubernetes refuses to create the pod of Job {job}: {why}; raise that limit, or set spec.jobResources to fit. Creation is retried automatically"
            ),
            Self::Restoring { from, progress } => {
                write!(f, "clients are blocked until {from} is restored: {progress}")
            }
            Self::NotFollowing { from, up_to, why } => {
                write!(f, "the standby has restored {from} up to {up_to}, and is not advancing: {why}")
            }
            // `by` reads "FILE records a failover to cluster ID at TIME". The message refers to FILE as "that file".
            Self::TakenOver { by } => write!(
                f,
                "clients are blocked: {by}. Copy any writes that the standby lacks, and then delete this cluster; to accept clients again, remove that file and take a backup, or wait for the archiver"
            ),
            _ => write!(f, "{}", self.code()),
        }
    }
}

/// Returns the `--namespace` flag, so that a suggested command works regardless of the user's current namespace.
fn namespace_flag(namespace: &str) -> String {
    if namespace.is_empty() { String::new() } else { format!(" --namespace {namespace}") }
}

/// Appends a sentence that tells the user how to accept the loss of these incarnations' data. Appends nothing if there are none.
fn write_how_to_accept_loss(f: &mut fmt::Formatter<'_>, incarnations: &[Uuid]) -> fmt::Result {
    if incarnations.is_empty() {
        return Ok(());
    }
    let incarnations: Vec<String> = incarnations.iter().map(Uuid::to_string).collect();
    write!(
        f,
        ". To accept the loss of data that has no other replica, annotate this resource with {GIVE_UP_ANNOTATION}={}",
        incarnations.join(",")
    )
}
