//! Observes whether a node could start on a new volume. To find out, the operator creates a Job, the *check*, and
//! lets the scheduler try to run its pod.
//!
//! If the storage class has a provisioner, the pod mounts a temporary volume. Otherwise the pod mounts no volume,
//! because it would use up one of the volumes that an administrator has prepared. It then only has to run on a
//! host where a prepared volume is available.

use super::check_volumes::{self, CheckVolume, all_volumes};
use super::{TargetClass, is_moving};
use crate::build::{self, CLUSTER_UID_LABEL, NewVolume, Successor, VOLUME_CHECK_LABEL};
use crate::crd::{KeyValueCluster, StorageStatus};
use crate::observe::affinity::{can_mount, volume_affinity};
use crate::observe::objects::message_tail;
use crate::observe::{ObserveError, StableObjects, read_error, warnings};
use crate::quantity;
use crate::validate::{NODE_CONTAINER, validate};
use annulus_planner::{
    CheckOutcome, Crowded, Migration, Observed, Volume, VolumeCheck, free_bytes_needed, next_to_replace,
    places_to_avoid,
};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, NodeSelectorTerm, PersistentVolume, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// Time that a provisioner and an autoscaler get before the check is reported as failing.
const FAILING_AFTER_SECONDS: u64 = 120;
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Returns what the check must prove. If the check cannot run now, returns `None`, and sets the check's state in
/// `observed`. `class` is the storage class of new volumes, or the reason why no check can pass.
pub(super) async fn successor(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &mut Observed,
    class: Result<&TargetClass, &String>,
    stable: &StableObjects,
) -> Result<Option<Successor>, ObserveError> {
    let dynamic = class.ok().and_then(|class| class.object.as_ref());
    let dynamic = dynamic.filter(|class| class.provisioner != NO_PROVISIONER);
    observed.migration.has_disposable_volumes =
        dynamic.is_some_and(|class| class.reclaim_policy.as_deref() != Some("Retain"));
    let available = match class {
        Err(why) => Err(VolumeCheck::Failing(why.clone())),
        Ok(_) if dynamic.is_some() => Ok(None),
        Ok(class) => available_volumes(client, cluster, observed, class).await?.map(Some),
    };
    let available = match available {
        Ok(available) => available,
        Err(state) => {
            observed.migration.check = state;
            return Ok(None);
        }
    };
    // Validate without the default image. That image matters only to a cluster without a ring, and such a cluster
    // has no places to avoid.
    let desired = validate(cluster, None).ok();
    let crowded = desired.as_ref().map(|desired| places_to_avoid(desired, observed)).unwrap_or_default();
    let next = desired.as_ref().and_then(|desired| next_to_replace(desired, observed));
    let may_stay = |pod: &String| {
        let Some(location) = observed.locations.get(pod) else { return true };
        let labels = stable.host(&location.host).map(|host| host.labels.clone()).unwrap_or_default();
        let is_there = |volume| can_mount(volume, &location.host, &labels);
        !location.is_departing && available.as_ref().is_none_or(|volumes| volumes.iter().any(is_there))
    };
    let next = next.map(|pod| pod.name.clone());
    let crowding = observed.locations.iter().filter(|(_, location)| crowded.hosts.contains(&location.host));
    Ok(Some(Successor {
        old_claims: old_volumes(&observed.volumes, &observed.migration).map(|volume| volume.uid.clone()).collect(),
        is_moving: is_moving(cluster, &observed.migration) || !next.iter().all(may_stay),
        pod: next,
        crowding_pods: crowding.map(|(pod, _)| pod.clone()).collect(),
        crowded,
        volume: match available {
            Some(volumes) => NewVolume::Available(places(&volumes)),
            None => NewVolume::Provisioned { free_bytes: free_bytes_needed(observed) },
        },
    }))
}

/// Sets the state of the check for `successor` in `observed`. Records the name of the check's Job in `status`, as
/// long as a Job is needed or exists. Returns the retained volumes that checks have used.
pub(super) async fn observe(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &mut Observed,
    successor: Option<&Successor>,
    status: &mut StorageStatus,
) -> Result<Vec<CheckVolume>, ObserveError> {
    let name = successor.map(|successor| build::volume_check_name(cluster, successor));
    let jobs: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let selector = format!("{VOLUME_CHECK_LABEL},{CLUSTER_UID_LABEL}={}", cluster.uid().unwrap_or_default());
    let jobs = jobs.list(&ListParams::default().labels(&selector)).await.map_err(read_error("Jobs"))?;
    let (mut current, mut obsolete): (Vec<Job>, Vec<Job>) = jobs
        .into_iter()
        .filter(|job| job.metadata.deletion_timestamp.is_none())
        .partition(|job| job.metadata.name == name);
    let is_provisioned = successor.is_some_and(|next| matches!(next.volume, NewVolume::Provisioned { .. }));
    let will_retain = is_provisioned && !observed.migration.has_disposable_volumes;
    // The list of all volumes is long, so read it only if a check may leave or have left a retained volume. That
    // includes an obsolete Job, because it may have used another storage class.
    let retained = match will_retain || !obsolete.is_empty() || !status.check_volumes.is_empty() {
        true => check_volumes::observe(client, cluster, status).await?,
        false => Ok(Vec::new()),
    };
    if let Some(successor) = successor {
        let prefix = build::volume_check_prefix(cluster, successor);
        let own = retained.iter().flatten().find(|volume| will_retain && volume.claim.starts_with(&prefix));
        observed.migration.retained_check_volume = own.map(|volume| volume.name.clone());
        let mut state = VolumeCheck::NotStarted;
        if let Some(job) = current.pop() {
            match job_state(client, &job, observed).await? {
                Some(found) => state = with_places_to_avoid(found, &successor.crowded),
                None => obsolete.push(job),
            }
        }
        observed.migration.check = match &retained {
            Err(why) if will_retain => VolumeCheck::Failing(why.clone()),
            _ => observed.migration.check_state(state),
        };
    }
    observed.migration.obsolete_check =
        obsolete.first().map(|job| (job.name_any(), job.uid().unwrap_or_default()));
    status.check_job = name.or(obsolete.first().map(ResourceExt::name_any));
    Ok(retained.unwrap_or_default())
}

/// Adds the crowded places to the message of a failing check.
fn with_places_to_avoid(state: VolumeCheck, crowded: &Crowded) -> VolumeCheck {
    let VolumeCheck::Failing(mut why) = state else { return state };
    for (noun, places) in [("host", &crowded.hosts), ("zone", &crowded.zones)] {
        if !places.is_empty() {
            let places = Vec::from_iter(places.iter().cloned()).join(", ");
            why = format!("{why}; to survive the loss of a {noun}, the cluster needs one other than {places}");
        }
    }
    VolumeCheck::Failing(why)
}

/// Returns the volumes in use that are to be replaced.
fn old_volumes<'a>(volumes: &'a [Volume], migration: &Migration) -> impl Iterator<Item = &'a Volume> {
    let is_old = |ordinal| {
        [&migration.outdated, &migration.misplaced, &migration.evicted]
            .iter()
            .any(|old| old.contains_key(&ordinal))
    };
    volumes.iter().filter(move |volume| volume.bound && !volume.terminating && is_old(volume.ordinal))
}

/// Returns the volumes that a new claim could bind, or the state of the check if there is none.
async fn available_volumes(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &Observed,
    class: &TargetClass,
) -> Result<Result<Vec<PersistentVolume>, VolumeCheck>, ObserveError> {
    let mut volumes = match all_volumes(client).await? {
        Ok(volumes) => volumes,
        Err(why) => return Ok(Err(VolumeCheck::Failing(why))),
    };
    volumes.retain(|volume| {
        let spec = volume.spec.clone().unwrap_or_default();
        let size = spec.capacity.and_then(|capacity| quantity::bytes(&capacity.get("storage")?.0));
        volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Available")
            && spec.claim_ref.is_none()
            && spec.storage_class_name.unwrap_or_default() == class.name
            && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOnce")
            && spec.volume_mode.as_deref() != Some("Block")
            && size >= Some(observed.migration.bytes)
    });
    if volumes.is_empty() {
        let name = &class.name;
        let size = quantity::format_bytes(observed.migration.bytes);
        let cause = if class.object.is_some() { "has no provisioner" } else { "does not exist" };
        return Ok(Err(VolumeCheck::Failing(format!(
            "StorageClass {name:?} {cause}, and no PersistentVolume with that class and at least {size} is available"
        ))));
    }
    // An available volume may be about to bind to the claim of an earlier replacement.
    let is_bound = |pod: &str| {
        let mut bound = observed.volumes.iter().filter(|volume| volume.bound && !volume.terminating);
        bound.any(|volume| volume.name == format!("data-{pod}"))
    };
    let is_binding = observed.members_to_rebuild().any(|member| !is_bound(&member.name));
    Ok(if is_binding && is_moving(cluster, &observed.migration) { Err(VolumeCheck::Running) } else { Ok(volumes) })
}

/// Returns where the volumes can be mounted. An empty term stands for any host.
fn places(volumes: &[PersistentVolume]) -> Vec<NodeSelectorTerm> {
    let terms = |volume| volume_affinity(volume).map(|affinity| affinity.node_selector_terms.clone());
    let mut places = Vec::new();
    for term in
        volumes.iter().flat_map(|volume| terms(volume).unwrap_or_else(|| vec![NodeSelectorTerm::default()]))
    {
        if !places.contains(&term) {
            places.push(term);
        }
    }
    places
}

/// Returns the state of a check, or `None` if it must be repeated.
async fn job_state(client: &Client, job: &Job, observed: &Observed) -> Result<Option<VolumeCheck>, ObserveError> {
    let name = job.name_any();
    let namespace = job.namespace().unwrap_or_default();
    let selector = format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    let pods = pods.list(&ListParams::default().labels(&selector)).await.map_err(read_error("pods"))?;
    let pod = pods.into_iter().max_by_key(ResourceExt::creation_timestamp);
    let exit = pod.as_ref().and_then(last_exit);
    let (outcome, seconds) = outcome(job, exit.as_ref(), Timestamp::now());
    if outcome.has_expired(seconds, observed) {
        return Ok(None);
    }
    let why = match (outcome, pod) {
        (CheckOutcome::Passed, _) => return Ok(Some(VolumeCheck::Passed)),
        (CheckOutcome::Failed, pod) => {
            let host = pod.and_then(|pod| pod.spec?.node_name).unwrap_or_default();
            let why = message_tail(&exit.and_then(|exit| exit.message).unwrap_or_default());
            let why = why.trim_start_matches("Error: ");
            return Ok(Some(VolumeCheck::Failing(format!("Job {name} has tried one on {host}: {why}"))));
        }
        (CheckOutcome::Pending, _) if seconds < FAILING_AFTER_SECONDS => return Ok(Some(VolumeCheck::Running)),
        (CheckOutcome::Pending, None) => warnings::creation_error(client, job, None).await?,
        (CheckOutcome::Pending, Some(pod)) => {
            warnings::ephemeral_volume_error(client, &namespace, &pod.name_any()).await?
        }
    };
    let why = why.map(|why| format!(": {}", why.trim_end_matches('.'))).unwrap_or_default();
    Ok(Some(VolumeCheck::Failing(format!("Job {name} has not found a place for one{why}"))))
}

/// Returns the outcome of a Job, and the age of that outcome in seconds. The age counts from the Job's end if it
/// has succeeded, and otherwise from its creation.
fn outcome(job: &Job, exit: Option<&ContainerStateTerminated>, now: Timestamp) -> (CheckOutcome, u64) {
    let status = job.status.clone().unwrap_or_default();
    let (outcome, since) = match exit {
        // An injected sidecar may keep the Job from completing.
        Some(exit) if exit.exit_code == 0 => (CheckOutcome::Passed, exit.finished_at.clone()),
        _ if status.succeeded > Some(0) => (CheckOutcome::Passed, status.completion_time),
        Some(_) => (CheckOutcome::Failed, job.creation_timestamp()),
        None => (CheckOutcome::Pending, job.creation_timestamp()),
    };
    (outcome, since.map_or(0, |since| now.duration_since(since.0).as_secs().max(0).unsigned_abs()))
}

fn last_exit(pod: &Pod) -> Option<ContainerStateTerminated> {
    let containers = pod.status.as_ref()?.container_statuses.as_ref()?;
    let container = containers.iter().find(|container| container.name == NODE_CONTAINER)?;
    [&container.state, &container.last_state].into_iter().flatten().find_map(|state| state.terminated.clone())
}
