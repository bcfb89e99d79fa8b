//! Computes the status conditions of a `KeyValueCluster`.
//!
//! `input.plan` is this reconciliation's decision: at most one `action`, and the reasons why other work is `waiting`. `input.failed`
//! is the error of that action, and `input.invalid` is the validation error of the spec.

mod placement;

use super::{Health, StatusInput, responding, starting};
use crate::crd::{AuthMode, DATA_LOST, HIBERNATED, RELEASE_TOO_OLD, RebalanceStatus};
use crate::users::tenants::{self, TenantProblem};
use crate::validate::{has_only_manual_backups, ineffective_fields, quorums};
use crate::{build, events};
use annulus_planner::{Reason, Volume, is_held, rebind_command};
use annulus_proto::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;

/// Maximum number of causes in the message about an outage. `status.waiting` lists the remaining causes.
const OUTAGE_CAUSES_MAX: usize = 3;

/// A condition without its timestamp and generation.
struct ConditionValue {
    type_: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

/// Returns all conditions. A condition's transition time changes only when its status does.
pub(super) fn conditions(
    input: &StatusInput<'_>,
    health: &Health,
    rebalance: Option<&RebalanceStatus>,
    previous: &[Condition],
) -> Vec<Condition> {
    let phase = super::phase(input, health);
    [
        ready(input, health, phase),
        available(input, health),
        progressing(input),
        degraded(input, health, phase),
        rebalancing(input, rebalance),
        data_lost(input),
        volumes_left(input),
        release_too_old(input),
        valid(input),
        auth_required(input),
        certificates(input),
        users(input),
        tenants_isolated(input),
        placement::fault_tolerant(input, health),
        placement::balanced(input),
    ]
    .into_iter()
    .map(|value| {
        let status = if value.is_true { "True" } else { "False" };
        let earlier = previous.iter().find(|c| c.type_ == value.type_ && c.status == status);
        Condition {
            type_: value.type_.to_owned(),
            status: status.to_owned(),
            reason: value.reason.to_owned(),
            message: value.message,
            observed_generation: input.cluster.metadata.generation,
            last_transition_time: earlier.map_or(Time(input.now), |c| c.last_transition_time.clone()),
        }
    })
    .collect()
}

/// The `Ready` condition, which `kubectl wait`, Argo CD and Flux check: the cluster matches its spec.
fn ready(input: &StatusInput<'_>, health: &Health, phase: &'static str) -> ConditionValue {
    let (is_true, reason, message) = match (input.invalid, phase) {
        (Some(invalid), _) => (false, "SpecRefused", invalid.to_string()),
        (None, _) if let Some(outage) = outage(input, health) => (false, phase, outage),
        (None, "Running") => {
            (true, phase, format!("{} nodes are serving and match the spec", responding(input.observed)))
        }
        (None, "Hibernated") if progressing(input).reason == "Settled" => {
            (hibernation_problem(input).is_none(), phase, hibernation_message(input))
        }
        (None, "Following") => (true, phase, standby_message(input)),
        (None, "Restoring") if let Some(reason) = clients_blocked_reason(input) => {
            (false, reason.code(), reason.to_string())
        }
        (None, "Degraded")
            if !health.impairments.is_empty() && matches!(progressing(input).reason, "Settled" | "Connecting") =>
        {
            (false, phase, health.impairments.join("; "))
        }
        (None, _) => (false, phase, progressing(input).message),
    };
    ConditionValue { type_: "Ready", is_true, reason, message }
}

/// Says how many partitions are unavailable, if any, and then the causes with their remedies.
fn outage(input: &StatusInput<'_>, health: &Health) -> Option<String> {
    let total = input.ring.filter(|_| health.without_quorum > 0)?.partitions.len();
    let is_cause = |reason: &&Reason| {
        reason.needs_help() || matches!(reason, Reason::NoAnswer { .. } | Reason::VolumeStranded { .. })
    };
    let mut causes: Vec<String> = input.plan.waiting.iter().filter(is_cause).map(ToString::to_string).collect();
    causes.extend(input.observed.members_to_rebuild().map(|member| format!("{} is not rebuilt yet", member.name)));
    causes.extend_from_slice(&health.impairments);
    causes.truncate(OUTAGE_CAUSES_MAX);
    let causes = if causes.is_empty() { "too few replicas are reachable".to_owned() } else { causes.join("; ") };
    Some(format!("{} of {total} partitions are unavailable: {causes}", health.without_quorum))
}

fn hibernation_message(input: &StatusInput<'_>) -> String {
    let volumes = hibernation_problem(input)
        .map_or_else(|| "and their volumes are retained".to_owned(), |problem| format!("but {problem}"));
    format!("all pods are stopped, {volumes}; remove spec.hibernate to resume")
}

/// Describes how the volumes of a hibernated cluster differ from its spec, if they do.
fn hibernation_problem(input: &StatusInput<'_>) -> Option<String> {
    let name = input.cluster.name_any();
    let observed = input.observed;
    let has_volume = |pod: &str| {
        observed.volumes.iter().any(|volume| !volume.terminating && format!("{name}-{}", volume.ordinal) == pod)
    };
    let members = input.ring.iter().flat_map(|ring| {
        ring.members.iter().filter(|member| !member.gone && ring.assigned_partitions(member.index) > 0)
    });
    let missing: Vec<&str> =
        members.clone().map(|member| member.name.as_str()).filter(|pod| !has_volume(pod)).collect();
    if !missing.is_empty() {
        return Some(format!("the PVC of {} was deleted", missing.join(", ")));
    }
    let has_data =
        |volume: &&Volume| members.clone().any(|member| format!("{name}-{}", volume.ordinal) == member.name);
    let stranded: Vec<_> =
        observed.volumes.iter().filter(has_data).filter_map(|volume| volume.stranded.as_ref()).collect();
    if let Some(why) = stranded.first() {
        return Some(format!("{} of their volumes are lost unless their hosts return: {why}", stranded.len()));
    }
    (observed.migration.is_template_outdated || !observed.migration.outdated.is_empty())
        .then(|| "the change to spec.storage is applied only while they run".to_owned())
}

fn standby_message(input: &StatusInput<'_>) -> String {
    let restore = input.cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let up_to = restore.and_then(|restore| restore.up_to.as_ref()).map(|up_to| up_to.0.to_string());
    let from = restore.map(|restore| restore.from.as_str());
    let up_to = up_to.unwrap_or_default();
    format!(
        "this cluster is a standby of {} and contains all writes acknowledged before {up_to}; clients are accepted once spec.restore.follow is removed",
        from.unwrap_or_default()
    )
}

/// Returns why clients are blocked, if they are: a restore has not completed, or a standby was promoted in place of this cluster
/// (`TakenOver`). While clients are blocked, the client Service selects no pods.
fn clients_blocked_reason<'a>(input: &'a StatusInput<'_>) -> Option<&'a Reason> {
    let blocks_clients = |reason: &&Reason| {
        matches!(
            reason,
            Reason::Restoring { .. } | Reason::RestoreFailed { clients_wait: true, .. } | Reason::TakenOver { .. }
        )
    };
    input.plan.waiting.iter().find(blocks_clients)
}

/// The `Available` condition: clients can read and write all keys.
fn available(input: &StatusInput<'_>, health: &Health) -> ConditionValue {
    let (is_true, reason, message) = match input.ring {
        _ if input.is_hibernating() => (false, HIBERNATED, hibernation_message(input)),
        None if are_enough_pods_ready(input) => {
            let message =
                "nodes are serving with their installed ring, but the operator cannot use the ring's ConfigMap";
            (true, "NodesServe", message.to_owned())
        }
        None => (false, "NoRing", "there is no usable ring".to_owned()),
        Some(_) if let Some(outage) = outage(input, health) => (false, "PartitionsWithoutQuorum", outage),
        Some(_) if let Some(reason) = clients_blocked_reason(input) => (false, reason.code(), reason.to_string()),
        Some(_) if !input.observed.pods.iter().any(|pod| pod.ready) => {
            (false, "Connecting", "the Service has no ready pod".to_owned())
        }
        Some(_) if build::is_following(input.cluster) => (false, "Following", standby_message(input)),
        Some(ring) if ring.policy.read_only => {
            (false, "ReadOnly", "nodes refuse writes until the operator has published the next ring".to_owned())
        }
        Some(ring) => {
            let message =
                format!("all {} partitions have enough replicas for reads and writes", ring.partitions.len());
            (true, "QuorumsUp", message)
        }
    };
    ConditionValue { type_: "Available", is_true, reason, message }
}

/// Returns whether the cluster has had a ring, and enough pods are ready for reads, writes and transactions. It uses pod readiness
/// instead of the nodes' responses, because the operator may have lost its credentials for querying nodes.
fn are_enough_pods_ready(input: &StatusInput<'_>) -> bool {
    let had_ring = input.cluster.status.as_ref().is_some_and(|status| status.ring.is_some());
    let ready = input.observed.pods.iter().filter(|pod| pod.ready && !pod.terminating).count();
    let down = usize::try_from(input.cluster.spec.replicas).unwrap_or(0).saturating_sub(ready);
    had_ring && quorums(input.cluster).is_ok_and(|quorums| down <= quorums.tolerated_failures())
}

/// The `Progressing` condition: the operator is changing the cluster, or waiting for something that needs no manual action.
fn progressing(input: &StatusInput<'_>) -> ConditionValue {
    let plan = input.plan;
    // A lack of disk space is reported with advice on adding space. Once that advice has been followed, report the
    // outcome instead of the lack of space.
    let is_remedied = input.makes_changes() || plan.waiting.iter().any(concerns_more_space);
    let is_current = |reason: &&Reason| {
        !is_remedied || !matches!(reason, Reason::DiskFull { .. } | Reason::DiskTooSmall { .. })
    };
    let mut waiting = plan.waiting.iter().filter(is_current);
    let manual_action_reason = waiting.clone().find(|reason| reason.needs_help());
    let (is_true, reason, message) = match (input.failed, manual_action_reason, &plan.action, waiting.next()) {
        (Some(error), ..) => (false, error.code(), error.to_string()),
        (None, Some(reason), ..) => (false, reason.code(), reason.to_string()),
        // An action that only reapplies unchanged objects does not count as progress.
        (None, None, Some(action), _) if input.makes_changes() => {
            // For a code such as `ScaleWorkload/Grow`, the reason is the part before the slash.
            (true, action.code().split('/').next().unwrap_or_default(), action.description())
        }
        (None, None, _, Some(reason)) => (true, reason.code(), reason.to_string()),
        (None, None, _, None) if let Some(invalid) = input.invalid => (false, "SpecRefused", invalid.to_string()),
        (None, None, _, None) if let Some(why) = starting(input.cluster, input.observed) => {
            (true, "Connecting", why)
        }
        (None, None, _, None) => (false, "Settled", "the cluster matches the spec".to_owned()),
    };
    ConditionValue { type_: "Progressing", is_true, reason, message }
}

/// Whether a reason describes how volumes are enlarged or nodes are added, or why they are not.
fn concerns_more_space(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::ReplacingVolumes { .. }
            | Reason::NoNewVolume { .. }
            | Reason::SpreadLost { .. }
            | Reason::VolumeGrowing { .. }
            | Reason::JoinerSilent { .. }
            | Reason::Move(_)
            | Reason::Pacing
    )
}

/// The `Degraded` condition: nodes are silent or sick, manual action is needed, the spec is invalid, or there is no usable ring.
fn degraded(input: &StatusInput<'_>, health: &Health, phase: &str) -> ConditionValue {
    let manual_action_reason = input.plan.waiting.iter().find(|reason| reason.needs_help());
    let (is_true, reason, message) = match (health.unresponsive.as_slice(), health.restarting.as_slice()) {
        ([], _) if let Some(reason) = manual_action_reason => (true, reason.code(), reason.to_string()),
        ([], _) if let Some(invalid) = input.invalid => (true, "SpecRefused", invalid.to_string()),
        _ if input.is_hibernating() => (false, HIBERNATED, hibernation_message(input)),
        ([], _) if !health.impairments.is_empty() => (true, "NodesSick", health.impairments.join("; ")),
        ([], _) if phase == "Degraded" => (true, "NoRing", "there is no usable ring".to_owned()),
        ([], []) => (false, "AllAnswer", format!("{} nodes are reachable", responding(input.observed))),
        ([], restarting) => {
            let nodes = restarting.join(", ");
            let are = if restarting.len() == 1 { "is" } else { "are" };
            (false, "NodeRestarts", format!("{nodes} {are} restarting; all other nodes are reachable"))
        }
        (unresponsive, _) => (true, "NodesSilent", format!("no response from {}", unresponsive.join(", "))),
    };
    ConditionValue { type_: "Degraded", is_true, reason, message }
}

fn rebalancing(input: &StatusInput<'_>, rebalance: Option<&RebalanceStatus>) -> ConditionValue {
    let (is_true, reason, message) = match rebalance {
        None => (false, "Settled", "no partitions are moving".to_owned()),
        Some(rebalance) => {
            let RebalanceStatus { from, to, partitions_left, .. } = rebalance;
            let purpose = events::rebalance_purpose(input.observed, input.ring, from, to);
            (true, "Moving", format!("{purpose}, {partitions_left} partitions left"))
        }
    };
    ConditionValue { type_: "Rebalancing", is_true, reason, message }
}

/// The `DataLost` condition: all replicas of some data were lost, and no administrator has confirmed the loss.
fn data_lost(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match input.plan.loss(input.observed) {
        None => (false, "NoneLost", "no partition has lost all its replicas".to_owned()),
        Some(loss) => {
            let name = input.cluster.name_any();
            let namespace = input.cluster.namespace().unwrap_or_default();
            let lost = loss.clone().reason(&name, &namespace, input.observed.last_backup.as_ref());
            (true, "AllCopiesLost", lost.to_string())
        }
    };
    ConditionValue { type_: DATA_LOST, is_true, reason, message }
}

/// The `VolumesLeft` condition: the cluster started empty, although an earlier cluster with the same name left volumes behind.
fn volumes_left(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match input.left_volumes {
        [] => {
            (false, "NoneLeft", "there are no leftover volumes from an earlier cluster with this name".to_owned())
        }
        _ if input.ring.is_none() => (false, "NoneLeft", "there is no ring yet".to_owned()),
        volumes => {
            let name = input.cluster.name_any();
            let namespace = input.cluster.namespace().unwrap_or_default();
            let message = format!(
                "this cluster started empty, although an earlier one with the same name left PersistentVolumes. To return to their data and discard all writes since, run {} && kubectl delete --namespace {namespace} kvc/{name} && kubectl delete --namespace {namespace} pvc --selector {}={name}, and apply the manifest again. If their data is not needed, delete these PersistentVolumes",
                rebind_command(volumes),
                build::CLUSTER_LABEL,
            );
            (true, "BeganEmpty", message)
        }
    };
    ConditionValue { type_: "VolumesLeft", is_true, reason, message }
}

/// The `ReleaseTooOld` condition: the cluster is held. It also records the hold, for when the nodes do not respond.
fn release_too_old(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match is_held(input.observed) {
        true => (true, "ClusterHeld", Reason::ReleaseTooOld.to_string()),
        false => (false, "ReleaseSupported", "no node is too old for this operator".to_owned()),
    };
    ConditionValue { type_: RELEASE_TOO_OLD, is_true, reason, message }
}

/// The `AuthRequired` condition: clients must authenticate.
fn auth_required(input: &StatusInput<'_>) -> ConditionValue {
    let auth = input.cluster.spec.auth.clone().unwrap_or_default();
    let (secret, _) = build::users(input.cluster);
    let (is_true, reason, message) = match auth.mode {
        AuthMode::Required if auth.secret_name.is_some() => {
            (true, "UsersDeclared", format!("clients log in as the users in Secret {secret}"))
        }
        AuthMode::Required => {
            // `password_since` is set if the operator has regenerated the password, because the Secret was deleted.
            let password_notice = input.password_since.map(|at| {
                format!(". It was deleted, and has had a new password since {at}: restart applications that use the old one")
            });
            let message =
                format!("clients log in as the user in Secret {secret}{}", password_notice.unwrap_or_default());
            (true, "UserCreated", message)
        }
        AuthMode::None => (
            false,
            "Open",
            "spec.auth.mode is None: clients need no password to read and write all data".to_owned(),
        ),
    };
    ConditionValue { type_: "AuthRequired", is_true, reason, message }
}

/// The `CertificatesValid` condition: all nodes have loaded their current certificates.
fn certificates(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match first_node_error(input, |status| &status.certificate_error) {
        None if input.is_rotating_ca => {
            let message = "nodes are switching to a new certificate authority, which takes a few minutes; clients are not affected";
            (true, "AuthorityReplaced", message.to_owned())
        }
        None => (true, "CertificatesInUse", "all nodes have loaded their current certificates".to_owned()),
        Some(error) => {
            let secret = build::client_certificate_secret(input.cluster);
            let secret =
                secret.map(|name| format!(". The certificate for clients should come from Secret {name}"));
            let message =
                format!("{error}; the previous certificate remains in use{}", secret.unwrap_or_default());
            (false, "CertificateUnusable", message)
        }
    };
    ConditionValue { type_: "CertificatesValid", is_true, reason, message }
}

/// The `UsersValid` condition: all nodes have loaded the current users.
fn users(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match first_node_error(input, |status| &status.users_error) {
        None => (true, "UsersInUse", "all nodes have loaded the current users".to_owned()),
        Some(error) => {
            let (secret, key) = build::users(input.cluster);
            let message = format!(
                "{error}; the previous users remain in effect until {key} in Secret {secret} is corrected"
            );
            (false, "UsersUnusable", message)
        }
    };
    ConditionValue { type_: "UsersValid", is_true, reason, message }
}

/// The `TenantsIsolated` condition: each tenant has its own keys and channels.
fn tenants_isolated(input: &StatusInput<'_>) -> ConditionValue {
    let problem = tenants::problem(input.cluster);
    let reason = match problem {
        None => "Isolated",
        Some(TenantProblem::Empty { .. }) => "EmptyRestriction",
        Some(TenantProblem::Overlap { .. }) => "TenantsOverlap",
        Some(TenantProblem::Assigned { .. } | TenantProblem::InUse { .. }) => "TenantRefused",
        Some(TenantProblem::Pending { .. }) => "TenantPending",
        Some(TenantProblem::Unrestricted(_)) => "UnrestrictedNamespace",
        Some(TenantProblem::Open) => "Open",
    };
    let message = problem
        .as_ref()
        .map_or_else(|| "no tenant can reach the keys or channels of another".to_owned(), ToString::to_string);
    ConditionValue { type_: "TenantsIsolated", is_true: problem.is_none(), reason, message }
}

/// Formats the error of the first node that reports one, and the number of other nodes with an error.
fn first_node_error(input: &StatusInput<'_>, error: impl Fn(&NodeStatus) -> &String) -> Option<String> {
    let pods = input.observed.pods.iter().filter_map(|pod| Some((&pod.name, error(&pod.serving()?.status))));
    let mut errors = pods.filter(|(_, error)| !error.is_empty());
    let (pod, error) = errors.next()?;
    Some(match errors.count() {
        0 => format!("{pod}: {error}"),
        others => format!("{pod}: {error}, and {others} more nodes"),
    })
}

fn valid(input: &StatusInput<'_>) -> ConditionValue {
    let (is_true, reason, message) = match input.invalid {
        Some(invalid) => (false, "SpecRefused", invalid.to_string()),
        None if let Some(problem) = ineffective_fields(input.cluster, input.fixed_size_class) => {
            (false, "FieldIneffective", problem)
        }
        None if has_only_manual_backups(input.cluster) => (
            true,
            "BackupsOnDemand",
            "spec.backup takes backups only on request; for automatic ones, add `continuous: {}` or a schedule"
                .to_owned(),
        ),
        None => (true, "SpecWorks", "the spec is valid".to_owned()),
    };
    ConditionValue { type_: "Valid", is_true, reason, message }
}
