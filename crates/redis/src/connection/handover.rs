//! Passes the subscriptions or the stream positions of a sidecar's connection to another node: see [`crate::broker::handover`] and [`HANDOVER`].

use super::Connection;
use crate::broker::handover::Position;
use crate::broker::{Gap, INVALIDATION_CHANNEL, Subscription};
use crate::catalogue::table::{COMMANDS, Id, Spec};
use crate::clients::ClientIo;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::protocol::{HANDOVER, HANDOVER_BYTES_MAX, encode_request};
use crate::state::command::Command;
use crate::state::session::changes_setting;
use bytes::Bytes;
use prost::Message as _;
use std::fmt::{Display, Formatter};
use std::sync::atomic::Ordering::SeqCst;

/// The name of the request that continues the subscriptions.
const RESUME: &[u8] = b"annulus-resume";
/// The lowest version of the sidecar's protocol that gets handovers.
const SIDECAR_VERSION_MIN: u8 = 3;
/// Maximum number of outcomes in a handover. A sidecar closes the connection if one is missing.
const SETTING_OUTCOMES_MAX: usize = 1024;
const KINDS: [(Subscription, Id); 3] = [
    (Subscription::Channel, Id::Subscribe),
    (Subscription::Pattern, Id::Psubscribe),
    (Subscription::ShardChannel, Id::Ssubscribe),
];

/// The argument of [`RESUME`].
#[derive(prost::Message)]
struct Subscriber {
    #[prost(message, required, tag = "1")]
    position: Position,
    /// One list for each of the `KINDS`.
    #[prost(message, repeated, tag = "2")]
    names: Vec<Names>,
}

#[derive(prost::Message)]
struct Names(#[prost(bytes = "bytes", repeated, tag = "1")] Vec<Bytes>);

/// How a request has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestStatus {
    Succeeded,
    Failed,
}

/// The outcome of a subscriber's request to change a setting, such as `SELECT`.
pub(super) struct SettingOutcome {
    /// The index of the request, counted from the connection's first subscription command.
    index: u64,
    status: RequestStatus,
}

impl Display for SettingOutcome {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}{}", if self.status == RequestStatus::Succeeded { '+' } else { '-' }, self.index)
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Records that the connection becomes a subscriber with the next request. The sidecar treats that request and
    /// all later ones as a subscriber's requests.
    pub(super) fn start_subscribing(&mut self) {
        self.session.subscriber_from.get_or_insert(self.replies.next_number());
        if self.io.sidecar_version() >= SIDECAR_VERSION_MIN {
            self.server.broker.may_have_movable_subscribers.store(true, SeqCst);
        }
    }

    /// Records the outcome of the next request, if the connection is a subscriber and the request changes a
    /// setting.
    ///
    /// The sidecar must repeat the successful changes on the next node. It cannot determine by itself which ones
    /// succeeded, because it cannot match a subscriber's replies with the requests.
    pub(super) fn record_setting(&mut self, spec: &Spec, arguments: &[Bytes], status: RequestStatus) {
        let Some(first) = self.session.subscriber_from else { return };
        let is_setting = changes_setting(spec.id, arguments.get(1).map_or(&[], |word| word));
        if is_setting
            && self.io.sidecar_version() >= SIDECAR_VERSION_MIN
            && self.setting_outcomes.len() < SETTING_OUTCOMES_MAX
        {
            self.setting_outcomes.push(SettingOutcome { index: self.replies.next_number() - first, status });
        }
    }

    /// Queues the last messages and the handover, if the connection can continue elsewhere. Returns whether there is more to write.
    /// All requests must have been answered.
    pub(super) fn hand_over(&mut self) -> bool {
        if self.handover.is_none() {
            self.handover = self.encode_handover();
        }
        if self.has_pending_pushes() {
            return true;
        }
        self.handover.take().map(|handover| self.replies.output.push(&handover)).is_some()
    }

    /// Hands over a blocked `XREAD`, with the entry ID to which this node has resolved `$`. If the next node
    /// resolved `$` again, the client would miss the entries that were added in the meantime.
    pub(super) fn hand_over_blocked(&mut self, Command { spec, arguments, .. }: &Command) {
        // A connection has only one handover.
        self.session.is_pinned |= spec.id == Id::Xread && self.session.subscriber_from.is_some();
        let is_movable = self.io.sidecar_version() >= SIDECAR_VERSION_MIN && !self.client.is_killed();
        if spec.id == Id::Xread && is_movable && !self.session.is_pinned {
            self.handover = Some([&[HANDOVER], &b"\r\n"[..], &encode_request(arguments)].concat());
        }
    }

    fn encode_handover(&mut self) -> Option<Vec<u8>> {
        let session = &mut self.session;
        let mailbox = &self.client.mailbox;
        let requests = self.replies.first_unanswered.checked_sub(session.subscriber_from.take()?)?;
        // A handover is a position in the sequences of published messages. Keyspace events and invalidations are
        // not part of these sequences, so their subscribers cannot move.
        let notifications = Gap::of_notifications();
        let is_movable = |kind| {
            let mut names = session.subscriptions.names(kind).iter();
            names.all(|name| name != INVALIDATION_CHANNEL && !notifications.affects(kind, name, mailbox))
        };
        if self.io.sidecar_version() < SIDECAR_VERSION_MIN
            || self.client.is_killed()
            || self.replies.is_discarding
            || session.is_monitor
            || !session.is_movable()
            || !KINDS.into_iter().all(|(kind, _)| is_movable(kind))
        {
            return None;
        }
        let names = KINDS.map(|(kind, _)| Names(session.subscriptions.names(kind).iter().cloned().collect()));
        let subscriber = Subscriber { position: self.server.broker.detach(mailbox)?, names: names.into() };
        let request = encode_request(&[RESUME, &subscriber.encode_to_vec()]);
        let outcomes: String = self.setting_outcomes.iter().map(|outcome| format!(" {outcome}")).collect();
        let handover = [&[HANDOVER], format!("{requests}{outcomes}\r\n").as_bytes(), &request].concat();
        if handover.len() > HANDOVER_BYTES_MAX {
            tracing::warn!(
                bytes = handover.len(),
                bytes_max = HANDOVER_BYTES_MAX,
                "a subscriber has too many subscriptions to move"
            );
            return None;
        }
        Some(handover)
    }

    /// Whether a request is the `RESUME` request that a sidecar has received in another node's handover.
    pub(super) fn is_resumption(&self, arguments: &[Bytes]) -> bool {
        matches!(arguments, [name, subscriber] if name == RESUME && subscriber.len() <= HANDOVER_BYTES_MAX)
            && self.io.sidecar_version() >= SIDECAR_VERSION_MIN
            && self.session.subscriber_from.is_none()
    }

    /// Continues the subscriptions that another node has handed over.
    pub(super) fn resume(&mut self, subscriber: &[u8]) -> Result<(), CommandError> {
        let Subscriber { position, names } = Subscriber::decode(subscriber).map_err(|_| CommandError::Syntax)?;
        let lists = || KINDS.into_iter().zip(&names).filter(|(_, Names(names))| !names.is_empty());
        let mut subscriptions = self.session.subscriptions.clone();
        let mailbox = &self.client.mailbox;
        for ((kind, id), Names(names)) in lists() {
            let spec = &COMMANDS[id as usize];
            subscriptions.check_limit(self.server, names)?;
            self.check_permitted(spec, &[&[Bytes::from(spec.name)], &names[..]].concat())?;
            names.iter().for_each(|name| _ = subscriptions.insert(kind, name));
        }
        let of_kind =
            |(kind, _): (Subscription, Id)| subscriptions.names(kind).iter().map(move |name| (kind, name));
        if !self.server.broker.resume(position, mailbox, &Vec::from_iter(KINDS.into_iter().flat_map(of_kind))) {
            return Err(CommandError::Fixed("ERR this node may lack messages for the subscriber"));
        }
        self.queue_reply(Some(Reply::OK));
        subscriptions.confirmed_from = self.replies.next_number();
        self.session.subscriptions = subscriptions;
        *self.client.summary.lock() = self.session.summary();
        self.start_subscribing();
        Ok(())
    }
}
