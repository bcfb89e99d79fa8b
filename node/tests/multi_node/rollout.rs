//! A rolling update proceeds only if all nodes report that they can reach each other.

use super::cluster::{Cluster, wait_until};
use annulus_node::config::Limits;
use annulus_planner::{Action, Desired, Plan, Process, Processes, plan};
use annulus_proto::v1::StatusRequest;
use dynamo::token::HashKey;
use std::time::Duration;

const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the planner's decision when all pods have an outdated template.
async fn plan_rollout(cluster: &Cluster) -> Plan {
    let ring = cluster.view.ring();
    let copy_rate = ring.copy_bytes_per_second;
    let desired = Desired::for_processes(ring.cluster, "node", 3, cluster.view.count(), ring.quorums, copy_rate);
    let mut nodes = Vec::new();
    for (ordinal, member) in (0..).zip(&ring.members) {
        let status = cluster.control(usize::from(member.index.0)).await.status(StatusRequest {}).await.unwrap();
        nodes.push(Process {
            ordinal,
            peer_address: member.peer_address.clone(),
            client_address: member.client_address.clone(),
            status: Some(status.into_inner()),
        });
    }
    let processes = Processes { count: 3, ring: Some(Box::new(ring.clone())), ..Processes::default() };
    let mut observed = processes.observed(&desired, nodes, 0..3);
    observed.workload.as_mut().unwrap().revision = "new".to_owned();
    plan(&desired, &observed, HashKey([0; 16]))
}

fn restarts_a_pod(plan: &Plan) -> bool {
    matches!(plan.action, Some(Action::RestartPod { .. }))
}

/// Idle nodes exchange few messages. Unless the status request made them probe, they would not notice a network partition for
/// seconds, during which another pod could be restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pod_is_restarted_while_two_idle_nodes_cannot_reach_each_other() {
    let mut cluster = Cluster::new(NODES, 16);
    for node in 0..NODES {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    wait_until("a pod may be restarted", TIMEOUT, async || restarts_a_pod(&plan_rollout(&cluster).await)).await;
    // Send no requests for a while, so that the last heartbeats are too old to count as recent.
    tokio::time::sleep(Duration::from_secs(2)).await;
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
