//! Tracks which desired objects (the `StatefulSet`, Services and so on that the operator builds) the API server has rejected. Maps
//! the errors back to fields of the `KeyValueCluster`'s spec.
//!
//! The operator cannot duplicate all the validation rules of Kubernetes and of admission policies, so it relies on the API
//! server's response. A rejected object stays unchanged, the rest of the cluster is still reconciled, and the `Valid` condition
//! names the field.

use crate::api_server::describe_error;
use crate::build::DesiredObjects;
use crate::crd::KeyValueCluster;
use crate::validate::NODE_CONTAINER;
use kube::core::Status;
use std::time::{Duration, Instant};

/// Interval after which a rejected object is retried, in case a policy has changed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

const PVC_KIND: &str = "PersistentVolumeClaim";

/// The rejection of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Kind of the object.
    pub kind: String,
    /// Name of the object.
    pub name: String,
    /// The error, in terms of the spec's field names.
    pub message: String,
}

/// The current rejections, each with the `desired_fingerprint` of the rejected object and the time of the rejection.
#[derive(Clone, Debug, Default)]
pub struct Rejections(Vec<(Rejection, Option<String>, Instant)>);

impl Rejections {
    /// Records new rejections.
    pub fn record(
        &mut self,
        cluster: &KeyValueCluster,
        desired_objects: &DesiredObjects,
        rejections: Vec<Rejection>,
        now: Instant,
    ) {
        for rejection in rejections {
            self.0.retain(|(known, ..)| (&known.kind, &known.name) != (&rejection.kind, &rejection.name));
            let desired_fingerprint = desired_fingerprint(cluster, desired_objects, &rejection);
            self.0.push((rejection, desired_fingerprint, now));
        }
    }

    /// Drops a rejection if the desired state of its object has changed, or if `RETRY_INTERVAL` has passed.
    pub fn retain(&mut self, cluster: &KeyValueCluster, desired_objects: &DesiredObjects, now: Instant) {
        self.0.retain(|(rejection, fingerprint, since)| {
            desired_fingerprint(cluster, desired_objects, rejection) == *fingerprint
                && now.duration_since(*since) < RETRY_INTERVAL
        });
    }

    /// Returns whether the API server has rejected the current version of an object.
    #[must_use]
    pub fn contains(&self, kind: &str, name: &str) -> bool {
        self.0.iter().any(|(rejection, ..)| rejection.kind == kind && rejection.name == name)
    }

    /// Returns whether the API server has rejected resizing a PVC to the desired size.
    #[must_use]
    pub fn has_rejected_resize(&self) -> bool {
        self.0.iter().any(|(rejection, ..)| rejection.kind == PVC_KIND)
    }

    /// Returns all errors as one message, or `None` if nothing was rejected.
    #[must_use]
    pub fn message(&self) -> Option<String> {
        let mut reasons: Vec<&str> = self.0.iter().map(|(rejection, ..)| rejection.message.as_str()).collect();
        reasons.dedup();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }
}

/// Returns a string that changes whenever the desired state of the rejected object changes.
fn desired_fingerprint(
    cluster: &KeyValueCluster,
    desired_objects: &DesiredObjects,
    rejection: &Rejection,
) -> Option<String> {
    if rejection.kind == PVC_KIND {
        return Some(format!("{} {:?}", cluster.spec.storage.size, cluster.spec.storage.max_size));
    }
    if rejection.kind == "Secret" {
        return serde_json::to_string(&cluster.spec.auth).ok();
    }
    if rejection.kind == "Certificate" {
        return serde_json::to_string(&cluster.spec.tls).ok();
    }
    let is_rejected_object = |(kind, name): &(&str, String)| *kind == rejection.kind && *name == rejection.name;
    desired_objects
        .fingerprints()
        .into_iter()
        .find(|(key, _)| is_rejected_object(key))
        .and_then(|(_, fingerprint)| fingerprint)
}

/// Returns the error message if the API server rejected an object through validation or an admission policy. An immediate retry
/// would fail in the same way. `target` is the object's kind and name.
#[must_use]
pub fn rejection_message(target: &str, error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else { return None };
    // Server-side apply reports an object that violates its schema as an internal error, and a webhook may choose any code.
    if status.message.contains("failed to create typed patch object") {
        return Some(format_schema_errors(target, &status.message));
    }
    let is_rejected =
        matches!(status.code, 400 | 403 | 413 | 422) || status.message.contains("denied the request");
    is_rejected.then(|| format_causes(target, status))
}

/// Formats the errors of server-side apply, which have the form ` .PATH: ERROR`, with paths in the spec.
fn format_schema_errors(target: &str, message: &str) -> String {
    let kind = target.split(' ').next().unwrap_or_default();
    let errors =
        message.lines().filter_map(|line| line.split_once(" .")?.1.split_once(": ")).map(|(field, error)| {
            let field = field.replace(&format!(".containers[name=\"{NODE_CONTAINER}\"]"), ".containers[0]");
            format!("{}: {error}", spec_path(kind, &field))
        });
    errors.reduce(|all, error| format!("{all}; {error}")).unwrap_or_else(|| format!("{target}: {message}"))
}

/// Formats each invalid field as its path in the spec, followed by its error. If no field is named, returns the API server's whole
/// message.
fn format_causes(target: &str, status: &Status) -> String {
    let details = status.details.iter();
    let kind = details.clone().map(|details| details.kind.as_str()).next().unwrap_or_default();
    let causes = details.flat_map(|details| &details.causes).filter(|cause| !cause.field.is_empty());
    let causes = causes.map(|cause| format!("{}: {}", spec_path(kind, &cause.field), cause.message));
    let causes: Vec<String> = causes.collect();
    match causes.is_empty() {
        // A PVC was rejected as a whole, for example by an admission policy or because its storage class does not support expansion.
        true if target.ends_with("(size)") => format!("spec.storage.size: {}", status.message),
        true => format!("{target}: {}", describe_error(&kube::Error::Api(status.clone().boxed()))),
        false => causes.join("; "),
    }
}

// Each `…_PATHS` table pairs a path prefix in one kind of object with the corresponding prefix in the spec. The first match applies.
const STATEFUL_SET_PATHS: [(&str, &str); 12] = [
    ("spec.template.spec.containers[0].resources", "spec.resources"),
    ("spec.template.spec.containers[0].imagePullPolicy", "spec.imagePullPolicy"),
    ("spec.template.spec.containers[0].image", "spec.image"),
    ("spec.template.spec.containers[0].securityContext", "spec.podTemplate.containerSecurityContext"),
    ("spec.template.spec.containers[0].volumeMounts", "spec.podTemplate.volumeMounts"),
    ("spec.template.spec.containers[0].env", "spec.podTemplate.env"),
    ("spec.template.spec.containers[name=", "spec.podTemplate.sidecars[name="),
    ("spec.template.spec.", "spec.podTemplate."),
    ("spec.template.metadata.", "spec.podTemplate."),
    ("spec.template.", "spec.podTemplate."),
    ("spec.volumeClaimTemplates[0].spec.resources", "spec.storage.size"),
    ("spec.volumeClaimTemplates[0].spec.", "spec.storage."),
];
const SERVICE_PATHS: [(&str, &str); 2] = [("metadata.", "spec.service."), ("spec.", "spec.service.")];
const CRON_JOB_PATHS: [(&str, &str); 3] = [
    ("spec.schedule", "spec.backup.schedule"),
    ("spec.jobTemplate.spec.template.spec.containers[0].resources", "spec.jobResources"),
    ("spec.jobTemplate.spec.template.spec.", "spec.podTemplate."),
];
const SECRET_PATHS: [(&str, &str); 2] =
    [("metadata.", "spec.auth.secretTemplate."), ("data", "spec.auth.secretTemplate.data")];
const JOB_PATHS: [(&str, &str); 2] = [
    ("spec.template.spec.containers[0].resources", "spec.jobResources"),
    ("spec.template.spec.", "spec.podTemplate."),
];
const NETWORK_POLICY_PATHS: [(&str, &str); 1] = [("spec.ingress[0].from", "spec.networkPolicyPeers")];
const VOLUME_CLAIM_PATHS: [(&str, &str); 1] = [("spec", "spec.storage.size")];

/// Lists in the `StatefulSet` that start with one item of the operator's own: an environment variable, or the node's container. Index
/// `i` in the `StatefulSet` is therefore index `i - 1` in the cluster's spec.
const SHIFTED_LISTS: [(&str, &str); 2] = [
    ("spec.template.spec.containers[0].env[", "spec.podTemplate.env["),
    ("spec.template.spec.containers[", "spec.podTemplate.sidecars["),
];

/// Translates a field path of a desired object to the corresponding path in the spec.
fn spec_path(kind: &str, field: &str) -> String {
    let prefixes: &[(&str, &str)] = match kind {
        "StatefulSet" | "statefulsets" => &STATEFUL_SET_PATHS,
        "Service" | "services" => &SERVICE_PATHS,
        "NetworkPolicy" | "networkpolicies" => &NETWORK_POLICY_PATHS,
        "CronJob" | "cronjobs" => &CRON_JOB_PATHS,
        "Job" | "jobs" => &JOB_PATHS,
        "Secret" | "secrets" => &SECRET_PATHS,
        PVC_KIND | "persistentvolumeclaims" => &VOLUME_CLAIM_PATHS,
        _ => &[],
    };
    let shifted = SHIFTED_LISTS.iter().filter(|_| prefixes == STATEFUL_SET_PATHS).find_map(
        |(object_prefix, spec_prefix)| {
            let (index, rest) = field.strip_prefix(object_prefix)?.split_once(']')?;
            let index = index.parse::<usize>().ok()?.checked_sub(1)?;
            Some(format!("{spec_prefix}{index}]{rest}"))
        },
    );
    let renamed = || {
        let found = prefixes
            .iter()
            .find_map(|(object_prefix, spec_prefix)| Some((spec_prefix, field.strip_prefix(object_prefix)?)));
        found.map(|(spec_prefix, rest)| format!("{spec_prefix}{rest}"))
    };
    shifted.or_else(renamed).unwrap_or_else(|| format!("{field} of the {kind}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    fn rejection_message(error: &kube::Error) -> Option<String> {
        super::rejection_message("StatefulSet demo", error)
    }

    fn api_error(code: u16, kind: &str, causes: &[(&str, &str)]) -> kube::Error {
        let causes: Vec<_> =
            causes.iter().map(|(field, message)| json!({"field": field, "message": message})).collect();
        let status = json!({
            "status": "Failure", "code": code, "reason": "Invalid", "message": "the full message",
            "details": {"kind": kind, "causes": causes},
        });
        kube::Error::Api(serde_json::from_value(status).unwrap())
    }

    #[test]
    fn rejected_fields_are_mapped_to_spec_paths() {
        let template = "spec.template.spec.";
        let cases = [
            ("containers[0].resources.requests", "spec.resources.requests"),
            ("containers[0].image", "spec.image"),
            ("containers[0].env[3].name", "spec.podTemplate.env[2].name"),
            ("containers[2].image", "spec.podTemplate.sidecars[1].image"),
            ("tolerations[0].effect", "spec.podTemplate.tolerations[0].effect"),
        ];
        for (field, expected) in cases {
            let error = api_error(422, "StatefulSet", &[(&format!("{template}{field}"), "invalid value")]);
            assert_eq!(rejection_message(&error).unwrap(), format!("{expected}: invalid value"));
        }
        let labels = api_error(422, "StatefulSet", &[("spec.template.labels", "no")]);
        assert_eq!(rejection_message(&labels).unwrap(), "spec.podTemplate.labels: no");
        let policy = api_error(422, "NetworkPolicy", &[("spec.ingress[0].from[1].ipBlock.cidr", "no")]);
        assert_eq!(rejection_message(&policy).unwrap(), "spec.networkPolicyPeers[1].ipBlock.cidr: no");
        let schedule = api_error(422, "CronJob", &[("spec.schedule", "no")]);
        assert_eq!(rejection_message(&schedule).unwrap(), "spec.backup.schedule: no");
        let unknown = api_error(422, "PodDisruptionBudget", &[("spec.selector", "no")]);
        assert_eq!(rejection_message(&unknown).unwrap(), "spec.selector of the PodDisruptionBudget: no");
    }

    #[test]
    fn schema_errors_and_webhook_denials_are_rejections_with_any_code() {
        let internal_error = |message: String| {
            rejection_message(&kube::Error::Api(
                serde_json::from_value(json!({"code": 500, "message": message})).unwrap(),
            ))
        };
        let prefix = "failed to create typed patch object (shop/demo; apps/v1, Kind=StatefulSet):";
        let (pod, duplicate) = (".spec.template.spec", r#"duplicate entries for key [name="A"]"#);
        assert_eq!(
            internal_error(format!(
                "{prefix} errors:\n  {pod}.containers[name=\"node\"].env: {duplicate}\n  {pod}.volumes: {duplicate}"
            )),
            Some(format!("spec.podTemplate.env: {duplicate}; spec.podTemplate.volumes: {duplicate}"))
        );
        let denial = r#"admission webhook "policy" denied the request: no"#;
        assert_eq!(internal_error(denial.to_owned()), Some(format!("StatefulSet demo: {denial}")));
    }

    #[test]
    fn only_permanent_errors_count_as_rejections() {
        assert_eq!(rejection_message(&api_error(403, "", &[])).unwrap(), "StatefulSet demo: the full message");
        assert_eq!(rejection_message(&api_error(409, "StatefulSet", &[("x", "y")])), None);
        assert_eq!(rejection_message(&api_error(500, "", &[])), None);
    }
}
