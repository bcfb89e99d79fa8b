//! Reports the outcome of a reconciliation, in Events, the status and metrics.

use super::cache::LastPublish;
use super::{Operator, ReconcileError, labels};
use crate::apply::{Applied, ApplyError, apply_status};
use crate::crd::KeyValueCluster;
use crate::events;
use crate::jobs::JobReport;
use crate::observe::Snapshot;
use crate::status::{StatusInput, status};
use crate::users::tenants::{self, TenantProblem, handover};
use crate::validate::SpecError;
use annulus_planner::{Plan, Reason};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::events::Event;
use std::time::Instant;

/// Records a completed action in the operator's cache, and publishes its Events. `snapshot` is the state that was observed before the
/// action, and `applied` is the action's result.
pub(super) async fn record_action(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &Snapshot,
    action: &annulus_planner::Action,
    applied: &Applied,
) {
    let now = Instant::now();
    let last_publish =
        applied.ring.is_some().then_some(LastPublish { at: now, generation: cluster.metadata.generation });
    // `ApplyObjects` writes the Kubernetes objects that are built from the spec, which also reverts manual edits to them.
    let has_applied_objects = matches!(action, annulus_planner::Action::ApplyObjects { .. });
    operator.with_cache(cluster, |cache| {
        cache.last_publish = last_publish.or(cache.last_publish);
        if has_applied_objects {
            cache.applied_at = Some(now);
            // The `StatefulSet` generation at which the pod template is known to match the spec.
            cache.checked_generation = applied.generation.or(cache.checked_generation);
            cache.stable = None;
        }
    });
    tracing::debug!(cluster = cluster.name_any(), action = action.code(), "action completed");
    if let Some(error) = &applied.certificate_error {
        operator
            .publish_event(&operator.recorder, cluster, &events::warning(error.code(), error.to_string()))
            .await;
    }
    if let Some(editor) = &applied.reverted_editor {
        let name = cluster.name_any();
        let note = format!(
            "the pod template of StatefulSet {name} was edited by {editor}; the edit was reverted. To change the pods, edit spec.podTemplate, spec.resources or spec.image of kvc/{name}"
        );
        operator.publish_separate_event(cluster, &events::warning("StatefulSetPutBack", note)).await;
    }
    for (object, editor) in snapshot.edited.iter().filter(|_| has_applied_objects) {
        let note = format!(
            "{object} was edited by {editor}, but the operator manages it for kvc/{}; the edit was reverted",
            cluster.name_any()
        );
        operator.publish_separate_event(cluster, &events::warning("ObjectPutBack", note)).await;
    }
    if matches!(action, annulus_planner::Action::GrowVolume { .. }) && !applied.rejections.is_empty() {
        return;
    }
    for event in events::for_action(action, &snapshot.observed, &cluster.name_any()) {
        operator.publish_separate_event(cluster, &event).await;
    }
}

/// Writes the status if it has changed, and publishes warnings for problems that need manual action. `jobs` is the status of
/// backups and restores.
pub(super) async fn report_status(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &Snapshot,
    plan: &Plan,
    spec_error: Option<&SpecError>,
    applied: &Result<Applied, ApplyError>,
    jobs: &JobReport,
) -> Result<(), ReconcileError> {
    let apply_error = applied.as_ref().err();
    let published_ring = applied.as_ref().ok().and_then(|applied| applied.ring.as_deref());
    let recorded = with_next_records(operator, cluster, snapshot);
    let new_status = status(&StatusInput {
        cluster: &recorded,
        observed: &snapshot.observed,
        invalid: spec_error,
        plan,
        failed: apply_error,
        ring: published_ring.or(snapshot.observed.ring()),
        volume_size: snapshot.volume_size.as_ref(),
        fixed_size_class: snapshot.stable.fixed_size_class.as_deref(),
        volumes_in_use: &snapshot.volumes_in_use,
        // Volumes that an earlier cluster with the same name left behind.
        left_volumes: &snapshot.leftover.names,
        is_rotating_ca: snapshot.is_rotating_ca,
        // When the default user's Secret was recreated with a new password, if ever.
        password_since: snapshot.stable.password_since(),
        now: Timestamp::now(),
    });
    let new_status = jobs.merged_into(new_status);
    // A conflict between tenants causes an alert and a warning, but does not degrade the cluster.
    let conflict = tenants::problem(&recorded).filter(TenantProblem::is_conflict);
    let conflict = conflict.map(|problem| Reason::TenantRefused { why: problem.to_string() });
    let reasons: Vec<Reason> = plan.waiting.iter().cloned().chain(conflict).collect();
    operator.metrics.record_status(&labels(cluster), &new_status, &reasons);
    for event in new_warnings(cluster, &reasons, spec_error, apply_error) {
        operator.publish_event(&operator.recorder, cluster, &event).await;
    }
    let reported = cluster.status.as_ref().map(|status| &status.sick_nodes[..]).unwrap_or_default();
    for event in events::for_sick_nodes(reported, &new_status.sick_nodes) {
        operator.publish_separate_event(cluster, &event).await;
    }
    if cluster.status.as_ref() == Some(&new_status) {
        return Ok(());
    }
    apply_status(&operator.client, cluster, &new_status).await.map(drop).map_err(ReconcileError::Status)
}

/// Returns the cluster with the next `status.storage`, `status.redirectedNames` and `status.tenants`. The rest of the status is computed
/// from that cluster.
fn with_next_records(operator: &Operator, cluster: &KeyValueCluster, snapshot: &Snapshot) -> KeyValueCluster {
    let users = operator.with_cache(cluster, |cache| cache.published_users.clone());
    let mut next = cluster.clone();
    let status = next.status.get_or_insert_default();
    status.storage = Some(snapshot.storage.clone());
    status.redirected_names.clone_from(&snapshot.stable.redirected_names);
    status.tenants = handover::next_record(cluster, &snapshot.observed, users.as_ref());
    next
}

/// Returns warnings for problems that need manual action, unless the previous status already reports them.
fn new_warnings(
    cluster: &KeyValueCluster,
    reasons: &[Reason],
    spec_error: Option<&SpecError>,
    apply_error: Option<&ApplyError>,
) -> Vec<Event> {
    let previous = cluster.status.clone().unwrap_or_default();
    let spec_warning = spec_error.map(|error| ("SpecRefused", error.to_string()));
    // A *foreign* object or PVC has a name that this cluster needs, but belongs to something else.
    let needs_manual_action = |error: &&ApplyError| match error {
        ApplyError::ForeignObject(foreign) => !foreign.is_being_deleted,
        ApplyError::ForeignClaims(_) | ApplyError::Credentials { .. } => true,
        _ => false,
    };
    let apply_error = apply_error.filter(needs_manual_action);
    let apply_warning = apply_error.map(|error| (error.code(), error.to_string()));
    let is_reported = |note: &str| previous.conditions.iter().any(|condition| condition.message == note);
    let errors = spec_warning.into_iter().chain(apply_warning).filter(|(_, note)| !is_reported(note));
    // `reasons` lists why the operator cannot proceed, and `needs_help` selects those that need manual action. A failed
    // restore is skipped, because it has its own Event.
    let needs_warning = |reason: &&Reason| reason.needs_help() && !matches!(reason, Reason::RestoreFailed { .. });
    let blocked = reasons.iter().filter(needs_warning);
    let blocked = blocked.map(|reason| (reason.code(), reason.to_string()));
    let blocked = blocked.filter(|(_, note)| !previous.waiting.contains(note) && !is_reported(note));
    errors.chain(blocked).map(|(code, note)| events::warning(code, note)).collect()
}
