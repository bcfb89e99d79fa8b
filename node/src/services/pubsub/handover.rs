//! Prepares the ring for the move of this node's subscribers when it shuts down: see [`annulus_redis::broker::handover`].

use super::PubSub;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Run, Stored, failure, reply, request::Operation};
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, Peer, failure_reply};
use bytes::Bytes;
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

/// How long a node tries to prepare its handover. If another node has just stopped, the ring needs about a second to agree on that.
const PREPARATION_TIME_MAX: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Why the subscribers cannot move yet.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("{0} is unreachable, and may have messages for them")]
    Unsettled(String),
    #[error("{0} has not confirmed that it keeps messages for them")]
    Unconfirmed(String),
}

impl PubSub {
    /// Lets the subscribers of sidecars continue on other nodes, if no message can be missing.
    pub(crate) async fn prepare_handover(&self) {
        if !self.broker.may_have_movable_subscribers() {
            return;
        }
        let deadline = Instant::now() + PREPARATION_TIME_MAX;
        while let Err(obstacle) = self.try_prepare_handover(deadline).await {
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return tracing::warn!(%obstacle, "subscribers cannot continue on other nodes, so they are disconnected");
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.record_leaving(self.ring.incarnation(), self.ring.run());
        self.broker.allow_handover(self.ring.run());
    }

    async fn try_prepare_handover(&self, deadline: Instant) -> Result<(), Obstacle> {
        let (up, down): (Vec<_>, Vec<_>) = self.peers.all().into_iter().partition(|peer| peer.is_up());
        self.check_settled(&down)?;
        // The first round makes all nodes keep a history of the messages that they receive. After the second
        // round, this node has every message that is not in those histories. The second round names no run, so it
        // starts no history: a history that started so late would lack messages.
        for run in [self.ring.run(), 0] {
            try_join_all(up.iter().map(|peer| self.prepare_peer(peer, run, deadline))).await?;
        }
        // A member that has started meanwhile has taken no part in the rounds.
        self.check_settled(&down)
    }

    async fn prepare_peer(&self, peer: &Arc<Peer>, run: u64, deadline: Instant) -> Result<(), Obstacle> {
        let no_key = Bytes::new();
        let request = peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::PrepareHandover(self.own_run(run)));
        match timeout_at(deadline, request).await {
            Ok(Ok(reply::Result::Stored(_))) => Ok(()),
            _ => Err(Obstacle::Unconfirmed(peer.name().to_owned())),
        }
    }

    /// Checks that the members that are down have no messages that this node lacks.
    fn check_settled(&self, down: &[Arc<Peer>]) -> Result<(), Obstacle> {
        for peer in down {
            let is_settled = self.inbox(peer.incarnation()).is_some_and(|inbox| inbox.lock().is_settled());
            if !is_settled || self.peers.may_be_running(peer) {
                return Err(Obstacle::Unsettled(peer.name().to_owned()));
            }
        }
        Ok(())
    }

    /// Makes the subscribers' next nodes count them from now on. Call it once the subscribers have moved, while
    /// this node still serves its peers.
    pub(crate) async fn finish_handover(&self) {
        if self.leaving.lock().remove(&self.ring.incarnation()).is_some() {
            let request = Operation::FinishHandover(self.own_run(self.ring.run()));
            self.peers.broadcast(&request).await;
        }
    }

    fn own_run(&self, run: u64) -> Run {
        Run { node: uuid_bytes(self.ring.incarnation()), run, next_run: run }
    }

    /// Starts to keep a history for the subscribers of the leaving `run`, unless `run` is zero. Replies once
    /// `node` has all messages that this node has queued for it.
    pub(crate) async fn handle_prepare_handover(&self, node: Uuid, run: u64) -> reply::Result {
        if run != 0 {
            self.broker.keep_history(run, self.outboxes.backlog_bytes_max());
            self.record_leaving(node, run);
        }
        self.flush_to(node).await
    }

    /// Replies once the node has all messages for which it still has to count its former subscribers.
    pub(crate) async fn handle_finish_handover(&self, node: Uuid) -> reply::Result {
        self.leaving.lock().remove(&node);
        self.flush_to(node).await
    }

    async fn flush_to(&self, node: Uuid) -> reply::Result {
        match self.outboxes.flush(node).await {
            true => reply::Result::Stored(Stored::default()),
            false => failure_reply(failure::Code::Overloaded, "messages cannot be delivered"),
        }
    }

    /// Records that a leaving run keeps counting its subscribers while they move.
    fn record_leaving(&self, node: Uuid, run: u64) {
        self.leaving.lock().insert(node, run);
    }

    /// Returns the runs that count their moving subscribers for a message or a query that starts now. Forgets those that are gone.
    pub(super) fn leaving_runs(&self) -> Vec<u64> {
        let mut leaving = self.leaving.lock();
        leaving.retain(|node, run| {
            let is_running = |peer: Arc<Peer>| peer.is_up() && peer.run() == *run;
            *node == self.ring.incarnation() || self.peers.by_incarnation(*node).is_some_and(is_running)
        });
        leaving.values().copied().collect()
    }
}
