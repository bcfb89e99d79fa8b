//! A rolling update proceeds only if all nodes report that they can reach each other.

use super::cluster::{Cluster, wait_until};
use annulus_node::config::Limits;
use annulus_planner::{Action, Desired, Plan, Process, Processes, plan};
use annulus_proto::v1::StatusRequest;
use dynamo::token::HashKey;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// `NODES`, in the type that the planner uses.
const PODS: u32 = 3;
const PARTITIONS: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(15);

/// Requests the status of each node, and returns what the *planner*, the operator's decision logic, would do if all pods had an
/// outdated template. There are no real pods: `Process` and `Processes` present each node to the planner as a pod.
async fn plan_rollout(cluster: &Cluster) -> Plan {
    let ring = cluster.view.ring();
    let copy_rate = ring.copy_bytes_per_second;
    let partitions = cluster.view.count();
    let desired = Desired::for_processes(ring.cluster, "node", PODS, partitions, ring.quorums, copy_rate);
    let mut nodes = Vec::new();
    for (ordinal, member) in (0..).zip(&ring.members) {
        let status =
            cluster.control(usize::from(member.index.0)).await.status(StatusRequest::default()).await.unwrap();
        nodes.push(Process {
            ordinal,
            peer_address: member.peer_address.clone(),
            client_address: member.client_address.clone(),
            status: Some(status.into_inner()),
        });
    }
    let processes = Processes { count: PODS, ring: Some(Box::new(ring.clone())), ..Processes::default() };
    let ordinals_with_volumes = 0..PODS;
    let mut observed = processes.observed(&desired, nodes, ordinals_with_volumes);
    // Give the StatefulSet a revision that no pod has.
    observed.workload.as_mut().unwrap().revision = "new".to_owned();
    // The planner needs a hash key only to create a new ring.
    plan(&desired, &observed, HashKey([0; 16]))
}

fn restarts_a_pod(plan: &Plan) -> bool {
    matches!(plan.action, Some(Action::RestartPods(_)))
}

/// A status request must make a node probe its peers. Otherwise idle nodes, which exchange few messages, would not notice a network
/// partition for seconds, and the operator could restart a pod in the meantime.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pod_is_restarted_while_two_idle_nodes_cannot_reach_each_other() {
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    wait_until("a pod may be restarted", TIMEOUT, async || restarts_a_pod(&plan_rollout(&cluster).await)).await;
    // Wait until the last heartbeats and clock readings are too old to count as recent.
    let (mut bytes, mut last_traffic) = (0, Instant::now());
    wait_until("the nodes are idle", TIMEOUT, async || {
        let current = cluster.wire_bytes.load(Relaxed);
        if current != bytes {
            (bytes, last_traffic) = (current, Instant::now());
        }
        last_traffic.elapsed() > Duration::from_secs(1)
    })
    .await;
    *cluster.partitioned_pair.lock().unwrap() = Some([0, 1]);
    let blocked = plan_rollout(&cluster).await;
    assert!(!restarts_a_pod(&blocked), "{blocked:?}");
    let reasons: Vec<String> = blocked.waiting.iter().map(ToString::to_string).collect();
    assert!(reasons.iter().any(|reason| reason.contains("cannot reach 1 members")), "{reasons:?}");
    *cluster.partitioned_pair.lock().unwrap() = None;
    wait_until("the nodes have reconnected", TIMEOUT, async || restarts_a_pod(&plan_rollout(&cluster).await))
        .await;
    cluster.stop().await;
}
