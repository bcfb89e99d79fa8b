//! Observes whether a new volume can be provisioned.
//!
//! With a provisioner, a Job mounts a temporary volume. Without one, the Job would use up one of the volumes that an administrator has
//! prepared, so an available `PersistentVolume` is enough.

use super::{TargetClass, is_moving, places_to_avoid};
use crate::build::{self, CLUSTER_UID_LABEL, VOLUME_CHECK_LABEL};
use crate::crd::KeyValueCluster;
use crate::observe::affinity::{can_mount, is_allowed};
use crate::observe::stable::Host;
use crate::observe::{ObserveError, read_error, warnings};
use crate::quantity;
use annulus_planner::{Crowded, Migration, Observed, Volume, VolumeCheck};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// Time that a provisioner and an autoscaler get before the check is reported as failing.
const FAILING_AFTER: SignedDuration = SignedDuration::from_mins(2);
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Sets the state of the check in `observed`. Returns the name of the check's Job, as long as one is needed or exists. `class` is an
/// error if the check cannot pass. `has_new_volume` says whether the change in progress has already provisioned a volume.
pub(super) async fn observe(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &mut Observed,
    class: Result<&TargetClass, &String>,
    is_needed: bool,
    has_new_volume: bool,
) -> Result<Option<String>, ObserveError> {
    // An available volume may be about to bind to the claim of an earlier replacement.
    let is_bound = |pod: &str| {
        observed
            .volumes
            .iter()
            .any(|volume| volume.bound && !volume.terminating && volume.name == format!("data-{pod}"))
    };
    let promised = observed
        .members_to_rebuild()
        .filter(|member| is_moving(cluster, &observed.migration) && !is_bound(&member.name))
        .count();
    let (crowded, migration) = (places_to_avoid(cluster, observed), &mut observed.migration);
    let old = old_volumes(&observed.volumes, migration);
    // Each replacement and each edit gets a check of its own.
    let name =
        is_needed.then(|| build::volume_check_name(cluster, old.iter().map(|volume| &volume.uid), &crowded));
    let jobs: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let selector = format!("{VOLUME_CHECK_LABEL},{CLUSTER_UID_LABEL}={}", cluster.uid().unwrap_or_default());
    let jobs = jobs.list(&ListParams::default().labels(&selector)).await.map_err(read_error("Jobs"))?;
    let (current, obsolete): (Vec<Job>, Vec<Job>) = jobs
        .into_iter()
        .filter(|job| job.metadata.deletion_timestamp.is_none())
        .partition(|job| job.metadata.name == name);
    migration.obsolete_check = obsolete.first().map(|job| (job.name_any(), job.uid().unwrap_or_default()));
    if !is_needed {
        return Ok(obsolete.first().map(ResourceExt::name_any));
    }
    let dynamic = class.ok().and_then(|class| class.object.as_ref());
    let dynamic = dynamic.filter(|class| class.provisioner != NO_PROVISIONER);
    migration.has_disposable_volumes =
        dynamic.is_some_and(|class| class.reclaim_policy.as_deref() != Some("Retain"));
    migration.check = match class {
        Err(why) => VolumeCheck::Failing(why.clone()),
        Ok(class) if dynamic.is_none() => {
            find_available(client, cluster, class, migration.bytes, &crowded, promised).await?
        }
        // Each check would leave a volume of this class behind, so only the first replacement gets one.
        Ok(_) if has_new_volume && !migration.has_disposable_volumes => VolumeCheck::Passed,
        Ok(_) => match current.first() {
            Some(job) => job_state(client, job).await?,
            None => VolumeCheck::NotStarted,
        },
    };
    if let VolumeCheck::Failing(why) = &mut migration.check
        && class.is_ok()
    {
        for (noun, places) in [("host", crowded.hosts), ("zone", crowded.zones)] {
            if !places.is_empty() {
                let places = Vec::from_iter(places).join(", ");
                *why =
                    format!("{why}; to survive the loss of a {noun}, the cluster needs one other than {places}");
            }
        }
    }
    Ok(name)
}

/// Returns the volumes in use that are to be replaced.
fn old_volumes<'a>(volumes: &'a [Volume], migration: &Migration) -> Vec<&'a Volume> {
    let is_old = |ordinal| {
        [&migration.outdated, &migration.misplaced, &migration.evicted].iter().any(|old| old.contains_key(ordinal))
    };
    volumes.iter().filter(|volume| volume.bound && !volume.terminating && is_old(&volume.ordinal)).collect()
}

/// Looks for a volume that a new claim could bind, and that a pod could use, beyond the number that is `promised` to other claims.
async fn find_available(
    client: &Client,
    cluster: &KeyValueCluster,
    class: &TargetClass,
    bytes: u128,
    crowded: &Crowded,
    promised: usize,
) -> Result<VolumeCheck, ObserveError> {
    let (volumes, nodes) = (Api::<PersistentVolume>::all(client.clone()), Api::<Node>::all(client.clone()));
    let all = ListParams::default();
    let listed = tokio::try_join!(volumes.list(&all), nodes.list(&all));
    let (volumes, mut nodes) = match listed.map_err(read_error("Nodes and PersistentVolumes")) {
        Err(error) if error.is_forbidden() => return Ok(VolumeCheck::Failing(error.to_string())),
        listed => listed?,
    };
    nodes.items.retain(|node| {
        let zone = cluster.spec.zones.as_ref().and_then(|zones| node.labels().get(&zones.topology_key));
        let is_crowded =
            crowded.hosts.contains(&node.name_any()) || zone.is_some_and(|zone| crowded.zones.contains(zone));
        is_allowed(cluster, &node.name_any(), node.labels())
            && !is_crowded
            && !Host::from(node.clone()).is_departing
    });
    let is_suitable = |volume: &PersistentVolume| {
        let spec = volume.spec.clone().unwrap_or_default();
        let size = spec.capacity.and_then(|capacity| quantity::bytes(&capacity.get("storage")?.0));
        volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Available")
            && spec.claim_ref.is_none()
            && spec.storage_class_name.unwrap_or_default() == class.name
            && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOnce")
            && spec.volume_mode.as_deref() != Some("Block")
            && size >= Some(bytes)
            && nodes.iter().any(|node| can_mount(volume, &node.name_any(), node.labels()))
    };
    if volumes.iter().filter(|volume| is_suitable(volume)).count() > promised {
        return Ok(VolumeCheck::Passed);
    }
    let (name, size) = (&class.name, quantity::format_bytes(bytes));
    let cause = if class.object.is_some() { "has no provisioner" } else { "does not exist" };
    Ok(VolumeCheck::Failing(format!(
        "StorageClass {name:?} {cause}, and no PersistentVolume with that class and at least {size} is available on an allowed host"
    )))
}

async fn job_state(client: &Client, job: &Job) -> Result<VolumeCheck, ObserveError> {
    let namespace = job.namespace().unwrap_or_default();
    let selector = format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    let pods = pods.list(&ListParams::default().labels(&selector)).await.map_err(read_error("pods"))?;
    let pod = pods.into_iter().max_by_key(ResourceExt::creation_timestamp);
    if pod.as_ref().is_some_and(has_succeeded) || job.status.as_ref().and_then(|status| status.succeeded) > Some(0)
    {
        return Ok(VolumeCheck::Passed);
    }
    if job.creation_timestamp().is_some_and(|at| Timestamp::now().duration_since(at.0) < FAILING_AFTER) {
        return Ok(VolumeCheck::Running);
    }
    let why = match pod.map(|pod| pod.name_any()) {
        None => warnings::creation_error(client, job, None).await?,
        Some(pod) => warnings::ephemeral_volume_error(client, &namespace, &pod).await?,
    };
    let why = why.map(|why| format!(": {}", why.trim_end_matches('.'))).unwrap_or_default();
    Ok(VolumeCheck::Failing(format!("Job {} has not mounted one{why}", job.name_any())))
}

/// Whether a container of the pod has succeeded. An injected sidecar may keep the Job from completing.
fn has_succeeded(pod: &Pod) -> bool {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers
        .filter_map(|container| container.state.as_ref()?.terminated.as_ref())
        .any(|exit| exit.exit_code == 0)
}
