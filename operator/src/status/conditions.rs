//! Computes the status conditions.

use super::{Health, Round, answering};
use crate::build;
use crate::crd::{AuthMode, DATA_LOST, RebalanceStatus};
use crate::validate::quorums;
use annulus_planner::{Reason, put_back};
use annulus_proto::v1::NodeStatus;
use dynamo::ring::Quorums;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;

/// A condition without its timestamp and generation.
struct Verdict {
    type_: &'static str,
    holds: bool,
    reason: &'static str,
    message: String,
}

/// Returns all conditions. A condition's transition time changes only when its status does.
pub(super) fn conditions(
    round: &Round<'_>,
    health: &Health,
    rebalance: Option<&RebalanceStatus>,
    before: &[Condition],
) -> Vec<Condition> {
    let phase = super::phase(round, health);
    [
        ready(round, phase),
        available(round, health),
        progressing(round),
        degraded(round, health, phase),
        rebalancing(rebalance),
        data_lost(round),
        volumes_left(round),
        valid(round),
        auth_required(round),
        certificates(round),
        users(round),
    ]
    .into_iter()
    .map(|verdict| {
        let status = if verdict.holds { "True" } else { "False" };
        let earlier = before.iter().find(|c| c.type_ == verdict.type_ && c.status == status);
        Condition {
            type_: verdict.type_.to_owned(),
            status: status.to_owned(),
            reason: verdict.reason.to_owned(),
            message: verdict.message,
            observed_generation: round.cluster.metadata.generation,
            last_transition_time: earlier.map_or(Time(round.now), |c| c.last_transition_time.clone()),
        }
    })
    .collect()
}

/// The `Ready` condition, which `kubectl wait`, Argo CD and Flux check: the cluster matches its spec.
fn ready(round: &Round<'_>, phase: &'static str) -> Verdict {
    let (holds, reason, message) = match (round.invalid, phase) {
        (Some(invalid), _) => (false, "SpecRefused", invalid.to_string()),
        (None, "Running") => {
            (true, phase, format!("{} nodes are serving and match the spec", answering(round.observed)))
        }
        (None, "Following") => (true, phase, following(round)),
        (None, "Restoring") if let Some(closed) = closed(round) => (false, closed.code(), closed.to_string()),
        (None, _) => (false, phase, progressing(round).message),
    };
    Verdict { type_: "Ready", holds, reason, message }
}

fn following(round: &Round<'_>) -> String {
    let restore = round.cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let up_to = restore.and_then(|restore| restore.up_to.as_ref()).map(|up_to| up_to.0.to_string());
    let (from, up_to) = (restore.map(|restore| restore.from.as_str()), up_to.unwrap_or_default());
    format!(
        "it is a standby of {} and contains all writes acknowledged before {up_to}; clients are accepted once spec.restore.follow is removed",
        from.unwrap_or_default()
    )
}

/// Returns why the client Service selects no pods, if that is the case.
fn closed<'a>(round: &'a Round<'_>) -> Option<&'a Reason> {
    let is_why = |reason: &&Reason| {
        matches!(
            reason,
            Reason::Restoring { .. } | Reason::RestoreFailed { clients_wait: true, .. } | Reason::TakenOver { .. }
        )
    };
    round.plan.waiting.iter().find(is_why)
}

fn available(round: &Round<'_>, health: &Health) -> Verdict {
    let (holds, reason, message) = match round.ring {
        None if nodes_serve(round) => {
            let message =
                "nodes are serving with their installed ring, but the operator cannot use the ring's ConfigMap";
            (true, "NodesServe", message.to_owned())
        }
        None => (false, "NoRing", "there is no usable ring".to_owned()),
        Some(ring) if health.without_quorum > 0 => (
            false,
            "PartitionsWithoutQuorum",
            format!(
                "{} of {} partitions have too few reachable replicas",
                health.without_quorum,
                ring.partitions.len()
            ),
        ),
        Some(_) if let Some(closed) = closed(round) => (false, closed.code(), closed.to_string()),
        Some(_) if build::follows(round.cluster) => (false, "Following", following(round)),
        Some(ring) if ring.policy.read_only => {
            (false, "ReadOnly", "nodes refuse writes until the operator has published the next ring".to_owned())
        }
        Some(ring) => {
            let message =
                format!("all {} partitions have enough replicas for reads and writes", ring.partitions.len());
            (true, "QuorumsUp", message)
        }
    };
    Verdict { type_: "Available", holds, reason, message }
}

/// Returns whether enough pods are ready for all quorums. It relies on Kubernetes, because the operator may have lost its
/// credentials for querying nodes.
fn nodes_serve(round: &Round<'_>) -> bool {
    let had_ring = round.cluster.status.as_ref().is_some_and(|status| status.ring.is_some());
    let ready = round.observed.pods.iter().filter(|pod| pod.ready && !pod.terminating).count();
    let away = usize::try_from(round.cluster.spec.replicas).unwrap_or(0).saturating_sub(ready);
    let spared = |Quorums { n, r, w, .. }: Quorums| usize::from(n - r.max(w).max(n / 2 + 1));
    had_ring && quorums(round.cluster).is_ok_and(|quorums| away <= spared(quorums))
}

fn progressing(round: &Round<'_>) -> Verdict {
    let plan = round.plan;
    let first_help = plan.waiting.iter().find(|reason| reason.needs_help());
    let (holds, reason, message) = match (round.failed, first_help, &plan.action, plan.waiting.first()) {
        (Some(error), ..) => (false, error.code(), error.to_string()),
        (None, Some(reason), ..) => (false, reason.code(), reason.to_string()),
        (None, None, Some(action), _) if round.changes() => {
            (true, action.code().split('/').next().unwrap_or_default(), format!("completed {}", action.code()))
        }
        (None, None, _, Some(reason)) => (true, reason.code(), reason.to_string()),
        (None, None, _, None) if let Some(invalid) = round.invalid => (false, "SpecRefused", invalid.to_string()),
        (None, None, _, None) => (false, "Settled", "the cluster matches the spec".to_owned()),
    };
    Verdict { type_: "Progressing", holds, reason, message }
}

fn degraded(round: &Round<'_>, health: &Health, phase: &str) -> Verdict {
    let needs_help = round.plan.waiting.iter().find(|reason| reason.needs_help());
    let (holds, reason, message) = match (health.silent.as_slice(), &health.restarting) {
        ([], _) if let Some(reason) = needs_help => (true, reason.code(), reason.to_string()),
        ([], _) if let Some(invalid) = round.invalid => (true, "SpecRefused", invalid.to_string()),
        ([], _) if phase == "Degraded" => (true, "NoRing", "there is no usable ring".to_owned()),
        ([], None) => (false, "AllAnswer", format!("{} nodes are reachable", answering(round.observed))),
        ([], Some(restarting)) => {
            (false, "NodeRestarts", format!("{restarting} is restarting; all other nodes are reachable"))
        }
        (silent, _) => (true, "NodesSilent", format!("no response from {}", silent.join(", "))),
    };
    Verdict { type_: "Degraded", holds, reason, message }
}

fn rebalancing(rebalance: Option<&RebalanceStatus>) -> Verdict {
    let (holds, reason, message) = match rebalance {
        None => (false, "Settled", "no partitions are moving".to_owned()),
        Some(rebalance) => {
            let RebalanceStatus { from, to, partitions_left, .. } = rebalance;
            (true, "Moving", format!("from {from} to {to} members, {partitions_left} partitions left"))
        }
    };
    Verdict { type_: "Rebalancing", holds, reason, message }
}

/// The `DataLost` condition: all replicas of some data were lost, and no administrator has confirmed it.
fn data_lost(round: &Round<'_>) -> Verdict {
    let (holds, reason, message) = match round.plan.loss(round.observed) {
        None => (false, "NoneLost", "no partition has lost all its replicas".to_owned()),
        Some(loss) => {
            let (name, namespace) = (round.cluster.name_any(), round.cluster.namespace().unwrap_or_default());
            let lost = loss.clone().reason(&name, &namespace, round.observed.last_backup.as_ref());
            (true, "AllCopiesLost", lost.to_string())
        }
    };
    Verdict { type_: DATA_LOST, holds, reason, message }
}

/// The `VolumesLeft` condition: the cluster started empty, although an earlier one with its name left volumes behind.
fn volumes_left(round: &Round<'_>) -> Verdict {
    let (holds, reason, message) = match round.left_volumes {
        [] => {
            (false, "NoneLeft", "there are no leftover volumes from an earlier cluster with this name".to_owned())
        }
        _ if round.ring.is_none() => (false, "NoneLeft", "there is no ring yet".to_owned()),
        volumes => {
            let (name, namespace) = (round.cluster.name_any(), round.cluster.namespace().unwrap_or_default());
            let message = format!(
                "this cluster started empty, although an earlier one with the same name left PersistentVolumes. To return to their data and discard all writes since, run {} && kubectl delete --namespace {namespace} kvc/{name} && kubectl delete --namespace {namespace} pvc --selector {}={name}, and apply the manifest again. If their data is not needed, delete these PersistentVolumes",
                put_back(volumes),
                build::CLUSTER,
            );
            (true, "BeganEmpty", message)
        }
    };
    Verdict { type_: "VolumesLeft", holds, reason, message }
}

/// The `AuthRequired` condition: clients must authenticate.
fn auth_required(round: &Round<'_>) -> Verdict {
    let auth = round.cluster.spec.auth.clone().unwrap_or_default();
    let (secret, _) = build::users(round.cluster);
    let (holds, reason, message) = match auth.mode {
        AuthMode::Required if auth.secret_name.is_some() => {
            (true, "UsersDeclared", format!("clients log in as the users in Secret {secret}"))
        }
        AuthMode::Required => {
            let changed = round.password_since.map(|at| {
                format!(". It was deleted, and has had a new password since {at}: restart applications that use the old one")
            });
            let message = format!("clients log in as the user in Secret {secret}{}", changed.unwrap_or_default());
            (true, "UserCreated", message)
        }
        AuthMode::None => (
            false,
            "Open",
            "spec.auth.mode is None: clients need no password to read and write all data".to_owned(),
        ),
    };
    Verdict { type_: "AuthRequired", holds, reason, message }
}

/// The `CertificatesValid` condition: all nodes have loaded their current certificates.
fn certificates(round: &Round<'_>) -> Verdict {
    let (holds, reason, message) = match error_of_nodes(round, |status| &status.certificate_error) {
        None if round.authority_is_new => {
            let message = "nodes are switching to a new certificate authority, which takes a few minutes; clients are not affected";
            (true, "AuthorityReplaced", message.to_owned())
        }
        None => (true, "CertificatesInUse", "all nodes have loaded their current certificates".to_owned()),
        Some(error) => {
            let secret = build::client_certificate_secret(round.cluster);
            let secret =
                secret.map(|name| format!(". The certificate for clients should come from Secret {name}"));
            let message =
                format!("{error}; the previous certificate remains in use{}", secret.unwrap_or_default());
            (false, "CertificateUnusable", message)
        }
    };
    Verdict { type_: "CertificatesValid", holds, reason, message }
}

/// The `UsersValid` condition: all nodes have loaded the current users.
fn users(round: &Round<'_>) -> Verdict {
    let (holds, reason, message) = match error_of_nodes(round, |status| &status.users_error) {
        None => (true, "UsersInUse", "all nodes have loaded the current users".to_owned()),
        Some(error) => {
            let (secret, key) = build::users(round.cluster);
            let message = format!(
                "{error}; the previous users remain in effect until {key} in Secret {secret} is corrected"
            );
            (false, "UsersUnusable", message)
        }
    };
    Verdict { type_: "UsersValid", holds, reason, message }
}

/// Formats the error of the first node that reports one, and the number of other nodes with an error.
fn error_of_nodes(round: &Round<'_>, error: impl Fn(&NodeStatus) -> &String) -> Option<String> {
    let pods = round.observed.pods.iter().filter_map(|pod| Some((&pod.name, error(&pod.answer()?.status))));
    let mut errors = pods.filter(|(_, error)| !error.is_empty());
    let (pod, error) = errors.next()?;
    Some(match errors.count() {
        0 => format!("{pod}: {error}"),
        others => format!("{pod}: {error}, and {others} more nodes"),
    })
}

fn valid(round: &Round<'_>) -> Verdict {
    let rebalance = round.cluster.spec.rebalance.as_ref();
    let (holds, reason, message) = match round.invalid {
        Some(invalid) => (false, "SpecRefused", invalid.to_string()),
        None if rebalance.is_some_and(|rebalance| rebalance.parallel_moves.is_some()) => (
            true,
            "FieldDeprecated",
            "spec.rebalance.parallelMoves has no effect; remove it, and limit how fast data moves with \
             spec.rebalance.maxBytesPerSecond"
                .to_owned(),
        ),
        None => (true, "SpecWorks", "the spec is valid".to_owned()),
    };
    Verdict { type_: "Valid", holds, reason, message }
}
