//! Converts Kubernetes objects to the input types of the *planner*, which decides the operator's next action. The planner calls a
//! `StatefulSet` a *workload*. A *node* is an Annulus process, and a Kubernetes Node is called a *host*.

use crate::build::{
    CLUSTER_UID_LABEL, PEER_PORT, PROVEN_ANNOTATION, REPLICAS_ANNOTATION, RESP_PORT, RETRIED_ANNOTATION,
    node_address,
};
use crate::quantity;
use crate::validate::NODE_CONTAINER;
use annulus_planner::{Observation, Observed, OrphanedWorkload, Pod, Reason, Volume, Workload};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{self, ContainerStatus, PersistentVolumeClaim, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use uuid::Uuid;

/// Maximum length of the excerpt from a container's termination message, in bytes.
const EXIT_MESSAGE_BYTES_MAX: usize = 300;
/// If a pod still exists this long after its deletion deadline, its host is considered down.
const OVERDUE_SECONDS: u64 = 30;
/// Time within which a cleanly stopped node is expected to be up again, including an image pull.
const STARTING_SECONDS_MAX: u64 = 120;
/// For how long after an OOM kill of a node the operator reports it.
const OOM_KILL_REPORT_SECONDS: i64 = 600;

/// Converts a `StatefulSet`. The caller fills in `refused`: the reason why Kubernetes does not create more pods.
pub(super) fn workload(stateful_set: &StatefulSet, now: Timestamp) -> Workload {
    let annotations = stateful_set.annotations();
    let replicas = stateful_set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    let status = stateful_set.status.as_ref();
    // Until the StatefulSet controller has observed this generation, its reported revision may be that of an older template.
    let is_observed = status.and_then(|status| status.observed_generation) == stateful_set.metadata.generation;
    let revision = status.and_then(|status| status.update_revision.clone()).filter(|_| is_observed);
    // The annotation lists the data directory IDs of the nodes whose pods were removed after handing off their data.
    let decommissioned = annotations.get(PROVEN_ANNOTATION).map(String::as_str).unwrap_or_default();
    Workload {
        uid: stateful_set.uid().unwrap_or_default(),
        replicas: u32::try_from(replicas).unwrap_or(0),
        // The count that the operator last wrote. It differs from `replicas` if someone else has scaled the `StatefulSet`.
        replicas_written: annotations.get(REPLICAS_ANNOTATION).and_then(|text| text.parse().ok()),
        revision: revision.unwrap_or_default(),
        decommissioned: decommissioned.split(',').filter_map(|text| Uuid::parse_str(text).ok()).collect(),
        resource_version: stateful_set.resource_version().unwrap_or_default(),
        deletes_claims: deletes_claims(stateful_set),
        refused: None,
        // Time since the operator last made Kubernetes retry the creation of pods.
        retried_seconds: annotations
            .get(RETRIED_ANNOTATION)
            .and_then(|at| at.parse().ok())
            .map(|at: Timestamp| u64::try_from(now.as_second() - at.as_second()).unwrap_or(0)),
    }
}

fn deletes_claims(stateful_set: &StatefulSet) -> bool {
    let policy =
        stateful_set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete"))
}

/// Describes a `StatefulSet` that a deleted cluster left behind, and the PVCs that would be deleted with the `StatefulSet`.
pub(super) fn orphaned_workload(stateful_set: &StatefulSet, claims: &[PersistentVolumeClaim]) -> OrphanedWorkload {
    let uid = stateful_set.uid().unwrap_or_default();
    let is_owned = |claim: &PersistentVolumeClaim| claim.owner_references().iter().any(|owner| owner.uid == uid);
    // Terminating PVCs count too, because only the `StatefulSet`'s pods keep them from disappearing.
    let owned = claims.iter().filter(|claim| is_owned(claim) || claim.metadata.deletion_timestamp.is_some());
    OrphanedWorkload {
        deletes_claims: deletes_claims(stateful_set),
        owned_claims: owned.map(ResourceExt::name_any).collect(),
        uid,
    }
}

/// Converts a pod, or returns `None` if its name is not `CLUSTER-ORDINAL`. `zone` is the zone of its host. The pod's node is
/// marked as unreachable, until the caller queries it.
pub(super) fn pod(cluster: &str, pod: &v1::Pod, zone: Option<String>, now: Timestamp) -> Option<Pod> {
    let name = pod.name_any();
    let ordinal = name.strip_prefix(cluster)?.strip_prefix('-')?.parse().ok()?;
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let is_true = |kind| conditions.iter().any(|condition| condition.type_ == kind && condition.status == "True");
    let ready = is_true("Ready");
    // When a host stops reporting, Kubernetes clears `Ready` on its pods, but `ContainersReady` keeps its last value.
    let is_host_unreachable = !ready && is_true("ContainersReady");
    let unscheduled = conditions.iter().find(|c| c.type_ == "PodScheduled" && c.status == "False");
    let unscheduled_since = unscheduled.and_then(|condition| condition.last_transition_time.as_ref());
    let seconds_since = |since: &Time| u64::try_from(now.as_second() - since.0.as_second()).unwrap_or(0);
    let node = node_container(&status);
    let running = node.and_then(|node| node.state.as_ref()).is_some_and(|state| state.running.is_some());
    let namespace = pod.namespace().unwrap_or_default();
    let address = |port| node_address(cluster, &namespace, &name, port);
    let host = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
    // The deadline by which the pod should have terminated.
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    let is_overdue = deadline.is_some_and(|deadline| seconds_since(deadline) > OVERDUE_SECONDS);
    Some(Pod {
        ordinal,
        uid: pod.uid().unwrap_or_default(),
        ip: status.pod_ip.as_ref().and_then(|ip| ip.parse().ok()),
        peer_address: address(PEER_PORT),
        client_address: address(RESP_PORT),
        ready,
        running,
        terminating: pod.metadata.deletion_timestamp.is_some(),
        starting: node.is_none_or(|node| node.restart_count == 0)
            && pod
                .metadata
                .creation_timestamp
                .as_ref()
                .is_some_and(|created| seconds_since(created) < STARTING_SECONDS_MAX),
        unreachable_host: host.filter(|_| is_overdue || is_host_unreachable).cloned(),
        unscheduled_seconds: unscheduled_since.map(seconds_since),
        silent_seconds: 0,
        revision: pod.labels().get("controller-revision-hash").cloned().unwrap_or_default(),
        zone,
        node: Observation::Unreachable(unresponsive_message(&status)),
        name,
    })
}

fn node_container(status: &PodStatus) -> Option<&ContainerStatus> {
    status.container_statuses.iter().flatten().find(|container| container.name == NODE_CONTAINER)
}

/// Explains from the pod's status why its node does not respond. If a container is waiting to start, the message has the kubelet's
/// reason and the last termination message, if any.
fn unresponsive_message(status: &PodStatus) -> String {
    let containers = status.init_container_statuses.iter().flatten().chain(node_container(status));
    let waiting = |container: &ContainerStatus| container.state.as_ref()?.waiting.clone();
    // Report only the first waiting container, because the later ones are merely waiting for it.
    if let Some(waiting) = containers.clone().find_map(waiting) {
        let reason = waiting.reason.as_deref().unwrap_or("waiting");
        let message = waiting.message.as_deref().unwrap_or_default();
        let summary = format!("{reason} {message}").trim().to_owned();
        let exit_message =
            containers.filter_map(|container| container.last_state.as_ref()?.terminated.as_ref()).next_back();
        let exit_message = exit_message.and_then(|ended| ended.message.as_deref()).map(message_tail);
        return exit_message.map_or(summary.clone(), |tail| format!("{summary}; it exited with: {tail}"));
    }
    let unmet = status.conditions.iter().flatten().find(|condition| condition.status == "False");
    match unmet.and_then(|condition| condition.message.as_ref()) {
        Some(message) => message.clone(),
        None => format!("it has no address yet ({})", status.phase.as_deref().unwrap_or("Pending")),
    }
}

/// Returns the end of a termination message, on one line.
pub(super) fn message_tail(message: &str) -> String {
    let words: Vec<&str> = message.split_whitespace().collect();
    let mut bytes = 0;
    let kept = words.iter().rev().take_while(|word| {
        bytes += word.len() + 1;
        bytes <= EXIT_MESSAGE_BYTES_MAX
    });
    words[words.len() - kept.count()..].join(" ")
}

/// Returns the problems of pods that may still be responding: a recent OOM kill, or a full disk.
pub(super) fn pod_problems(pods: &[v1::Pod], observed: &Observed, now: Timestamp) -> Vec<Reason> {
    let killed = pods.iter().filter(|pod| was_oom_killed(pod, now)).map(|pod| {
        let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let node = containers.find(|container| container.name == NODE_CONTAINER);
        let limits = node.and_then(|node| node.resources.as_ref()?.limits.as_ref());
        let limit = limits.and_then(|limits| limits.get("memory")).map(|limit| limit.0.clone());
        Reason::OutOfMemory { pod: pod.name_any(), limit }
    });
    let full = observed.pods.iter().filter(|pod| pod.serving().is_some_and(|answer| answer.status.disk_full));
    let is_shared = |pod| observed.disk_use(pod).is_some_and(|disk| disk.shared_bytes.is_some());
    killed.chain(full.map(|pod| Reason::DiskFull { pod: pod.name.clone(), is_shared: is_shared(pod) })).collect()
}

fn was_oom_killed(pod: &v1::Pod, now: Timestamp) -> bool {
    let node = pod.status.as_ref().and_then(node_container);
    let states = node.into_iter().flat_map(|node| [&node.state, &node.last_state]).flatten();
    states.filter_map(|state| state.terminated.as_ref()).any(|ended| {
        let seconds = ended.finished_at.as_ref().map_or(0, |at| now.as_second() - at.0.as_second());
        ended.reason.as_deref() == Some("OOMKilled") && seconds < OOM_KILL_REPORT_SECONDS
    })
}

/// Returns the size of the largest volume that is bound to one of these PVCs.
pub(super) fn volume_size(claims: &[PersistentVolumeClaim]) -> Option<Quantity> {
    let sizes = claims.iter().filter_map(|claim| capacity(claim).cloned());
    sizes.max_by_key(|size| quantity::bytes(&size.0).unwrap_or(0))
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get("storage")
}

/// Returns a reason to wait if a volume is still smaller than its PVC requests. A request above `size_max`, the largest size that
/// the cluster's spec allows, counts as `size_max`. Such a request can be left over from an earlier, larger size in the spec, because
/// Kubernetes does not allow lowering a request back to the volume's capacity.
pub(super) fn expansion_reason(claim: &PersistentVolumeClaim, size_max: &str) -> Option<Reason> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    let actual = capacity(claim)?;
    let requested = requests.get("storage")?;
    let target_bytes = quantity::bytes(&requested.0)?.min(quantity::bytes(size_max).unwrap_or(u128::MAX));
    if quantity::bytes(&actual.0)? >= target_bytes {
        return None;
    }
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let messages: Vec<_> = conditions.filter_map(|condition| condition.message.clone()).collect();
    let why = if messages.is_empty() {
        "its storage class has not expanded it yet".to_owned()
    } else {
        messages.join("; ")
    };
    Some(Reason::VolumeGrowing {
        volume: claim.name_any(),
        size: actual.0.clone(),
        desired_size: requested.0.clone(),
        why,
    })
}

/// Converts a PVC, or returns `None` if its name is not `data-CLUSTER-ORDINAL`. The caller fills in `stranded`: the reason why no
/// host can reach the volume.
pub(super) fn volume(cluster: &str, claim: &PersistentVolumeClaim) -> Option<Volume> {
    let name = claim.name_any();
    let ordinal = name.strip_prefix("data-")?.strip_prefix(cluster)?.strip_prefix('-')?.parse().ok()?;
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let size = requests.and_then(|requests| requests.get("storage"));
    Some(Volume {
        ordinal,
        uid: claim.uid().unwrap_or_default(),
        // A PVC in phase `Lost` also counts, because it was bound before.
        bound: phase != Some("Pending"),
        terminating: claim.metadata.deletion_timestamp.is_some(),
        cluster: claim.labels().get(CLUSTER_UID_LABEL).and_then(|uid| Uuid::parse_str(uid).ok()),
        stranded: None,
        bytes: size.and_then(|size| quantity::bytes(&size.0)).unwrap_or(0),
        actual_bytes: capacity(claim).and_then(|size| quantity::bytes(&size.0)).unwrap_or(0),
        name,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn host_is_unreachable_if_pod_is_unready_but_its_containers_are_ready() {
        let unreachable_host = |ready: &str, containers: &str| {
            let conditions =
                json!([{"type": "Ready", "status": ready}, {"type": "ContainersReady", "status": containers}]);
            let found = json!({
                "metadata": {"name": "demo-0"}, "spec": {"containers": [], "nodeName": "host"},
                "status": {"conditions": conditions},
            });
            let found = from_value(found).unwrap();
            pod("demo", &found, None, Timestamp::UNIX_EPOCH).unwrap().unreachable_host
        };
        assert_eq!(unreachable_host("False", "True").as_deref(), Some("host"));
        assert_eq!(unreachable_host("False", "False"), None, "the host is reporting, so it is up");
        assert_eq!(unreachable_host("True", "True"), None);
    }
}
