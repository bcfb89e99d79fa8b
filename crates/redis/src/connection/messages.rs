//! Push messages: pub/sub messages, and invalidations for client-side caching.

use super::Connection;
use super::client_timeout::Stall;
use crate::catalogue::table::{Access, Spec};
use crate::clients::ClientIo;
use crate::database::Database;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::command::Command;
use crate::state::monitors::is_monitor_line;
use crate::state::subscriptions::{notified_key, to_push_reply};
use crate::state::tracking::Invalidation;
use bytes::Bytes;
use std::io;
use std::task::Context;

/// Messages are added to the output only while it is smaller than this, in bytes. The rest stay in the mailbox.
const MESSAGES_BYTES_MAX: usize = 256 << 10;

impl<IO: ClientIo> Connection<'_, IO> {
    /// For a client with tracking enabled, records the keys that a command reads (if the client caches them) and the keys that it
    /// writes (which must be invalidated).
    pub(super) fn track_keys(&mut self, command: &Command) {
        let (is_tracked, tracking) = (self.session.tracking.should_track_next(), &mut self.session.tracking);
        if tracking.options.mode.is_none() {
            return;
        }
        let executed = || {
            let queued = command.transaction.iter().flat_map(|transaction| transaction.unanswered());
            queued.chain([command]).map(|command| (command.spec, &command.arguments))
        };
        let reads = |spec: &Spec| spec.access == Access::Read || spec.group == "scripting";
        for (spec, arguments) in executed().filter(|(spec, _)| is_tracked && reads(spec)) {
            spec.keys_of(arguments).for_each(|key| tracking.record_access(command.number, Access::Read, key));
        }
        for (spec, arguments) in executed().filter(|(spec, _)| spec.access == Access::Write) {
            spec.keys_of(arguments).for_each(|key| tracking.record_access(command.number, Access::Write, key));
        }
    }

    /// Moves messages from the mailbox to the output, as fast as the client reads them.
    ///
    /// # Errors
    /// Fails if the mailbox has overflowed and messages were lost. The connection is then closed, as in Redis, so that the client
    /// notices and can reconnect.
    pub(super) fn encode_messages(&mut self) -> io::Result<()> {
        if !self.session.may_get_messages() {
            return Ok(());
        }
        if self.client.mailbox.is_full() {
            return Err(io::Error::other(Stall::Messages));
        }
        while self.has_messages()
            && self.replies.output.bytes() < MESSAGES_BYTES_MAX
            && let Some(delivery) = self.client.mailbox.take()
        {
            // The connection may have logged in as another user since.
            if is_monitor_line(&delivery) && !self.session.user.as_ref().is_some_and(|user| user.may_monitor()) {
                continue;
            }
            let key = notified_key(&delivery.message);
            let may_see = |(database, key): (Database, Bytes)| {
                self.session
                    .user
                    .as_ref()
                    .is_some_and(|user| user.may_access_database(database) && user.may_read(&key))
            };
            if key.is_none_or(may_see) {
                to_push_reply(delivery, self.session.protocol)
                    .encode(self.session.protocol, &mut self.replies.output);
            }
        }
        Ok(())
    }

    /// Whether any messages or invalidations are waiting to be sent.
    pub(super) fn has_pending_pushes(&self) -> bool {
        self.has_messages()
            || self.session.tracking.changed_keys.as_ref().is_some_and(|changed| changed.bytes() > 0)
    }

    /// Whether there are messages that may be sent. They are held back until the subscription has been confirmed to the client.
    pub(super) fn has_messages(&self) -> bool {
        self.session.may_get_messages()
            && self.client.mailbox.bytes() > 0
            && self.replies.first_number >= self.session.subscriptions.confirmed_from
    }

    /// Sends invalidations to a tracking client, or to the connection that it redirects them to.
    ///
    /// # Errors
    /// Fails if the queue of invalidations has overflowed, as for [messages](Self::encode_messages).
    pub(super) fn encode_invalidations(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let changed = self.session.tracking.changed_keys.as_ref();
        if changed.is_some_and(|changed| changed.is_full()) {
            return Err(io::Error::other(Stall::Messages));
        }
        let all_nodes_report = changed.is_some() && self.server.store.tracks_all_changes();
        while self.replies.output.bytes() < MESSAGES_BYTES_MAX
            && let Some(mut invalidation) =
                self.session.tracking.poll(cx, self.replies.first_number, all_nodes_report)
        {
            if let Invalidation::Keys(keys) = &mut invalidation {
                keys.retain(|key| self.session.user.as_ref().is_some_and(|user| user.may_read(key)));
                if keys.is_empty() {
                    continue;
                }
            }
            let push = match self.session.tracking.options.redirect {
                None => Some(vec![Reply::Word("invalidate"), invalidation.into_reply()]),
                Some(id) if self.server.redirect_invalidation(id, invalidation) => None,
                Some(_) if std::mem::replace(&mut self.session.tracking.is_redirect_broken, true) => None,
                Some(id) => Some(vec![Reply::Word("tracking-redir-broken"), Reply::number(id)]),
            };
            if let Some(push) = push.filter(|_| self.session.protocol == Protocol::Resp3) {
                Reply::Push(push).encode(self.session.protocol, &mut self.replies.output);
            }
        }
        Ok(())
    }
}
