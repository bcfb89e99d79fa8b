//! Finds the volumes that are to be replaced because of the spec, and whether their replacements can be provisioned.
//!
//! Volumes are replaced for another class or size only after an edit of the spec. Without an edit, volumes may
//! differ from the spec for good reasons: they were adopted, or expanded manually or automatically.
//! `status.storage` records the settings in order to detect edits.

mod check;
mod check_volumes;

pub use check_volumes::CheckVolume;

use super::stable::StableObjects;
use super::{ObserveError, misplaced, read_error};
use crate::crd::{KeyValueCluster, StorageOrigin, StorageStatus, VolumeSettings};
use crate::{build, quantity};
use annulus_planner::{Migration, Observed, Volume};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Kubernetes accepts either annotation.
const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// The observations about volumes that the planner does not need.
pub(super) struct ObservedStorage {
    /// The next `status.storage`.
    pub status: StorageStatus,
    /// What the next check must prove.
    pub successor: Option<build::Successor>,
    /// The retained volumes of checks.
    pub check_volumes: Vec<CheckVolume>,
}

/// Completes `observed.migration`.
pub(super) async fn observe(
    client: &Client,
    cluster: &KeyValueCluster,
    observed: &mut Observed,
    stateful_set: Option<&StatefulSet>,
    claims: &[PersistentVolumeClaim],
    stable: &StableObjects,
) -> Result<ObservedStorage, ObserveError> {
    observed.migration.misplaced = misplaced::misplaced(client, cluster, observed, claims, stable).await?;
    observed.migration.cordoned = misplaced::cordoned(client, observed, claims).await?;
    observed.migration.replaced = replaced(cluster, &observed.volumes, claims);
    observed.migration.is_growing = is_growing(client, cluster, &observed.volumes, claims).await?;
    let requested = stateful_set.and_then(build::requested_volume);
    let mut status = record_edit(cluster, requested.as_ref(), observed.migration.is_growing, Timestamp::now());
    observed.migration.spread = status.recorded_spread(Timestamp::now());
    status.outdated_claims.retain(|uid| observed.volumes.iter().any(|volume| volume.uid == *uid));
    let phase = Phase::of(cluster, observed, &status);
    // An invalid size is reported by `validate`.
    let Some(sizes) = Sizes::of(cluster).filter(|_| phase != Phase::Idle) else {
        let check_volumes = match status.check_volumes.is_empty() {
            true => Vec::new(),
            false => check_volumes::observe(client, cluster, &mut status).await?.unwrap_or_default(),
        };
        return Ok(ObservedStorage { status, successor: None, check_volumes });
    };
    let class = storage_classes(client).await?.map(|classes| TargetClass::of(cluster, classes));
    observed.migration.bytes = sizes.new;
    observed.migration.is_template_outdated = match phase {
        Phase::Moving | Phase::Changing => {
            requested.is_some_and(|template| is_outdated(cluster, &template, &sizes))
        }
        Phase::EndingCheck | Phase::Idle => false,
    };
    let up_to_date_set = stateful_set.filter(|_| !observed.migration.is_template_outdated);
    if let Ok(class) = &class {
        find_outdated(cluster, observed, stateful_set, claims, (&class.name, &sizes), &mut status);
    }
    let change = Change::of(class.as_ref().ok(), &observed.migration);
    if change == Change::Finished {
        status.changing_since = None;
        status.changing_from = None;
    }
    let class = class.and_then(|class| {
        up_to_date_set.and_then(|set| webhook_problem(cluster, set, &class.name, &sizes)).map_or(Ok(class), Err)
    });
    let successor = match (change, phase) {
        _ if cluster.spec.hibernate => None,
        (Change::Unfinished, _) | (_, Phase::Moving) => {
            check::successor(client, cluster, observed, class.as_ref(), stable).await?
        }
        (Change::Finished, _) => None,
    };
    let check_volumes = check::observe(client, cluster, observed, successor.as_ref(), &mut status).await?;
    Ok(ObservedStorage { status, successor, check_volumes })
}

/// What is happening to a cluster's volumes. If several phases apply, the first one counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Local volumes are being moved to other hosts.
    Moving,
    /// An edit has started a change of the class or size, or a volume that an earlier change has skipped is needed again.
    Changing,
    /// Only the Job of an earlier check remains.
    EndingCheck,
    Idle,
}

impl Phase {
    fn of(cluster: &KeyValueCluster, observed: &Observed, status: &StorageStatus) -> Self {
        let is_reused =
            |volume: &Volume| is_needed(cluster, volume) && status.outdated_claims.contains(&volume.uid);
        if is_moving(cluster, &observed.migration) {
            Self::Moving
        } else if status.changing_since.is_some() || observed.volumes.iter().any(is_reused) {
            Self::Changing
        } else if status.check_job.is_some() {
            Self::EndingCheck
        } else {
            Self::Idle
        }
    }
}

/// The progress of a change of the class or size.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The claim template or a needed volume is outdated, or the target class is unknown.
    Unfinished,
    Finished,
}

impl Change {
    fn of(class: Option<&TargetClass>, migration: &Migration) -> Self {
        if class.is_none() || migration.is_template_outdated || !migration.outdated.is_empty() {
            Self::Unfinished
        } else {
            Self::Finished
        }
    }
}

/// Whether a claim template would create volumes of the wrong class or size.
fn is_outdated(cluster: &KeyValueCluster, template: &VolumeSettings, sizes: &Sizes) -> bool {
    template.storage_class_name != cluster.spec.storage.storage_class_name || !sizes.allow_new(template)
}

/// Lists the storage classes. The inner result is an error if the operator has no permission to list them.
async fn storage_classes(client: &Client) -> Result<Result<Vec<StorageClass>, String>, ObserveError> {
    let classes = Api::<StorageClass>::all(client.clone()).list(&ListParams::default()).await;
    match classes.map_err(read_error("StorageClasses")) {
        Err(error) if error.is_forbidden() => Ok(Err(error.to_string())),
        classes => Ok(Ok(classes?.items)),
    }
}

fn is_needed(cluster: &KeyValueCluster, volume: &Volume) -> bool {
    volume.ordinal < cluster.spec.replicas.unsigned_abs()
}

fn claim_of<'a>(claims: &'a [PersistentVolumeClaim], volume: &Volume) -> Option<&'a PersistentVolumeClaim> {
    claims.iter().find(|claim| claim.name_any() == volume.name)
}

/// Returns the ordinals whose claims do not have the `PersistentVolume` that the status records.
fn replaced(cluster: &KeyValueCluster, volumes: &[Volume], claims: &[PersistentVolumeClaim]) -> BTreeSet<u32> {
    let is_replaced = |volume: &&Volume| {
        let current = claim_of(claims, volume).and_then(|claim| claim.spec.as_ref()?.volume_name.as_ref());
        let mut recorded = cluster.status.iter().flat_map(|status| &status.volumes);
        recorded.any(|old| volume.name.strip_prefix("data-") == Some(&old.node) && current != Some(&old.volume))
    };
    volumes.iter().filter(is_replaced).map(|volume| volume.ordinal).collect()
}

/// Whether an edit has raised `spec.storage.size` above the size of a volume whose storage class does not allow
/// expansion.
async fn is_growing(
    client: &Client,
    cluster: &KeyValueCluster,
    volumes: &[Volume],
    claims: &[PersistentVolumeClaim],
) -> Result<bool, ObserveError> {
    let Some(recorded) = cluster.status.as_ref().and_then(|status| status.storage.as_ref()) else {
        return Ok(false);
    };
    let before = recorded.changing_from.as_ref().map_or(&recorded.settings, |origin| &origin.settings);
    let bytes = quantity::bytes(&cluster.spec.storage.size);
    if bytes <= quantity::bytes(&before.size) {
        return Ok(false);
    }
    let Ok(mut classes) = storage_classes(client).await? else { return Ok(false) };
    classes.retain(|class| class.allow_volume_expansion == Some(true));
    let needed = volumes.iter().filter(|volume| is_needed(cluster, volume));
    Ok(needed.filter(|volume| Some(volume.bytes.max(volume.actual_bytes)) < bytes).any(|volume| {
        let name = claim_of(claims, volume).and_then(|claim| claim.spec.as_ref()?.storage_class_name.clone());
        classes.iter().all(|class| class.metadata.name != name)
    }))
}

/// Whether a claim must be replaced if it differs from the spec.
#[derive(PartialEq, Eq)]
enum ClaimState {
    /// The status records that a change has skipped the claim, because it was not needed.
    Skipped,
    /// The current change applies to the claim.
    Affected,
    /// The claim stays, even if it differs from the spec.
    Exempt,
}

/// Finds the volumes that must be replaced for their class or size. Adds the ones that are needed now to
/// `observed`. Records the others, which a scale-in has retained, in `status`.
fn find_outdated(
    cluster: &KeyValueCluster,
    Observed { volumes, migration, .. }: &mut Observed,
    stateful_set: Option<&StatefulSet>,
    claims: &[PersistentVolumeClaim],
    (class, sizes): (&str, &Sizes),
    status: &mut StorageStatus,
) {
    let set_created_at = stateful_set.and_then(ResourceExt::creation_timestamp).map(|at| at.0);
    let template_since = status.changing_since.as_ref().map(|since| since.0).max(set_created_at);
    // If the edit was reverted, keep the volumes that were created before the edit, even if they differ from the
    // spec.
    let reverted = status
        .changing_from
        .as_ref()
        .filter(|origin| !migration.is_growing && !starts_change(cluster, &origin.settings));
    let recorded = std::mem::take(&mut status.outdated_claims);
    for (volume, claim) in volumes.iter().filter_map(|volume| Some((volume, claim_of(claims, volume)?))) {
        let created_at = claim.creation_timestamp().map(|at| at.0);
        // A claim that was created from the new template is never replaced again, even if a webhook has changed it.
        let is_new = !migration.is_template_outdated && created_at > template_since;
        let is_original = reverted.is_some_and(|origin| created_at < Some(origin.until.0));
        let state = if recorded.contains(&volume.uid) {
            ClaimState::Skipped
        } else if status.changing_since.is_none() || is_new || is_original {
            ClaimState::Exempt
        } else {
            ClaimState::Affected
        };
        if state == ClaimState::Exempt {
            continue;
        }
        let Some(difference) = difference(claim, volume, class, sizes) else { continue };
        if state == ClaimState::Skipped || !is_needed(cluster, volume) {
            status.outdated_claims.push(volume.uid.clone());
        }
        migration.outdated.extend(is_needed(cluster, volume).then_some((volume.ordinal, difference)));
    }
}

/// Returns a message if the claim template contradicts the spec from which it was built. Recreating the `StatefulSet` would not help.
fn webhook_problem(cluster: &KeyValueCluster, set: &StatefulSet, class: &str, sizes: &Sizes) -> Option<String> {
    let template = build::volume_settings(build::claim_template_of(set)?);
    let found = template.storage_class_name.as_deref();
    let is_class_allowed = found == cluster.spec.storage.storage_class_name.as_deref() || found == Some(class);
    (!is_class_allowed || !sizes.allow_new(&template)).then(|| {
        let found = format!("{} of class {:?}", template.size, found.unwrap_or_default());
        format!("the StatefulSet's claim template was changed to {found}, probably by an admission webhook")
    })
}

/// Whether local volumes are being moved to other hosts.
fn is_moving(cluster: &KeyValueCluster, migration: &Migration) -> bool {
    let storage = &cluster.spec.storage;
    (storage.moves_volumes() && !migration.misplaced.is_empty())
        || (storage.rebuilds_after_eviction() && !migration.evicted.is_empty())
}

/// Returns the status with the spec's current settings. An edit of the spec may [start](starts_change) a change of
/// the volumes. While a change is in progress, any further edit of these settings restarts the change.
fn record_edit(
    cluster: &KeyValueCluster,
    requested: Option<&VolumeSettings>,
    is_growing: bool,
    now: Timestamp,
) -> StorageStatus {
    let storage = &cluster.spec.storage;
    let settings = VolumeSettings {
        size: storage.size.clone(),
        max_size: storage.max_size.clone().map(|size| size.0),
        storage_class_name: storage.storage_class_name.clone(),
    };
    let recorded = cluster.status.as_ref().and_then(|status| status.storage.clone());
    let mut previous =
        recorded.unwrap_or_else(|| StorageStatus { settings: settings.clone(), ..StorageStatus::default() });
    // Take the previous class from the `StatefulSet`, which reveals an edit that the status has missed. Do so only
    // if the spec names a class. Otherwise a difference need not be an edit: a webhook may have set the class in a
    // template that an earlier release created.
    if let (Some(requested), Some(_), None) = (requested, &settings.storage_class_name, &previous.changing_since)
        && previous.settings.storage_class_name == settings.storage_class_name
    {
        previous.settings.storage_class_name.clone_from(&requested.storage_class_name);
    }
    let is_edited = match previous.changing_since {
        Some(_) => previous.settings != settings,
        None => is_growing || starts_change(cluster, &previous.settings),
    };
    if !is_edited {
        return StorageStatus { settings, ..previous };
    }
    // The status stores whole seconds.
    let now = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let origin = StorageOrigin { settings: previous.settings, until: now.clone() };
    StorageStatus {
        settings,
        changing_from: previous.changing_from.or(Some(origin)),
        changing_since: Some(now),
        ..previous
    }
}

/// Whether the spec names another class than `before`, or has lowered `size` or `maxSize` below the size of the
/// volumes.
fn starts_change(cluster: &KeyValueCluster, before: &VolumeSettings) -> bool {
    let storage = &cluster.spec.storage;
    let volume_size = cluster.status.as_ref().and_then(|status| status.volume_size.as_ref());
    let shrinks = |size: &String, earlier: Option<&String>| {
        let is_below = |other: &String| quantity::bytes(size) < quantity::bytes(other);
        earlier.is_some_and(is_below) && volume_size.is_some_and(is_below)
    };
    before.storage_class_name != storage.storage_class_name
        || shrinks(&storage.size, Some(&before.size))
        || storage.max_size.as_ref().is_some_and(|max| shrinks(&max.0, before.max_size.as_ref()))
}

/// Describes how a volume differs from the spec, if it does.
fn difference(claim: &PersistentVolumeClaim, volume: &Volume, class: &str, sizes: &Sizes) -> Option<String> {
    // Do not replace a claim that names a volume but is still pending, because it may be about to get its data
    // back.
    if !volume.bound && claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some()) {
        return None;
    }
    if claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default() != class {
        return Some(format!("its storage class is not {class:?}"));
    }
    let actual_bytes = if volume.actual_bytes > 0 { volume.actual_bytes } else { volume.bytes };
    (!sizes.allow(volume.bytes, actual_bytes))
        .then(|| format!("its size is not {}", quantity::format_bytes(sizes.new)))
}

/// The sizes that the spec allows, in bytes.
struct Sizes {
    min: u128,
    max: u128,
    /// The size of a new volume: the current size of the volumes, limited to the range from `min` to `max`. This
    /// preserves any automatic growth.
    new: u128,
}

impl Sizes {
    fn of(cluster: &KeyValueCluster) -> Option<Self> {
        let min = quantity::bytes(&cluster.spec.storage.size)?;
        let max =
            cluster.spec.storage.max_size.as_ref().map_or(Some(min), |size| quantity::bytes(&size.0))?.max(min);
        let current = cluster.status.as_ref().and_then(|status| quantity::bytes(status.volume_size.as_ref()?));
        Some(Self { min, max, new: current.unwrap_or(min).clamp(min, max) })
    }

    /// Whether a claim template has a size that new volumes may have.
    fn allow_new(&self, template: &VolumeSettings) -> bool {
        quantity::bytes(&template.size).is_some_and(|bytes| (self.new..=self.max).contains(&bytes))
    }

    /// Whether the spec allows a volume's size. Each bound may be met by either the requested or the actual size,
    /// because providers round sizes up, and an expansion may be pending or have failed.
    fn allow(&self, requested_bytes: u128, actual_bytes: u128) -> bool {
        requested_bytes.max(actual_bytes) >= self.min && requested_bytes.min(actual_bytes) <= self.max
    }
}

/// The storage class that new volumes get.
struct TargetClass {
    /// Empty for volumes without a class.
    name: String,
    /// `None` if there is no such `StorageClass`.
    object: Option<StorageClass>,
}

impl TargetClass {
    /// If the spec names no class, Kubernetes uses the newest default class. Among equally new ones, it uses the first by name.
    fn of(cluster: &KeyValueCluster, classes: Vec<StorageClass>) -> Self {
        let named = cluster.spec.storage.storage_class_name.as_ref();
        let is_target = |class: &StorageClass| match named {
            Some(name) => class.name_any() == *name,
            None => is_default(class),
        };
        let precedence = |class: &StorageClass| (class.creation_timestamp(), Reverse(class.name_any()));
        let object = classes.into_iter().filter(is_target).max_by_key(precedence);
        Self { name: named.cloned().or(object.as_ref().map(ResourceExt::name_any)).unwrap_or_default(), object }
    }
}

fn is_default(class: &StorageClass) -> bool {
    DEFAULT_CLASS_ANNOTATIONS.iter().any(|key| class.annotations().get(*key).is_some_and(|value| value == "true"))
}
