//! The control API that the operator calls on a node: install a ring, get the current ring, and get the node's status.

use crate::parts::NodeParts;
use crate::services::{KeyCounter, Statistics};
use annulus_pki::Role;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::control_server::Control;
use annulus_proto::v1::{
    GetRingRequest, GetRingResponse, InstallRingRequest, InstallRingResponse, NodeStatus, StatusRequest, Synced,
};
use annulus_redis::Acl;
use annulus_replication::net::Caller;
use annulus_replication::peers::{Peer, Peers};
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::{InstalledRing, RingState};
use annulus_replication::sync::{Leftovers, PartitionCopier};
use annulus_replication::timing::READ_LEASE_TERM;
use annulus_replication::tls::Tls;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Maximum size of a ring document. It is enough for 16,384 partitions with five replicas each, even if all are moving.
pub const RING_BYTES_MAX: usize = 8 << 20;

/// Serves the control API.
pub(crate) struct ControlService {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    copier: Arc<PartitionCopier>,
    acl: Arc<Acl>,
    tls: Option<Arc<Tls>>,
    statistics: Arc<Statistics>,
    key_counter: Arc<KeyCounter>,
}

impl ControlService {
    pub(crate) fn new(parts: &NodeParts, statistics: Arc<Statistics>, key_counter: Arc<KeyCounter>) -> Self {
        Self {
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            copier: parts.copier.clone(),
            acl: parts.acl.clone(),
            tls: parts.tls.clone(),
            statistics,
            key_counter,
        }
    }
}

#[tonic::async_trait]
impl Control for ControlService {
    async fn install_ring(
        &self,
        request: Request<InstallRingRequest>,
    ) -> Result<Response<InstallRingResponse>, Status> {
        check_role(&request, Role::Operator)?;
        let ring = request.into_inner().ring.unwrap_or_default();
        let installed = self.ring.install(ring, || self.replica.fence_writers()).await;
        let epoch = installed.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(InstallRingResponse { epoch }))
    }

    /// Called by the operator, and by backup and migration tools, whose certificates have the node role. No role check is needed,
    /// because nodes exchange rings anyway.
    async fn get_ring(&self, _: Request<GetRingRequest>) -> Result<Response<GetRingResponse>, Status> {
        let ring = self.ring.load().map(|installed| installed.document.clone());
        Ok(Response::new(GetRingResponse { ring }))
    }

    /// Called by the operator, and by other nodes, which need the key counts for their clients. Only the operator may report
    /// where pods run.
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<NodeStatus>, Status> {
        let is_operator =
            request.extensions().get::<Caller>().is_some_and(|caller| caller.has_role(Role::Operator));
        if is_operator {
            self.statistics.set_pod_locations(&request.get_ref().locations);
        }
        let unreachable = self.peers.unreachable().await;
        let mut status = build_status(self, &unreachable);
        if !is_operator {
            status.partition_bytes.clear();
        }
        // Delay the reply until the read leases that this node granted under earlier rings have expired. Once the operator sees
        // the new epoch in the status, it may drop the preference lists of those rings.
        self.ring.wait_until_installed_for(READ_LEASE_TERM).await;
        Ok(Response::new(status))
    }
}

/// Rejects a request unless the caller's certificate has this role. A caller on an unencrypted connection may act in any role.
pub(crate) fn check_role<T>(request: &Request<T>, role: Role) -> Result<(), Status> {
    let caller = request.extensions().get::<Caller>();
    if caller.is_some_and(|caller| caller.has_role(role)) {
        return Ok(());
    }
    tracing::warn!(?caller, "request refused: only the {role} may send it");
    Err(Status::permission_denied(format!("request refused: it requires the certificate of the cluster's {role}")))
}

/// Returns the node's status. All fields that describe the ring refer to the same epoch.
fn build_status(service: &ControlService, unreachable: &[Arc<Peer>]) -> NodeStatus {
    let overview = service.statistics.overview();
    let installed = service.ring.load();
    // Partitions that have this node (`me`) in their preference list or, while they move, in their pending list.
    let listed = installed
        .as_ref()
        .map_or(0, |installed| installed.me.map_or(0, |me| installed.view.ring().assigned_partitions(me)));
    let leftovers = Leftovers::count(installed.as_deref(), &service.ring, &service.replica);
    let partition_bytes =
        installed.as_ref().map_or_else(Vec::new, |installed| serving_bytes(installed, &service.replica));
    let copy_progress = service.copier.progress();
    let users = service.acl.operator_users_report();
    let usage = service.replica.engine().usage();
    NodeStatus {
        cluster: uuid_bytes(service.ring.cluster()),
        incarnation: uuid_bytes(service.ring.incarnation()),
        epoch: installed.as_ref().map_or(0, |installed| installed.view.epoch()),
        assigned_partitions: saturating_u32(listed),
        hints: overview.hints,
        hint_bytes: overview.hint_bytes,
        hint_oldest_ms: service.replica.hints.oldest_ms().unwrap_or(0),
        // The partitions that this node has finished copying, each with the ring epoch in which its replicas last changed.
        synced: copy_progress
            .synced
            .iter()
            .map(|&(partition, placement_epoch)| Synced { partition, placement_epoch })
            .collect(),
        moved: Some(copy_progress.moved),
        keys: overview.keys,
        bytes: overview.bytes,
        serving_bytes: partition_bytes.iter().sum(),
        partition_bytes,
        keys_owned: service.key_counter.keys_owned(),
        disk_bytes_free: overview.disk_bytes_free,
        disk_bytes_total: overview.disk_bytes_total,
        disk_bytes_used: usage.table_bytes + usage.journal_bytes,
        disk_full: service.replica.committer().is_disk_full(),
        unreachable: unreachable.iter().map(|peer| uuid_bytes(peer.incarnation())).collect(),
        leftover_partitions: saturating_u32(leftovers.partitions),
        leftover_bytes: leftovers.bytes,
        version: String::from(annulus_version::VERSION),
        commit: String::from(annulus_version::commit()),
        copying_partitions: saturating_u32(copy_progress.copying),
        synced_bytes_per_second: copy_progress.synced_bytes_per_second,
        stalled_partitions: copy_progress.stalled,
        copying_error: copy_progress.last_error.unwrap_or_default(),
        credentials: service.tls.as_ref().map(|tls| tls.fingerprint()).unwrap_or_default(),
        certificate_error: service.tls.as_ref().and_then(|tls| tls.error()).unwrap_or_default(),
        users_error: service.acl.error().unwrap_or_default(),
        operator_users_hash: users.file_hash,
        rejected_users: users.refused.into_iter().collect(),
        // Only a node that cannot serve, for example because its data is corrupt, sets this field.
        quarantine: None,
        symptoms: service.peers.symptoms(),
        commit_age_ms: u64::try_from(service.peers.diagnosis().commit_age.as_millis()).unwrap_or(u64::MAX),
        hint_targets: service.replica.hints.targets().into_iter().map(uuid_bytes).collect(),
        protocol: annulus_proto::PROTOCOL,
        database_keys: overview.databases.to_vec(),
        ..annulus_proto::previous::status()
    }
}

/// Returns the size of each partition whose current preference list includes this node, and zero for the others.
fn serving_bytes(installed: &InstalledRing, replica: &Replica) -> Vec<u64> {
    let serves = |partition| {
        let placement = installed.view.placement(partition);
        installed.me.is_some_and(|me| placement.is_some_and(|placement| placement.preference.contains(&me)))
    };
    let count = installed.view.count();
    let bytes = |partition| {
        if serves(partition) { replica.summary.counters.of_partition(partition, count).bytes } else { 0 }
    };
    (0..count.get()).map(bytes).collect()
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
