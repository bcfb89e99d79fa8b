//! Reads Kubernetes Events to explain why a pod does not start, such as a missing Secret, a failed mount or an unknown storage
//! class.

use super::{ObserveError, read_error};
use annulus_planner::{Observation, Pod};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

/// Maximum number of pods that are examined per reconciliation. Usually all pods fail for the same reason.
const PODS_MAX: usize = 3;
/// Maximum number of Events that are fetched for one object.
const EVENTS_MAX: u32 = 20;

/// Explains why pods are not running. For such a pod, `pod.node` has the reason why its Annulus node is unreachable. This function
/// appends the latest warning Event to that reason. It uses the PVC's Events if the pod's PVC is pending, and the pod's otherwise.
pub(super) async fn append_warnings(
    client: &Client,
    namespace: &str,
    pods: &mut [Pod],
    claims: &[PersistentVolumeClaim],
) -> Result<(), ObserveError> {
    let events: Api<Event> = Api::namespaced(client.clone(), namespace);
    let failing_pods =
        pods.iter_mut().filter_map(|pod| Some((event_subject_uid(pod, claims)?, pod))).take(PODS_MAX);
    let events = &events;
    let lookups = failing_pods.map(|(uid, pod)| async move {
        let fields = format!("type=Warning,regarding.uid={uid}");
        let list = events.list(&ListParams::default().fields(&fields).limit(EVENTS_MAX)).await;
        let list = list.map_err(read_error("Events"))?;
        if let (Some(warning), Observation::Unreachable(why)) = (latest_message(&list.items), &mut pod.node)
            && !why.contains(&warning)
        {
            *why = format!("{why}: {warning}");
        }
        Ok::<_, ObserveError>(())
    });
    try_join_all(lookups).await.map(drop)
}

/// Explains why a pod with an ephemeral volume does not start. A provisioner that does not respond causes no warning, so the PVC's
/// Event that names the provisioner is the last resort.
pub(super) async fn ephemeral_volume_error(
    client: &Client,
    namespace: &str,
    pod: &str,
) -> Result<Option<String>, ObserveError> {
    let events: Api<Event> = Api::namespaced(client.clone(), namespace);
    for fields in [
        format!("type=Warning,regarding.name={pod}-data"),
        format!("type=Warning,regarding.name={pod}"),
        format!("reason=ExternalProvisioning,regarding.name={pod}-data"),
    ] {
        let list = events.list(&ListParams::default().fields(&fields).limit(EVENTS_MAX)).await;
        let mut list = list.map_err(read_error("Events"))?.items;
        list.retain(|event| !is_waiting_for_claim(event, pod));
        if let Some(message) = latest_message(&list) {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// Whether an Event only says that the scheduler has not seen a pod's ephemeral PVC yet. Such an Event remains after the PVC appears.
/// If the PVC cannot be created, another warning has the cause.
fn is_waiting_for_claim(event: &Event, pod: &str) -> bool {
    event.reason.as_deref() == Some("FailedScheduling")
        && event.note.as_ref().is_some_and(|note| note.contains(&format!("{pod}-data")))
}

/// Returns why Kubernetes refuses to create the pods of a `StatefulSet` or a Job, or the Jobs of a `CronJob`, if it does. Ignores
/// Events up to the time `after`.
pub(super) async fn creation_error(
    client: &Client,
    owner: &impl ResourceExt,
    after: Option<Timestamp>,
) -> Result<Option<String>, ObserveError> {
    let events: Api<Event> = Api::namespaced(client.clone(), &owner.namespace().unwrap_or_default());
    let fields = format!("type=Warning,reason=FailedCreate,regarding.uid={}", owner.uid().unwrap_or_default());
    let list = events.list(&ListParams::default().fields(&fields).limit(EVENTS_MAX)).await;
    let mut events = list.map_err(read_error("Events"))?.items;
    events.retain(|event| after.is_none() || event_time(event) > after);
    Ok(latest_message(&events).and_then(|warning| rejection_message(&warning)))
}

/// Extracts a rejection by a quota, validation or admission from a warning of a Kubernetes controller. Other failures are
/// transient, and are ignored.
fn rejection_message(warning: &str) -> Option<String> {
    const REFUSALS: [&str; 2] = [" is forbidden: ", " is invalid: "];
    let message =
        match warning.split_once("Error creating: ").or_else(|| warning.split_once("Error creating job: ")) {
            // Omit the name of the Job or its pod, which changes with each attempt.
            Some((_, message)) => {
                REFUSALS.iter().find_map(|text| message.split_once(text)).map_or(message, |(_, why)| why)
            }
            None => warning.split_once("error: ").map_or(warning, |(_, message)| message),
        };
    let mut signs = REFUSALS.iter().chain(&[" denied the request", "failed calling webhook"]);
    signs.any(|text| warning.contains(text)).then(|| message.to_owned())
}

/// Returns the UID of the object whose warnings explain why a pod is not running. Returns `None` if the pod is running or
/// terminating, or if its Annulus node is serving. Also returns `None` for an unschedulable pod without a pending PVC, because the
/// pod's status already has the reason.
fn event_subject_uid(pod: &Pod, claims: &[PersistentVolumeClaim]) -> Option<String> {
    if pod.running || pod.terminating || pod.serving().is_some() {
        return None;
    }
    let name = format!("data-{}", pod.name);
    let is_pending = |claim: &&PersistentVolumeClaim| {
        claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending")
    };
    let claim = claims.iter().filter(is_pending).find(|claim| claim.name_any() == name);
    // `unscheduled_seconds` is set only while the pod is unschedulable.
    match (claim, pod.unscheduled_seconds) {
        (Some(claim), _) => claim.uid(),
        (None, None) => Some(pod.uid.clone()),
        (None, Some(_)) => None,
    }
}

/// Returns the message of the newest Event, on one line.
fn latest_message(events: &[Event]) -> Option<String> {
    let newest = events.iter().max_by_key(|event| event_time(event))?;
    newest.note.as_ref().map(|note| note.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn event_time(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let first_seen = event.event_time.as_ref().map(|time| time.0);
    // Kubelets still write the deprecated timestamp fields.
    let deprecated = event.deprecated_last_timestamp.as_ref().map(|time| time.0);
    series.or(first_seen).or(deprecated)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::observe::objects;
    use serde_json::{Value, from_value, json};

    fn event(fields: Value) -> Event {
        let mut event = json!({"metadata": {"name": "e"}, "eventTime": null});
        event.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        from_value(event).unwrap()
    }

    #[test]
    fn newest_warning_is_chosen_across_timestamp_fields() {
        let older = event(json!({
            "note": "an old warning", "deprecatedLastTimestamp": "2026-01-01T00:00:00Z",
        }));
        let newest = event(json!({
            "note": "secret \"users\"\n not found", "deprecatedLastTimestamp": "2026-01-01T00:00:09Z",
        }));
        let between = event(json!({"note": "another", "eventTime": "2026-01-01T00:00:05.000000Z"}));
        assert_eq!(latest_message(&[older, newest, between]), Some("secret \"users\" not found".to_owned()));
        assert_eq!(latest_message(&[]), None);
    }

    #[test]
    fn only_the_schedulers_warnings_about_a_missing_claim_are_ignored() {
        for (reason, note, is_ignored) in [
            (
                "FailedScheduling",
                r#"waiting for ephemeral volume controller to create the PVC "check-data""#,
                true,
            ),
            (
                "FailedScheduling",
                r#"running PreFilter plugin "VolumeBinding": error getting PVC "a/check-data""#,
                true,
            ),
            ("FailedScheduling", "1 node(s) did not have enough free storage", false),
            ("FailedBinding", "create PVC check-data: exceeded quota", false),
        ] {
            assert_eq!(
                is_waiting_for_claim(&event(json!({"reason": reason, "note": note})), "check"),
                is_ignored,
                "{note}"
            );
        }
    }

    #[test]
    fn pod_rejections_are_reported_and_transient_errors_are_not() {
        let quota = r#"pods "demo-2" is forbidden: exceeded quota: small, requested: pods=1, used: pods=2, limited: pods=2"#;
        let warning = format!("create Pod demo-2 in StatefulSet demo failed error: {quota}");
        assert_eq!(rejection_message(&warning).as_deref(), Some(quota));
        assert_eq!(
            rejection_message("create Pod demo-2 in StatefulSet demo failed error: object is being deleted"),
            None
        );
    }

    #[test]
    fn invalid_pods_and_failing_webhooks_are_reported_for_nodes_and_jobs() {
        let invalid = r#"Pod "demo-2" is invalid: spec.containers[0].resources.requests: too large"#;
        let webhook = r#"Internal error occurred: failed calling webhook "mesh": connection refused"#;
        for (prefix, error, expected) in [
            ("create Pod demo-2 in StatefulSet demo failed error: ", invalid, invalid),
            ("create Pod demo-2 in StatefulSet demo failed error: ", webhook, webhook),
            ("Error creating: ", r#"pods "demo-backup-x7k2p" is forbidden: exceeded quota"#, "exceeded quota"),
            ("(combined from similar events): Error creating: ", webhook, webhook),
        ] {
            assert_eq!(rejection_message(&format!("{prefix}{error}")).as_deref(), Some(expected));
        }
    }

    #[test]
    fn pod_with_a_pending_pvc_is_explained_by_the_pvc() {
        let subject_uid = |pod_status: Value, claim_phase: &str| {
            let pod =
                from_value(json!({"metadata": {"name": "demo-0", "uid": "pod"}, "status": pod_status})).unwrap();
            // Convert the Kubernetes pod to the planner's `Pod`.
            let pod = objects::pod("demo", &pod, None, Timestamp::UNIX_EPOCH).unwrap();
            let claim =
                json!({"metadata": {"name": "data-demo-0", "uid": "claim"}, "status": {"phase": claim_phase}});
            event_subject_uid(&pod, &[from_value(claim).unwrap()])
        };
        let unscheduled = json!({"conditions": [{"type": "PodScheduled", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
        let running = json!({"containerStatuses": [{
            "name": "node", "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": {"running": {}},
        }]});
        assert_eq!(subject_uid(unscheduled.clone(), "Pending").as_deref(), Some("claim"));
        assert_eq!(subject_uid(unscheduled, "Bound"), None, "the pod's status already has the reason");
        assert_eq!(subject_uid(json!({}), "Bound").as_deref(), Some("pod"));
        assert_eq!(subject_uid(running, "Bound"), None);
    }
}
