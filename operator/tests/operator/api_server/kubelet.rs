//! Simulates the kubelets and the Annulus nodes: each pod gets an IP address and becomes ready, and a fake node serves there.
//!
//! A fake node stores no keys. It only tracks which *parts* of the ring it has data for; a part is 1/256 of the ring. Unsafe actions
//! of the operator are recorded as *violations*, for example deleting a volume that still has data.

use super::fixture::{NAME, NAMESPACE};
use crate::world::node::{FakeNode, has_partition};
use annulus_pki::{Bundle, Credentials, UnixTime};
use annulus_proto::v1::control_server::{Control, ControlServer};
use annulus_proto::v1::{
    GetRingRequest, GetRingResponse, InstallRingRequest, InstallRingResponse, NodeStatus, StatusRequest,
};
use dynamo::ring;
use futures::stream::{self, Stream};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status};
use uuid::Uuid;

/// All fake nodes, and the recorded violations.
#[derive(Default)]
pub struct Nodes {
    /// Running nodes, by pod ordinal.
    running: BTreeMap<u32, RunningNode>,
    /// Nodes without a pod, by the UID of their PVC.
    stopped: BTreeMap<String, FakeNode>,
    /// Set while the cluster is being deleted, when pods and volumes may be removed in any order.
    pub is_tearing_down: bool,
    /// Makes nodes copy immediately, but report only this number of partitions at a time. A rebalance then takes many epochs (versions
    /// of the ring), and every status shows progress, whatever the speed of the machine.
    pub partitions_per_epoch: Option<usize>,
    /// Violated invariants.
    pub violations: Vec<String>,
}

/// A node whose pod exists, and the task that runs its gRPC server.
struct RunningNode {
    pvc_uid: String,
    node: FakeNode,
    cluster_uid: Uuid,
    server: JoinHandle<()>,
}

type SharedNodes = Arc<Mutex<Nodes>>;

/// The gRPC service through which the operator controls the node with this pod ordinal.
struct ControlService {
    nodes: SharedNodes,
    ordinal: u32,
}

impl ControlService {
    fn with_node<T>(&self, action: impl FnOnce(&mut RunningNode) -> T) -> Result<T, Status> {
        let mut nodes = self.nodes.lock().unwrap();
        nodes.running.get_mut(&self.ordinal).map(action).ok_or_else(|| Status::unavailable("stopped"))
    }
}

#[tonic::async_trait]
impl Control for ControlService {
    async fn install_ring(
        &self,
        request: Request<InstallRingRequest>,
    ) -> Result<Response<InstallRingResponse>, Status> {
        let signed = request.into_inner().ring.unwrap();
        let ring = ring::from_json(&signed.document).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let (epoch, is_different_ring) = self.with_node(|running| {
            // All epochs of a ring have the same `hash_key`, so a different key means an unrelated ring.
            let is_different_ring =
                running.node.ring.as_ref().is_some_and(|installed| installed.hash_key != ring.hash_key);
            if ring.epoch == 1 && running.node.ring.is_none() {
                running.node.init_first_ring(&ring);
            }
            // `install` ignores a ring that is not newer than the node's, and returns the node's resulting epoch.
            let epoch = running.node.install(&ring);
            if epoch == ring.epoch {
                running.node.signed = Some(signed);
            }
            (epoch, is_different_ring)
        })?;
        if is_different_ring {
            let mut nodes = self.nodes.lock().unwrap();
            nodes.violations.push(format!("node {} is given a second ring", self.ordinal));
        }
        Ok(Response::new(InstallRingResponse { epoch }))
    }

    async fn get_ring(&self, _: Request<GetRingRequest>) -> Result<Response<GetRingResponse>, Status> {
        let signed = self.with_node(|running| running.node.signed.clone())?;
        Ok(Response::new(GetRingResponse { ring: signed }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<NodeStatus>, Status> {
        let mut status = self.with_node(|running| running.node.status(running.cluster_uid))?;
        if let Some(partitions) = self.nodes.lock().unwrap().partitions_per_epoch {
            status.synced.truncate(partitions);
            // All moves start before a rate is measured. The low rate then makes each reported partition complete a wave.
            status.synced_bytes_per_second = u64::from(!status.synced.is_empty());
        }
        Ok(Response::new(status))
    }
}

impl Nodes {
    /// Stops all nodes.
    pub fn stop(&mut self) {
        std::mem::take(&mut self.running).into_values().for_each(|running| running.server.abort());
    }

    /// Checks the node of a pod that was removed by scaling in: it must have no data and no undelivered hints.
    fn check_removed_node(&mut self, ordinal: u32, node: &FakeNode) {
        if !node.stored_parts.is_empty() || node.hints > 0 {
            let part_count = node.stored_parts.len();
            self.violations
                .push(format!("pod {ordinal} was removed while it stored {part_count} parts of the ring"));
        }
    }

    /// Checks that every member of a partition's current preference list has that partition's data.
    fn check_data(&mut self) {
        let all: BTreeMap<Uuid, &FakeNode> = (self.running.values().map(|running| &running.node))
            .chain(self.stopped.values())
            .map(|node| (node.incarnation, node))
            .collect();
        let newest = all.values().filter_map(|node| node.ring.as_ref()).max_by_key(|ring| ring.epoch);
        let Some(newest) = newest else { return };
        let mut missing = Vec::new();
        for (partition, placement) in (0..).zip(&newest.partitions) {
            for index in &placement.preference {
                let member = newest.member(*index).unwrap();
                // There is no data before the first ring, so a node that is still waiting for the first ring lacks nothing.
                let awaits_first_ring = |node: &&&FakeNode| newest.epoch == 1 && node.ring.is_none();
                let node = all.get(&member.incarnation);
                if node.filter(awaits_first_ring).is_some() {
                    continue;
                }
                if !node.is_some_and(|node| has_partition(&node.stored_parts, newest, partition)) {
                    missing.push(format!("epoch {}: {} lacks {partition}", newest.epoch, member.name));
                }
            }
        }
        self.violations.extend(missing);
    }
}

/// The port at which the operator connects to nodes.
const PEER_PORT: u16 = 7400;
/// Interval at which pods receive updates of their Secret, in iterations of the loop in `kubelet`.
const SECRET_SYNC_ITERATIONS: u32 = 25;

/// Starts and stops fake nodes as pods come and go, and lets the nodes copy data, until the task is aborted.
pub async fn kubelet(client: Client, nodes: SharedNodes) {
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), NAMESPACE);
    let stateful_sets: Api<StatefulSet> = Api::namespaced(client.clone(), NAMESPACE);
    let secrets: Api<Secret> = Api::namespaced(client, NAMESPACE);
    let in_cluster = ListParams::default().labels(&format!("annulus.dev/cluster={NAME}"));
    let (mut rng, tls) = (StdRng::seed_from_u64(1), Acceptor::default());
    for iteration in 0..=u32::MAX {
        tokio::time::sleep(Duration::from_millis(20)).await;
        if iteration.is_multiple_of(SECRET_SYNC_ITERATIONS)
            && let Ok(Some(secret)) = secrets.get_opt(&format!("{NAME}-peers")).await
        {
            *tls.lock().unwrap() = acceptor(&secret);
        }
        let (Ok(pod_list), Ok(claim_list), Ok(set)) =
            (pods.list(&in_cluster).await, claims.list(&in_cluster).await, stateful_sets.get_opt(NAME).await)
        else {
            continue;
        };
        let replicas = set.and_then(|set| set.spec?.replicas).unwrap_or(0);
        stop_removed_nodes(&nodes, &pod_list.items, &claim_list.items, replicas);
        for pod in &pod_list.items {
            if pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some()) {
                continue;
            }
            let claim = claim_list.iter().find(|claim| claim.name_any() == format!("data-{}", pod.name_any()));
            let Some((claim, ordinal)) = claim.zip(ordinal(pod)) else { continue };
            let cluster_uid = claim.labels()["annulus.dev/cluster-uid"].parse().unwrap();
            if tls.lock().unwrap().is_none() {
                continue;
            }
            start(&nodes, ordinal, claim.uid().unwrap(), cluster_uid, tls.clone()).await;
            let status = ready_pod_status(address(ordinal));
            let _ = pods.patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Merge(status)).await;
        }
        let mut nodes = nodes.lock().unwrap();
        // In `step`, a node copies its missing partitions from running replicas, each partition with probability `copy_probability`.
        let sources = nodes.running.values().map(|r| (r.node.incarnation, r.node.stored_parts.clone())).collect();
        let copy_probability = if nodes.partitions_per_epoch.is_some() { 1.0 } else { 0.5 };
        nodes.running.values_mut().for_each(|running| running.node.step(&sources, copy_probability, &mut rng));
        if !nodes.is_tearing_down {
            nodes.check_data();
        }
    }
}

fn ordinal(pod: &Pod) -> Option<u32> {
    pod.name_any().rsplit('-').next()?.parse().ok()
}

/// Stops the nodes whose pods are gone, and forgets the nodes whose volumes are gone. `replicas` comes from the `StatefulSet`.
fn stop_removed_nodes(nodes: &SharedNodes, pods: &[Pod], claims: &[PersistentVolumeClaim], replicas: i32) {
    let mut nodes = nodes.lock().unwrap();
    let existing: Vec<u32> = pods.iter().filter_map(ordinal).collect();
    let gone: Vec<u32> = nodes.running.keys().copied().filter(|ordinal| !existing.contains(ordinal)).collect();
    for ordinal in gone {
        let running = nodes.running.remove(&ordinal).unwrap();
        running.server.abort();
        if !nodes.is_tearing_down && ordinal >= replicas.unsigned_abs() {
            nodes.check_removed_node(ordinal, &running.node);
        }
        nodes.stopped.insert(running.pvc_uid, running.node);
    }
    let pvc_uids: Vec<String> = claims.iter().filter_map(ResourceExt::uid).collect();
    let lost: Vec<String> = nodes.stopped.keys().filter(|pvc_uid| !pvc_uids.contains(pvc_uid)).cloned().collect();
    for pvc_uid in lost {
        let node = nodes.stopped.remove(&pvc_uid).unwrap();
        if !nodes.is_tearing_down && !node.stored_parts.is_empty() {
            nodes
                .violations
                .push(format!("a volume with {} parts of the ring is deleted", node.stored_parts.len()));
        }
    }
}

/// The nodes' TLS acceptor, built from the current contents of their Secret.
type Acceptor = Arc<Mutex<Option<TlsAcceptor>>>;

/// Builds the TLS acceptor of a node that mounts this Secret. Returns `None` if the contents are invalid.
fn acceptor(secret: &Secret) -> Option<TlsAcceptor> {
    let (data, owner) = (secret.data.as_ref()?, secret.metadata.owner_references.as_ref()?.first()?);
    let bundle = Bundle::from_files(|name| String::from_utf8(data[name].0.clone())).ok()?;
    let credentials = Credentials::new(&owner.uid, bundle, UnixTime::now()).ok()?;
    Some(TlsAcceptor::from(credentials.mtls_server_config))
}

/// Accepts TLS connections, and yields their decrypted streams.
fn decrypted(listener: TcpListener, tls: Acceptor) -> impl Stream<Item = io::Result<DuplexStream>> {
    stream::unfold((listener, tls), |(listener, tls)| async move {
        let (stream, _) = listener.accept().await.ok()?;
        let (server_end, mut tls_end) = tokio::io::duplex(64 << 10);
        let accepting = tls.lock().unwrap().as_ref()?.accept(stream);
        tokio::spawn(async move {
            let mut stream = accepting.await?;
            tokio::io::copy_bidirectional(&mut stream, &mut tls_end).await
        });
        Some((Ok(server_end), (listener, tls)))
    })
}

/// Starts the node of a pod. If a stopped node used the same PVC, that node resumes with its data.
async fn start(nodes: &SharedNodes, ordinal: u32, pvc_uid: String, cluster_uid: Uuid, tls: Acceptor) {
    // If the pod was replaced between two polls, the node of the previous pod is still running. Stop that node.
    let earlier = nodes.lock().unwrap().running.remove(&ordinal);
    if let Some(earlier) = earlier {
        earlier.server.abort();
        let _ = earlier.server.await;
        nodes.lock().unwrap().stopped.insert(earlier.pvc_uid, earlier.node);
    }
    let resumed = nodes.lock().unwrap().stopped.remove(&pvc_uid);
    let node = resumed.unwrap_or_else(|| FakeNode::new(cluster_uid, Uuid::new_v4()));
    let control = ControlService { nodes: nodes.clone(), ordinal };
    let listen = SocketAddr::from((address(ordinal), PEER_PORT));
    let server = tokio::spawn(async move {
        // The previous server at this address may take a moment to release it.
        let listener = loop {
            match TcpListener::bind(listen).await {
                Ok(listener) => break listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        let incoming = decrypted(listener, tls);
        let service = ControlServer::new(control);
        let _ = tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await;
    });
    nodes.lock().unwrap().running.insert(ordinal, RunningNode { pvc_uid, node, cluster_uid, server });
}

/// Returns the status of a running, ready pod.
fn ready_pod_status(address: Ipv4Addr) -> serde_json::Value {
    json!({"status": {
        "podIP": address.to_string(),
        "podIPs": [{"ip": address.to_string()}],
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{
            "name": "node", "ready": true, "restartCount": 0, "image": "x", "imageID": "x",
            "state": {"running": {}}
        }]
    }})
}

fn address(ordinal: u32) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 77, u8::try_from(ordinal).unwrap() + 1)
}
