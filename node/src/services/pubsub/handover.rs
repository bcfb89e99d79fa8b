//! Prepares the ring for the move of this node's subscribers when it shuts down: see [`annulus_redis::broker::handover`].

use super::PubSub;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Run, Stored, failure, reply, request::Operation};
use annulus_replication::peers::{Peer, failure_reply};
use std::sync::Arc;
use uuid::Uuid;

impl PubSub {
    /// Lets the subscribers of sidecars continue on other nodes, if all nodes support that and no message can be missing.
    pub(crate) async fn prepare_handover(&self) {
        let (up, down): (Vec<_>, Vec<_>) = self.peers.all().into_iter().partition(|peer| peer.is_up());
        let is_settled = |peer: &Arc<Peer>| {
            !self.peers.may_be_running(peer)
                && self.inbox(peer.incarnation()).is_some_and(|inbox| inbox.lock().is_settled())
        };
        if !self.broker.has_had_movable_subscribers() || !down.iter().all(is_settled) {
            return;
        }
        let own_run = self.ring.run();
        // After the first round, all nodes keep a history. After the second, this node has every message that is not in it. The second
        // names no run, because a history that started then would lack messages.
        for run in [own_run, 0] {
            let request =
                Operation::PrepareHandover(Run { node: uuid_bytes(self.ring.incarnation()), run, next_run: run });
            let replies = self.peers.broadcast_to(&request, |peer| peer.hello().supports_debts).await;
            if replies.iter().filter(|reply| matches!(reply, reply::Result::Stored(_))).count() != up.len() {
                return tracing::info!("subscribers cannot continue on other nodes, so they are disconnected");
            }
        }
        self.broker.allow_handover(own_run);
    }

    /// Keeps a history for the subscribers of a run, unless that is zero. Replies once that node has all messages of this one.
    pub(crate) async fn handle_prepare_handover(&self, node: Uuid, run: u64) -> reply::Result {
        if run != 0 {
            self.broker.keep_history(run, self.outboxes.backlog_bytes_max());
        }
        match self.outboxes.flush(node).await {
            true => reply::Result::Stored(Stored::default()),
            false => failure_reply(failure::Code::Overloaded, "messages cannot be delivered"),
        }
    }
}
