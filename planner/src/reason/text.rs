//! The user-facing message for each reason: what is waiting, and what to do about it.

use super::{GIVE_UP, Reason, TRUST_RINGS};
use crate::{LastBackup, Loss};
use std::fmt;
use uuid::Uuid;

/// Returns the command that lets released `PersistentVolumes` bind to new claims of the same names.
#[must_use]
pub fn put_back(volumes: &[String]) -> String {
    let free = r#"{"spec":{"claimRef":{"uid":null,"resourceVersion":null}}}"#;
    format!("kubectl patch pv {} --type=merge -p '{free}'", volumes.join(" "))
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => write!(f, "spec.paused is set; clear it to let the operator act again"),
            Self::NoAnswer { pod, why } => write!(f, "{pod} does not answer: {why}"),
            Self::JoinerSilent { pod } => write!(f, "waiting for joining pod {pod} to respond"),
            Self::PodsRefused { missing, why } => write!(
                f,
                "Kubernetes refuses to make {missing} of the pods: {why}; raise what it names, or change spec.resources to fit. It is tried again by itself"
            ),
            Self::ZoneUnknown { pod } => write!(
                f,
                "the host of joining pod {pod} has no zone; add the label that spec.zones.topologyKey names"
            ),
            Self::JoinerDrops { pod, partitions } => {
                write!(f, "joining pod {pod} still removes {partitions} partitions of an earlier membership")
            }
            Self::RestoreNeeds { member } => write!(
                f,
                "the ring's ConfigMap is missing or unusable; it is restored once {member} answers, which may have a newer ring"
            ),
            Self::RingUnverified { member } => write!(
                f,
                "the ring's ConfigMap is missing or unusable, and the ring of {member} is signed with a key that is lost; if nobody has tampered with the nodes, annotate this resource with {TRUST_RINGS}=true"
            ),
            Self::RingLost { epoch } => write!(
                f,
                "this cluster had a ring (epoch {epoch}) and no node holds it; restore the ring's ConfigMap or the volumes from a backup, or delete this resource to begin anew"
            ),
            Self::RingDamaged { why } => write!(
                f,
                "the ring's ConfigMap is damaged ({why}) and no node holds a ring; delete the ConfigMap to have a first ring made"
            ),
            Self::Pacing => write!(f, "the last ring was published less than a second ago"),
            Self::TooFewForFactor { members, n } => {
                write!(f, "replicationFactor {n} needs {n} members; there are {members}")
            }
            Self::LevelUnread { member, level } => {
                write!(f, "spec.dataLevel {level} waits until {member} answers and can read it")
            }
            Self::Move(reason) => reason.fmt(f),
            Self::Unplannable { why } => write!(f, "no ring can be planned: {why}"),
            Self::NoProof { pod, why } => write!(f, "{pod} cannot be removed yet: {why}"),
            Self::ScaleInNeeds { member } => write!(
                f,
                "no pod is removed until {member} has installed the published ring; it may still send data to leaving pods"
            ),
            Self::Stopping { pod } => write!(f, "{pod} is stopping"),
            Self::RolloutNeeds { why } => write!(f, "the rolling restart waits: {why}"),
            Self::OutOfMemory { pod, limit: Some(limit) } => {
                write!(f, "{pod} was killed for memory: its limit is {limit}; raise spec.resources.limits.memory")
            }
            Self::OutOfMemory { pod, limit: None } => write!(
                f,
                "{pod} was killed for memory, of which its host has run out; set spec.resources.requests.memory to what a node needs, so that it gets a host with enough"
            ),
            _ => self.about_volumes(f),
        }
    }
}

impl Reason {
    /// Formats the reasons that concern volumes and their contents.
    fn about_volumes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForeignData { pod, cluster } => write!(
                f,
                "the volume of {pod} holds data of another cluster ({cluster}), which was left as it is; run that data under its own name, and give {pod} another volume"
            ),
            Self::VolumeDamaged { pod, why, needs, incarnation } => {
                write!(f, "the data of {pod} is damaged, so it serves nobody: {why}; ")?;
                match needs {
                    Some(needs) => write!(f, "it is filled anew from the others once {needs}")?,
                    None => write!(f, "restore its volume")?,
                }
                give_up(f, incarnation.as_slice())
            }
            Self::NodeUnable { pod, why } => write!(
                f,
                "{pod} cannot use its volume, and serves nobody: {why}; if a later release wrote it, set spec.image to that one"
            ),
            Self::Predecessor { pods } => write!(
                f,
                "pods of an earlier cluster of this name still run ({}); their volumes are taken over when they are gone",
                pods.join(", ")
            ),
            Self::ClaimsOwned { claims } => write!(
                f,
                "the StatefulSet of an earlier cluster of this name is removed when Kubernetes no longer deletes volume claims with it ({})",
                claims.join(", ")
            ),
            Self::AdoptionNeeds { pod } => write!(
                f,
                "the volumes hold the data of an earlier cluster of this name, which is taken over once {pod} has said what is on its own"
            ),
            Self::VolumesSwapped { namespace, pod, member } if pod == member => write!(
                f,
                "{pod} runs on a volume that was given up, and whose data the others copy for a new one; give it that with kubectl delete{} pvc/data-{pod} pod/{pod}",
                within(namespace)
            ),
            Self::VolumesSwapped { pod, member, .. } => {
                write!(f, "{pod} runs on the volume of {member}; give each pod its own volume")
            }
            Self::VolumeMayHoldRing { volume, replicas } => write!(
                f,
                "volume claim {volume} may hold data of this cluster, or of an earlier one of its name, and no pod answers for it; set spec.replicas to {replicas} or more to have a node look"
            ),
            Self::VolumeDeleting { volume } => write!(f, "volume claim {volume} is being deleted"),
            Self::DiskTooSmall { pod, needed, room } => write!(
                f,
                "{pod} would receive {needed} bytes and has room for {room}; raise spec.storage.size or spec.replicas, or lower spec.replicationFactor"
            ),
            Self::VolumeStranded { pod, volume, why, seconds_left } => {
                write!(
                    f,
                    "volume claim {volume} of {pod} is unreachable: {why}; the node is replaced in {seconds_left} s"
                )
            }
            Self::DiskFull { pod } => write!(
                f,
                "the disk of {pod} is full, so it serves only reads and deletions; add nodes, delete keys or raise spec.storage.size"
            ),
            Self::VolumeGrowing { volume, has, wanted, why } => {
                write!(f, "volume claim {volume} is to grow from {has} to {wanted}: {why}")
            }
            _ => self.about_losses(f),
        }
    }

    /// Formats the reasons that concern actual or possible data loss.
    fn about_losses(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::VolumesMissing { members, incarnations, partitions } => {
                write!(
                    f,
                    "the volumes hold the data of an earlier cluster of this name, but those of {} are missing, and {partitions} partitions may lack writes without them; bring them back",
                    members.join(", ")
                )?;
                give_up(f, incarnations)
            }
            Self::DataLost { cluster, namespace, loss: Loss { partitions, members, incarnations }, backup } => {
                let within = within(namespace);
                write!(
                    f,
                    "all complete copies of {partitions} partitions were lost with the volumes of {}, and clients are served what was written since; ",
                    members.join(", ")
                )?;
                match backup.as_deref() {
                    Some(LastBackup { name, at, keys }) => write!(
                        f,
                        "restore what is missing from the last backup before that, {name} of {at} with {keys} keys, with kubectl annulus restore {cluster} --from {name} --only-missing{within}, then"
                    )?,
                    None => write!(f, "no backup from before that is known; restore one if you have it, then")?,
                }
                let incarnations: Vec<String> = incarnations.iter().map(Uuid::to_string).collect();
                write!(
                    f,
                    " confirm the loss with kubectl annulus confirm-loss {cluster}{within}, or annotate this resource with {GIVE_UP}={}",
                    incarnations.join(",")
                )
            }
            Self::VolumesReleased { namespace, pods, volumes, partitions, incarnations } => {
                let taken: Vec<String> = pods.iter().map(|pod| format!("pvc/data-{pod} pod/{pod}")).collect();
                write!(
                    f,
                    "the volume claims of {} were deleted, and {partitions} partitions may lack writes without the PersistentVolumes that are left of them; put these back with {} && kubectl delete{} {}",
                    pods.join(", "),
                    put_back(volumes),
                    within(namespace),
                    taken.join(" ")
                )?;
                give_up(f, incarnations)
            }
            Self::ClaimDeleted { volume, pod, needs, incarnation } => {
                write!(
                    f,
                    "somebody deleted volume claim {volume}, which goes with its data when {pod} ends; do not restart {pod}: it goes over to a new volume by itself once {needs}"
                )?;
                give_up(f, incarnation.as_slice())
            }
            Self::LastCopy { pod, partitions, incarnation } => {
                write!(
                    f,
                    "the volume of {pod} is unreachable and may hold the last copy of {partitions} partitions; bring back the volume, or another node that holds them"
                )?;
                give_up(f, &[*incarnation])
            }
            _ => self.about_restores(f),
        }
    }

    /// Formats the reasons that concern restores and standby clusters.
    fn about_restores(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RestoreFailed { from, why, job, clients_wait, has_followed } => {
                let (waits, end) = match clients_wait {
                    true => ("Clients wait; correct", " to let them in with what the cluster holds"),
                    false => ("Correct", ""),
                };
                let why = why.trim_end_matches('.');
                write!(
                    f,
                    "{from} was not restored: {why}. {waits} spec.restore, or its Secret and then delete job/{job}"
                )?;
                // A former standby may contain parts of two backups, so removing `spec.restore` is not suggested.
                if *has_followed { Ok(()) } else { write!(f, ", or remove spec.restore{end}") }
            }
            Self::Restoring { from, progress } => write!(f, "clients wait until {from} is restored: {progress}"),
            Self::NotFollowing { from, up_to, why } => {
                write!(f, "{from} is followed up to {up_to}, and not further now: {why}")
            }
            Self::TakenOver { by } => write!(
                f,
                "clients are kept out: {by}. Delete this cluster once nobody needs what it alone has; to let clients in again, remove that file and make a backup"
            ),
            _ => write!(f, "{}", self.code()),
        }
    }
}

/// Returns the `--namespace` flag, so that a suggested command works regardless of the user's current namespace.
fn within(namespace: &str) -> String {
    if namespace.is_empty() { String::new() } else { format!(" --namespace {namespace}") }
}

/// Appends the instructions for abandoning the data of these incarnations.
fn give_up(f: &mut fmt::Formatter<'_>, incarnations: &[Uuid]) -> fmt::Result {
    if incarnations.is_empty() {
        return Ok(());
    }
    let incarnations: Vec<String> = incarnations.iter().map(Uuid::to_string).collect();
    write!(f, ". To lose what is nowhere else, annotate this resource with {GIVE_UP}={}", incarnations.join(","))
}
