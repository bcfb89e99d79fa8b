//! Validates the spec, and reports errors in the `Valid` condition. It covers what the CRD's CEL rules cannot express. It also
//! repeats the CEL rules, because an object may have been stored before a rule was added.
//!
//! If core settings such as the replica count are invalid, the operator changes nothing. Invalid pod settings prevent the
//! creation of a new cluster. A running cluster instead keeps its previous pod template, and is still scaled and repaired.
//!
//! A cluster is new until its status records a *ring*, the document that assigns partitions to nodes.

mod backups;

pub use backups::{check_backups, has_only_manual_backups};

use self::backups::INTERVAL_SECONDS_MAX;
use crate::build;
use crate::crd::{EvictionPolicy, FailureDomain, KeyValueCluster, NAME_LENGTH_MAX, ServiceType, VolumePolicy};
use crate::location::LocationError;
use crate::quantity;
use crate::schedule::ScheduleError;
use annulus_planner::Desired;
use dynamo::ring::{COPY_BYTES_PER_SECOND, Eviction, EvictionOrder, Policy, Quorums};
use dynamo::token::PartitionCount;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use serde_json::Value;
use uuid::Uuid;

/// Default of `spec.replaceAfter`: how long the operator waits before it replaces a permanently unreachable volume by an empty one.
pub const REPLACE_AFTER_SECONDS: u64 = 30 * 60;
/// Minimum of `spec.replaceAfter`.
pub const REPLACE_AFTER_SECONDS_MIN: u64 = 10;
/// Minimum of `spec.rebalance.maxBytesPerSecond`.
const COPY_BYTES_PER_SECOND_MIN: i64 = 64 << 10;
/// Maximum weight of a zone.
pub const ZONE_WEIGHT_MAX: u32 = 100;
/// Minimum memory limit at which a node works under load, in bytes.
pub const MEMORY_BYTES_MIN: u128 = 256 << 20;
/// Minimum volume size, in bytes. A node reserves space for its own use, and could not write to a smaller volume.
pub const VOLUME_BYTES_MIN: u128 = 512 << 20;
/// Name of the node's container.
pub const NODE_CONTAINER: &str = "node";

/// Why a spec is invalid. The message says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The UID is not a UUID.
    #[error("metadata.uid {0:?} is not a UUID")]
    Uid(String),
    /// The name is not valid for pods and Services.
    #[error(
        "metadata.name {0:?} must have at most {NAME_LENGTH_MAX} characters, start with a letter and contain only lowercase letters, digits and '-'; create the resource with another name"
    )]
    Name(String),
    /// A number is out of range.
    #[error("spec.{field} is {value}, and must be from {min} to {max}")]
    Range {
        /// Path of the field.
        field: &'static str,
        /// The invalid value.
        value: i64,
        /// The minimum allowed value.
        min: i64,
        /// The maximum allowed value.
        max: i64,
    },
    /// There are fewer nodes than the replication factor.
    #[error(
        "spec.replicas ({replicas}) must be at least spec.replicationFactor ({n}); raise replicas, or lower replicationFactor"
    )]
    TooFewReplicas {
        /// Number of nodes.
        replicas: i32,
        /// Replication factor.
        n: i32,
    },
    /// The number of partitions is not a power of two from 16 to 16384.
    #[error("spec.partitions must be a power of two from 16 to 16384, and is {0}")]
    Partitions(i32),
    /// The spec has fewer partitions than the ring.
    #[error(
        "spec.partitions may only grow: the ring has {ring}, and the spec says {spec}; set it to {ring} or more"
    )]
    PartitionsShrunk {
        /// Number of partitions in the ring.
        ring: i32,
        /// Number of partitions in the spec.
        spec: i32,
    },
    /// The volume size is not a positive quantity.
    #[error("spec.storage.size must be a size above zero, such as 10Gi, and is {0:?}")]
    Size(String),
    /// The volumes of a new cluster would be too small to write to.
    #[error(
        "spec.storage.size is {0}, but a node needs at least 512Mi, because it reserves some space for internal use; raise it"
    )]
    SizeTooSmall(String),
    /// The nodes of a new cluster would run out of memory.
    #[error("spec.resources.limits.memory is {0}, and a node needs at least 256Mi; raise the limit, or remove it")]
    MemoryTooSmall(String),
    /// A resource quantity is malformed.
    #[error("{field} must be a quantity such as 500m, 2 or 4Gi, and is {value}")]
    Quantity {
        /// Path of the field.
        field: String,
        /// The invalid value.
        value: String,
    },
    /// `spec.replaceAfter` is malformed or too short.
    #[error(
        "spec.replaceAfter must be a duration of at least {REPLACE_AFTER_SECONDS_MIN} s, such as 30m, and is {0:?}"
    )]
    ReplaceAfter(String),
    /// A sidecar or init container has the same name as another container.
    #[error(
        "spec.podTemplate.sidecars or initContainers: the name {0:?} is taken; give each container its own name"
    )]
    SidecarName(String),
    /// The spec sets a reserved environment variable.
    #[error("spec.podTemplate.env: {0} is set by the operator; remove it")]
    Env(String),
    /// A cluster that already accepts clients is told to copy a live Redis server, or to keep restoring another cluster's backups.
    #[error(
        "spec.restore.from: clients already use the cluster, and {0} would overwrite their writes; copy it into a new cluster"
    )]
    RestoreWouldDeleteWrites(String),
    /// `onlyMissing` is set for a migration from a live Redis server, which always copies all keys.
    #[error(
        "spec.restore.onlyMissing applies only to backups, but {0} is a live server, which is always copied in full; remove onlyMissing"
    )]
    OnlyMissingWithServer(String),
    /// `follow` is set together with `onlyMissing`, or for a source that is not a backup directory.
    #[error(
        "spec.restore.follow requires a backup directory and restores all keys, so it cannot be used with {0}; set spec.restore.from to a directory, and remove onlyMissing"
    )]
    Follow(String),
    /// `spec.restore.until` is malformed.
    #[error("spec.restore.until must be a time with a time zone, such as 2026-03-01T12:00:00Z, and is {0:?}")]
    UntilTime(String),
    /// `until` is set together with `follow` or `onlyMissing`, or for a source that cannot have an archive.
    #[error(
        "spec.restore.until restores all keys from a continuous archive; set spec.restore.from to its backup directory, and remove follow and onlyMissing"
    )]
    UntilSource,
    /// The archive's interval is malformed or out of range.
    #[error("spec.backup.continuous.interval must be from 1s to {INTERVAL_SECONDS_MAX}s, and is {0:?}")]
    ArchiveInterval(String),
    /// A backup location is invalid.
    #[error("{field}: {source}; correct it, and put endpoint and credentials into the Secret")]
    Location {
        /// Path of the field.
        field: &'static str,
        /// The parse error.
        source: LocationError,
    },
    /// The backup schedule is invalid.
    #[error("spec.backup.schedule is {schedule:?}: {source}")]
    Schedule {
        /// The invalid schedule.
        schedule: String,
        /// The parse error.
        source: ScheduleError,
    },
    /// The backup name is invalid.
    #[error(
        "spec.backup.now is {0:?}: a backup name must start with a letter or digit, contain only letters, digits, '.', '_' and '-', and not be 'latest' or end in '.rdb'"
    )]
    BackupName(String),
    /// The operator was started without a default image, and the spec names none.
    #[error("spec.image is not set and the operator has no default; set spec.image")]
    NoImage,
    /// The API server rejects an object that was built from the spec. The existing version of that object is kept, and the
    /// other objects are still reconciled.
    #[error("the API server rejects {0}")]
    Rejected(String),
}

/// Validates the spec, and converts it to the desired state, from which the planner chooses the operator's next action.
///
/// # Errors
/// Fails with a [`SpecError`] for the first invalid setting.
pub fn validate(cluster: &KeyValueCluster, default_image: Option<&str>) -> Result<Desired, SpecError> {
    let name = cluster.name_any();
    let uid = cluster.uid().unwrap_or_default();
    let uid = Uuid::parse_str(&uid).map_err(|_| SpecError::Uid(uid))?;
    if !is_valid_name(&name) {
        return Err(SpecError::Name(name));
    }
    let spec = &cluster.spec;
    check_range("replicas", spec.replicas, 1, 500)?;
    let quorums = quorums(cluster)?;
    let partitions = u32::try_from(spec.partitions).ok().and_then(|count| PartitionCount::new(count).ok());
    let partitions = partitions.ok_or(SpecError::Partitions(spec.partitions))?;
    let ring = cluster.status.as_ref().and_then(|status| status.ring.as_ref());
    if let Some(ring) = ring.filter(|ring| ring.partitions > spec.partitions) {
        return Err(SpecError::PartitionsShrunk { ring: ring.partitions, spec: spec.partitions });
    }
    let size = &spec.storage.size;
    let volume_bytes = quantity::bytes(size).filter(|bytes| *bytes > 0);
    let volume_bytes = volume_bytes.ok_or_else(|| SpecError::Size(size.clone()))?;
    // A maximum of 0 means that volumes do not grow automatically.
    let volume_bytes_max = spec.storage.max_size.as_ref().map_or(Ok(0), |Quantity(size)| {
        let invalid = || SpecError::Quantity { field: "spec.storage.maxSize".to_owned(), value: size.clone() };
        quantity::bytes(size).ok_or_else(invalid)
    })?;
    let is_new = ring.is_none();
    if is_new {
        if volume_bytes < VOLUME_BYTES_MIN {
            return Err(SpecError::SizeTooSmall(size.clone()));
        }
        check_pods(cluster, default_image)?;
    }
    let zones = spec.zones.clone().unwrap_or_default();
    for weight in zones.weights.values() {
        check_range("zones.weights", *weight, 1, ZONE_WEIGHT_MAX)?;
    }
    Ok(Desired {
        cluster: uid,
        name,
        namespace: cluster.namespace().unwrap_or_default(),
        replicas: spec.replicas.unsigned_abs(),
        has_temporary_node: false,
        partitions,
        quorums,
        copy_bytes_per_second: copy_bytes_per_second(cluster)?,
        policy: Policy {
            // A cluster is closed to clients while it is a standby, and after its standby has taken over.
            read_only: build::is_closed_to_clients(cluster),
            key_log: build::wants_archive(cluster),
            eviction: eviction(cluster, volume_bytes)?,
        },
        spreads_over_hosts: spec.failure_domain != Some(FailureDomain::Pod),
        restarts_max: restarts_max(cluster),
        zones: spec.zones.is_some(),
        zone_weights: zones.weights.into_iter().map(|(zone, weight)| (zone, weight.unsigned_abs())).collect(),
        replace_after_seconds: replace_after(spec.replace_after.as_deref())?,
        delete_on_scale_in: spec.storage.on_scale_in == VolumePolicy::Delete,
        volume_bytes,
        volume_bytes_max,
        moves_volumes: spec.storage.moves_volumes(),
        rebuilds_after_eviction: spec.storage.rebuilds_after_eviction(),
        // Data loss is recorded in the status, and reported until an administrator confirms it.
        records_losses: true,
        paused: spec.paused,
        hibernate: spec.hibernate,
    })
}

/// Returns the maximum number of pods that restart together.
pub(crate) fn restarts_max(cluster: &KeyValueCluster) -> usize {
    let limit = cluster.spec.rolling_restart.and_then(|restart| usize::try_from(restart.max_unavailable?).ok());
    limit.unwrap_or(1).max(1)
}

pub(crate) fn copy_bytes_per_second(cluster: &KeyValueCluster) -> Result<u64, SpecError> {
    let rate = cluster.spec.rebalance.as_ref().and_then(|rebalance| rebalance.max_bytes_per_second);
    let Some(rate) = rate else { return Ok(COPY_BYTES_PER_SECOND) };
    let field = "rebalance.maxBytesPerSecond";
    let min = COPY_BYTES_PER_SECOND_MIN;
    let valid_rate = u64::try_from(rate).ok().filter(|rate| *rate >= min.unsigned_abs());
    valid_rate.ok_or(SpecError::Range { field, value: rate, min, max: i64::MAX })
}

fn eviction(cluster: &KeyValueCluster, volume_bytes: u128) -> Result<Option<Eviction>, SpecError> {
    let Some(requested) = cluster.spec.eviction else { return Ok(None) };
    let Some(order) = eviction_order(requested.policy) else { return Ok(None) };
    let percent = requested.threshold_percent.unwrap_or(Eviction::THRESHOLD_PERCENT_DEFAULT.into());
    let percent = check_range("eviction.thresholdPercent", percent, 1, Eviction::THRESHOLD_PERCENT_MAX.into())?;
    let threshold_percent = u8::try_from(percent).unwrap_or(Eviction::THRESHOLD_PERCENT_DEFAULT);
    // Use the volumes' actual size if it is larger than `spec.storage.size`. They may have grown automatically, even if
    // `spec.storage.maxSize`, which enables that growth, has since been removed.
    let actual_bytes = cluster.status.as_ref().and_then(|status| quantity::bytes(status.volume_size.as_ref()?));
    let volume_bytes = u64::try_from(volume_bytes.max(actual_bytes.unwrap_or(0))).ok();
    Ok(Some(Eviction { order, threshold_percent, volume_bytes }))
}

fn eviction_order(policy: EvictionPolicy) -> Option<EvictionOrder> {
    Some(match policy {
        EvictionPolicy::Noeviction => return None,
        EvictionPolicy::VolatileTtl => EvictionOrder::VolatileTtl,
        EvictionPolicy::AllkeysLrm => EvictionOrder::AllkeysLrm,
        EvictionPolicy::VolatileLru | EvictionPolicy::VolatileLfu => EvictionOrder::VolatileLru,
        EvictionPolicy::AllkeysLru | EvictionPolicy::AllkeysLfu => EvictionOrder::AllkeysLru,
    })
}

/// Describes the fields of the spec that cannot work as intended, even in a healthy cluster. `fixed_size_class` is
/// the volumes' storage class, if that class does not allow expansion.
#[must_use]
pub fn ineffective_fields(cluster: &KeyValueCluster, fixed_size_class: Option<&str>) -> Option<String> {
    let spec = &cluster.spec;
    let max_size = fixed_size_class.filter(|_| spec.storage.max_size.is_some()).map(|class| {
        format!("spec.storage.maxSize has no effect, because StorageClass {class} does not allow volume expansion; set allowVolumeExpansion in the class, or remove maxSize and add nodes for more space")
    });
    let load_balancer = spec.service.as_ref().filter(|service| service.type_ == ServiceType::LoadBalancer);
    let ranges = load_balancer.and_then(|service| service.load_balancer_source_ranges.as_ref());
    let ranges = ranges.is_some_and(Vec::is_empty).then(|| {
        String::from("spec.service.loadBalancerSourceRanges is empty, so the load balancer accepts no clients; list their address ranges, or remove the field to accept all")
    });
    let template = spec.auth.as_ref().and_then(|auth| build::template_problem(auth.secret_template.as_ref()?));
    let problems = [max_size, ranges, template.map(|problem| format!("spec.auth.{problem}"))];
    problems.into_iter().flatten().reduce(|all, problem| format!("{all}. {problem}"))
}

fn replace_after(text: Option<&str>) -> Result<u64, SpecError> {
    let Some(text) = text else { return Ok(REPLACE_AFTER_SECONDS) };
    let long_enough = quantity::seconds(text).filter(|seconds| *seconds >= REPLACE_AFTER_SECONDS_MIN);
    long_enough.ok_or_else(|| SpecError::ReplaceAfter(text.to_owned()))
}

/// Returns whether `name` is valid as the base name of pods and Services.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    name.len() <= NAME_LENGTH_MAX
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(is_allowed)
        && !name.ends_with('-')
}

fn check_range(field: &'static str, value: i32, min: u32, max: u32) -> Result<u32, SpecError> {
    let in_range = u32::try_from(value).ok().filter(|value| (min..=max).contains(value));
    in_range.ok_or(SpecError::Range { field, value: value.into(), min: min.into(), max: max.into() })
}

/// Returns the replication factor and the default quorums, which are a majority unless the spec sets them.
///
/// # Errors
/// Fails with a [`SpecError`] for the first invalid setting.
pub(crate) fn quorums(cluster: &KeyValueCluster) -> Result<Quorums, SpecError> {
    let spec = &cluster.spec;
    let n = check_range("replicationFactor", spec.replication_factor, 1, 15)?;
    if spec.replicas < spec.replication_factor {
        return Err(SpecError::TooFewReplicas { replicas: spec.replicas, n: spec.replication_factor });
    }
    let consistency = spec.consistency.clone().unwrap_or_default();
    let majority = n / 2 + 1;
    let quorum =
        |field, requested: Option<i32>| requested.map_or(Ok(majority), |value| check_range(field, value, 1, n));
    let r = quorum("consistency.read", consistency.read)?;
    let w = quorum("consistency.write", consistency.write)?;
    // `n`, `r` and `w` are at most 15, so the conversion cannot fail.
    let to_u8 = |count: u32| u8::try_from(count).unwrap_or(u8::MAX);
    Ok(Quorums { n: to_u8(n), r: to_u8(r), w: to_u8(w), sloppy: consistency.sloppy.unwrap_or(true) })
}

/// Validates the settings that affect only the pods.
///
/// # Errors
/// Fails with a [`SpecError`] for the first invalid setting.
pub fn check_pods(cluster: &KeyValueCluster, default_image: Option<&str>) -> Result<(), SpecError> {
    let spec = &cluster.spec;
    if spec.image.is_none() && default_image.is_none() {
        return Err(SpecError::NoImage);
    }
    let values =
        [("spec.resources", to_value(&spec.resources)), ("spec.podTemplate", to_value(&spec.pod_template))];
    values.iter().try_for_each(|(field, value)| check_quantities(field, value))?;
    let limits = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    let memory = limits.and_then(|limits| limits.get("memory"));
    let is_new = cluster.status.as_ref().is_none_or(|status| status.ring.is_none());
    let too_small = |memory: &&Quantity| quantity::bytes(&memory.0).is_some_and(|bytes| bytes < MEMORY_BYTES_MIN);
    if let Some(memory) = memory.filter(too_small).filter(|_| is_new) {
        return Err(SpecError::MemoryTooSmall(memory.0.clone()));
    }
    let Some(template) = &spec.pod_template else { return Ok(()) };
    let mut names = std::collections::BTreeSet::from([NODE_CONTAINER]);
    let mut containers = template.sidecars.iter().chain(&template.init_containers);
    if let Some(duplicate) = containers.find(|container| !names.insert(&container.name)) {
        return Err(SpecError::SidecarName(duplicate.name.clone()));
    }
    let is_reserved = |name: &str| name.starts_with("ANNULUS_") || name == "POD_NAME";
    match template.env.iter().find(|variable| is_reserved(&variable.name)) {
        Some(variable) => Err(SpecError::Env(variable.name.clone())),
        None => Ok(()),
    }
}

fn to_value<T: serde::Serialize>(part: &T) -> Value {
    serde_json::to_value(part).unwrap_or_default()
}

/// Maps with user-defined keys. `check_quantities` skips these maps, because a key could have the same name as a quantity field.
const FREE_FORM_MAPS: [&str; 5] = ["labels", "annotations", "nodeSelector", "matchLabels", "volumeAttributes"];

/// Recursively checks for malformed quantities, which the API server would reject without naming the field.
fn check_quantities(field: &str, value: &Value) -> Result<(), SpecError> {
    match value {
        Value::Object(fields) => fields.iter().try_for_each(|(name, value)| {
            let field = format!("{field}.{name}");
            match (name.as_str(), value) {
                ("limits" | "requests", Value::Object(amounts)) => amounts
                    .iter()
                    .try_for_each(|(name, amount)| check_quantity(&format!("{field}.{name}"), amount)),
                ("divisor" | "sizeLimit", amount) => check_quantity(&field, amount),
                (map_name, _) if FREE_FORM_MAPS.contains(&map_name) => Ok(()),
                _ => check_quantities(&field, value),
            }
        }),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .try_for_each(|(index, item)| check_quantities(&format!("{field}[{index}]"), item)),
        _ => Ok(()),
    }
}

fn check_quantity(field: &str, value: &Value) -> Result<(), SpecError> {
    match value.as_str().is_none_or(|text| quantity::bytes(text).is_some()) {
        true => Ok(()),
        false => Err(SpecError::Quantity { field: field.to_owned(), value: value.to_string() }),
    }
}
