//! The control API that the operator calls on a node: install a ring, get the current ring, and get the node's status.

use crate::coordinator::Coordinator;
use crate::fault_injection;
use crate::net::Caller;
use crate::peers::Peer;
use crate::replica::{READ_LEASE_TERM, Replica};
use crate::ring_state::Installed;
use annulus_pki::Role;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::control_server::Control;
use annulus_proto::v1::{
    GetRingRequest, GetRingResponse, InstallRingRequest, InstallRingResponse, NodeStatus, StatusRequest, Synced,
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Maximum size of a ring document. It is enough for Q = 16384 and n = 5, with all partitions moving.
pub const RING_BYTES_MAX: usize = 8 << 20;

#[tonic::async_trait]
impl Control for Coordinator {
    async fn install_ring(
        &self,
        request: Request<InstallRingRequest>,
    ) -> Result<Response<InstallRingResponse>, Status> {
        check_role(&request, Role::Operator)?;
        let ring = request.into_inner().ring.unwrap_or_default();
        let installed = self.parts.ring.install(ring, || self.parts.replica.fence_writers()).await;
        let epoch = installed.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(InstallRingResponse { epoch }))
    }

    /// Open to the operator and to guests, which have the node role. No role check is needed, because members exchange rings
    /// anyway.
    async fn get_ring(&self, _: Request<GetRingRequest>) -> Result<Response<GetRingResponse>, Status> {
        let ring = self.parts.ring.load().map(|installed| installed.document.clone());
        Ok(Response::new(GetRingResponse { ring }))
    }

    /// Open to the operator and to nodes, which need it to report key counts to their clients.
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<NodeStatus>, Status> {
        let unreachable = self.parts.peers.unreachable().await;
        let status = status(self, &unreachable);
        // Once the operator sees this epoch, it may drop the preference lists of earlier epochs. Wait until the read leases that
        // this node granted under those lists have expired.
        if !fault_injection::is("epoch-told-at-once") {
            self.parts.ring.lasts(READ_LEASE_TERM).await;
        }
        Ok(Response::new(status))
    }
}

/// Rejects a request whose caller is known to have a different role.
pub(crate) fn check_role<T>(request: &Request<T>, role: Role) -> Result<(), Status> {
    let caller = request.extensions().get::<Caller>();
    if caller.is_some_and(|caller| caller.is(role)) {
        return Ok(());
    }
    tracing::warn!(?caller, "request refused: only the {role} may send it");
    Err(Status::permission_denied(format!("request refused: it requires the certificate of the cluster's {role}")))
}

/// Returns the node's status. All fields that describe the ring refer to the same epoch.
fn status(coordinator: &Coordinator, unreachable: &[Arc<Peer>]) -> NodeStatus {
    let (parts, overview) = (&coordinator.parts, coordinator.describe());
    let installed = parts.ring.load();
    let listed =
        installed.as_ref().map_or(0, |installed| installed.me.map_or(0, |me| installed.view.ring().listed(me)));
    let leftover =
        installed.as_ref().map_or(0, |installed| crate::sync::left(installed, &parts.ring, &parts.replica));
    let (filling, given) = (parts.filling.view(), parts.acl.given());
    let usage = parts.replica.engine().usage();
    NodeStatus {
        cluster: uuid_bytes(parts.ring.cluster()),
        incarnation: uuid_bytes(parts.ring.incarnation()),
        epoch: installed.as_ref().map_or(0, |installed| installed.view.epoch()),
        listed_partitions: clamp(listed),
        hints: overview.hints,
        hint_bytes: overview.hint_bytes,
        hint_oldest_ms: parts.replica.hints.oldest_ms().unwrap_or(0),
        synced: filling
            .synced
            .iter()
            .map(|&(partition, placement_epoch)| Synced { partition, placement_epoch })
            .collect(),
        moved: Some(filling.moved),
        keys: overview.keys,
        bytes: overview.bytes,
        serving_bytes: installed.as_ref().map_or(0, |installed| serving_bytes(installed, &parts.replica)),
        keys_owned: coordinator.keys_owned(),
        disk_bytes_free: overview.disk_bytes_free,
        disk_bytes_total: overview.disk_bytes_total,
        disk_bytes_used: usage.table_bytes + usage.journal_bytes,
        level: dynamo::ring::LEVEL_NEWEST,
        disk_full: parts.replica.committer().is_disk_full(),
        unreachable: unreachable.iter().map(|peer| uuid_bytes(peer.incarnation())).collect(),
        leftover_partitions: clamp(leftover),
        version: String::from(annulus_version::VERSION),
        commit: String::from(annulus_version::commit()),
        copying_partitions: clamp(filling.copying),
        copying_error: filling.last_error.unwrap_or_default(),
        credentials: parts.tls.as_ref().map(|tls| tls.fingerprint()).unwrap_or_default(),
        certificate_error: parts.tls.as_ref().and_then(|tls| tls.error()).unwrap_or_default(),
        users_error: parts.acl.error().unwrap_or_default(),
        given_users: given.file,
        refused_users: given.refused.into_iter().collect(),
        standby: None,
        hinted: parts.replica.hints.targets().into_iter().map(uuid_bytes).collect(),
    }
}

/// Returns the total size of the partitions whose current preference list includes this node.
fn serving_bytes(installed: &Installed, replica: &Replica) -> u64 {
    let serves = |partition| {
        let placement = installed.view.placement(partition);
        installed.me.is_some_and(|me| placement.is_some_and(|placement| placement.preference.contains(&me)))
    };
    replica.counters().sum(installed.view.count(), serves).bytes
}

fn clamp(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
