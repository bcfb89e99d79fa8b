//! Lets a subscriber continue on another node when its own node shuts down, without missing or repeating a
//! message.
//!
//! A *run* is one process of a node. Each run numbers the messages that its clients publish. Before a node shuts
//! down, all other nodes start to keep a *history* of the messages that they receive. The leaving node receives
//! everything that was published until then. It then closes each connection with the connection's *position*: the
//! number of the last message of each run. The subscriber's next node delivers the messages of its history that
//! follow that position.
//!
//! A subscriber that moves has no node for a moment, but `PUBLISH` and `PUBSUB` must count it exactly once. The leaving node therefore
//! keeps its subscriptions until all its subscribers have moved. Meanwhile, each message and each query lists that node's run among
//! the *leaving runs*. The leaving node counts the subscriber if its run is listed, and the next node counts it otherwise.

use super::{Broker, Listener, Mailbox, Message, Subscription};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::Instant;

/// How long a history is kept. A leaving node closes its connections within seven seconds, and a sidecar then
/// looks for another node for five seconds.
const HISTORY_TIME: Duration = Duration::from_secs(15);
/// The last serial number of a run is forgotten after this time without a message from that run. That is safe,
/// because no history is kept for so long.
const POSITION_TIME: Duration = Duration::from_mins(10);
/// Maximum number of earlier nodes that a [`Position`] remembers. A subscriber may move again while its earlier
/// nodes still count it.
const EARLIER_RUNS_MAX: usize = 3;
/// The memory that a message of the history takes in addition to its contents.
const MESSAGE_OVERHEAD_BYTES: usize = 160;

/// Identifies a published message.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The process of the node on which it was published.
    pub run: u64,
    /// Its number among the messages of that process.
    pub serial: u64,
}

/// What a connection has received from a node that shuts down.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Position {
    /// The run of that node.
    #[prost(fixed64, tag = "1")]
    run: u64,
    /// The last serial number of each run.
    #[prost(btree_map = "fixed64, uint64", tag = "2")]
    serials: BTreeMap<u64, u64>,
    /// The runs from which the connection had moved to that node, the latest first.
    #[prost(fixed64, repeated, tag = "3")]
    earlier_runs: Vec<u64>,
}

/// The published messages that this node has delivered.
#[derive(Debug, Default)]
pub(super) struct Sequences {
    /// The last serial number of each run, and when it was published.
    latest: BTreeMap<u64, (u64, Instant)>,
    /// This node's run, once its subscribers may leave.
    leaving_run: Option<u64>,
    /// One history for each run that is shutting down. The histories share the contents of their messages.
    pub(super) histories: Vec<History>,
}

/// All messages since a run started to shut down.
#[derive(Debug)]
pub(super) struct History {
    run: u64,
    until: Instant,
    bytes_left: usize,
    messages: Vec<(Origin, Message)>,
}

impl Position {
    /// Whether the message with this origin is at or before this position. If so, an earlier node has already
    /// delivered it, provided that the connection was subscribed to it.
    pub(super) fn includes(&self, origin: Origin) -> bool {
        self.serials.get(&origin.run).is_some_and(|serial| origin.serial <= *serial)
    }

    /// Returns the runs that have served the connection, the latest first.
    fn runs(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.run).chain(self.earlier_runs.iter().copied())
    }

    /// Adds what the connection had received before it came to this position's node. This is necessary because
    /// that node may not yet have received all the messages that the earlier node had delivered.
    fn continue_from(&mut self, earlier: &Self) {
        self.earlier_runs = earlier.runs().take(EARLIER_RUNS_MAX).collect();
        for (&run, &received) in &earlier.serials {
            let serial = self.serials.entry(run).or_default();
            *serial = received.max(*serial);
        }
    }
}

impl Listener {
    /// Whether this node counts the subscription for a message or a query that lists these leaving runs.
    pub(super) fn is_counted(&self, leaving_runs: &[u64]) -> bool {
        // An earlier node knows nothing of a subscription that the client has made since its move.
        let has_come_from_another_node = self.since.is_none();
        let moved_from = self.mailbox.resumed_after.get().filter(|_| has_come_from_another_node);
        let is_counted_by_earlier_node =
            moved_from.is_some_and(|position| position.runs().any(|run| leaving_runs.contains(&run)));
        let is_counted_by_next_node =
            self.mailbox.detached_from.get().is_some_and(|own_run| !leaving_runs.contains(own_run));
        !is_counted_by_earlier_node && !is_counted_by_next_node
    }
}

impl Sequences {
    pub(super) fn record(&mut self, origin: Origin, message: &Message, published_at: Instant) {
        if self.latest.insert(origin.run, (origin.serial, published_at)).is_none() {
            self.latest.retain(|_, (_, at)| at.elapsed() < POSITION_TIME);
        }
        let bytes = message.channel.len() + message.payload.len() + MESSAGE_OVERHEAD_BYTES;
        self.histories.retain(|history| history.bytes_left >= bytes);
        let mut copied = None;
        for history in &mut self.histories {
            history.bytes_left -= bytes;
            history.messages.push((origin, copied.get_or_insert_with(|| message.copy()).clone()));
        }
    }
}

impl Broker {
    /// Whether this node may have subscribers that can move between nodes. That is the case if such a connection
    /// has ever subscribed here, or if one may arrive from another node.
    #[must_use]
    pub fn may_have_movable_subscribers(&self) -> bool {
        self.may_have_movable_subscribers.load(SeqCst)
    }

    /// Starts to keep a history for the subscribers of a run that shuts down. The history is dropped if it exceeds
    /// `bytes_max`.
    pub fn keep_history(&self, run: u64, bytes_max: usize) {
        self.may_have_movable_subscribers.store(true, SeqCst);
        let until = Instant::now() + HISTORY_TIME;
        let histories = &mut self.sequences.lock().histories;
        match histories.iter_mut().find(|history| history.run == run) {
            Some(history) => history.until = until,
            None => histories.push(History { run, until, bytes_left: bytes_max, messages: Vec::new() }),
        }
    }

    /// Drops the histories that no subscriber can need any more.
    pub fn expire_histories(&self) {
        self.sequences.lock().histories.retain(|history| history.until > Instant::now());
    }

    /// Lets this node's subscribers leave. All other nodes must have a history of the messages that this node has not received.
    pub fn allow_handover(&self, own_run: u64) {
        self.sequences.lock().leaving_run = Some(own_run);
    }

    /// Stops the deliveries to a mailbox, and returns its position. Returns `None` if it cannot continue on another node.
    pub(crate) fn detach(&self, mailbox: &Mailbox) -> Option<Position> {
        let sequences = self.sequences.lock();
        let run = sequences.leaving_run.filter(|_| !mailbox.has_gap() && !mailbox.has_overflowed())?;
        mailbox.detached_from.set(run).ok()?;
        let serials = sequences.latest.iter().map(|(run, (serial, _))| (*run, *serial)).collect();
        let mut position = Position { run, serials, earlier_runs: Vec::new() };
        if let Some(earlier) = mailbox.resumed_after.get() {
            position.continue_from(earlier);
        }
        Some(position)
    }

    /// Continues the subscriptions of a connection from another node. Returns `false` if some messages may be missing.
    pub(crate) fn resume(
        &self,
        position: Position,
        mailbox: &Arc<Mailbox>,
        names: &[(Subscription, &Bytes)],
    ) -> bool {
        let sequences = self.sequences.lock();
        let Some(history) = sequences.histories.iter().find(|history| history.run == position.run) else {
            return false;
        };
        if mailbox.resumed_after.set(position).is_err() {
            return false;
        }
        let only_this_subscriber = Self::default();
        for &(subscription, name) in names {
            only_this_subscriber.subscribe_since(subscription, name.clone(), mailbox, None);
            self.subscribe_since(subscription, name.clone(), mailbox, None);
        }
        for (origin, message) in &history.messages {
            only_this_subscriber.deliver_published(message, Some(*origin), history.until, &[]);
        }
        true
    }
}

impl Message {
    /// Copies the contents. They may be slices of a read buffer, which would otherwise stay in memory.
    #[must_use]
    pub fn copy(&self) -> Self {
        let [channel, payload, tenant] =
            [&self.channel, &self.payload, &self.tenant].map(|part| Bytes::copy_from_slice(part));
        Self { channel, payload, sharded: self.sharded, tenant }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Gap;
    use super::*;

    const LEAVING_RUN: u64 = 7;

    fn publish(broker: &Broker, serials: std::ops::RangeInclusive<u64>) {
        for serial in serials {
            let message = Message::from_server("news".into(), serial.to_string().into());
            broker.deliver_published(&message, Some(Origin { run: 1, serial }), Instant::now(), &[]);
        }
    }

    /// Moves a subscriber that has received three messages, and returns what it gets from the next node.
    fn resumed(before: impl Fn(&Broker), after: impl Fn(&Broker)) -> Option<Vec<Bytes>> {
        let (leaving, next, mailbox) = (Broker::default(), Broker::default(), Arc::new(Mailbox::new(1000)));
        publish(&leaving, 1..=3);
        assert_eq!(leaving.detach(&Mailbox::new(0)), None);
        leaving.allow_handover(LEAVING_RUN);
        before(&next);
        let names = [(Subscription::Channel, &Bytes::from("news"))];
        next.resume(leaving.detach(&Mailbox::new(0)).unwrap(), &mailbox, &names).then(|| {
            after(&next);
            std::iter::from_fn(|| mailbox.take()).map(|delivery| delivery.message.payload).collect()
        })
    }

    #[test]
    fn subscriber_continues_exactly_after_its_position_whether_the_next_node_is_ahead_or_behind() {
        for received in 1..=5 {
            let before = |next: &Broker| {
                next.keep_history(LEAVING_RUN, 1000);
                publish(next, 1..=received);
            };
            assert_eq!(resumed(before, |next| publish(next, received + 1..=6)).unwrap(), ["4", "5", "6"]);
        }
    }

    #[test]
    fn subscriber_is_refused_if_the_history_is_incomplete() {
        for (run, bytes_max, has_gap) in [(8, 1000, false), (LEAVING_RUN, 500, false), (LEAVING_RUN, 1000, true)] {
            let before = |next: &Broker| {
                next.keep_history(run, bytes_max);
                publish(next, 1..=5);
                next.disconnect(&if has_gap { Gap::everything() } else { Gap::default() }, Instant::now());
            };
            assert_eq!(resumed(before, |_| {}), None);
        }
    }
}
