//! Push messages: pub/sub messages, and invalidations for client-side caching.
//!
//! Messages wait in the client's *mailbox*, a bounded queue, until they are encoded into the connection's output buffer.
//!
//! A connection numbers its commands consecutively. `replies.first_unanswered` is the number of the first command without a reply.

use super::Connection;
use super::client_timeout::Stall;
use crate::broker::cached_keys::CachedKeys;
use crate::catalogue::table::{Access, Spec};
use crate::clients::ClientIo;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::command::Command;
use crate::state::monitors::is_monitor_line;
use crate::state::subscriptions::to_push_reply;
use crate::state::tracking::Invalidation;
use std::io;
use std::task::Context;

/// Messages are added to the output buffer only while it holds fewer bytes than this. The remaining messages stay in the mailbox.
const MESSAGES_BYTES_MAX: usize = 256 << 10;

impl<IO: ClientIo> Connection<'_, IO> {
    /// Records a command's keys for `CLIENT TRACKING`, if it is enabled. A key that the command reads is recorded only if the
    /// client caches the reply. A key that it writes is recorded so that the client's cached copy can be invalidated.
    pub(super) fn track_keys(&mut self, command: &Command) {
        let caches_reply = self.session.tracking.should_track_next();
        let tracking = &mut self.session.tracking;
        if tracking.options.mode.is_none() {
            return;
        }
        let table = &self.server.broker.tracking_table;
        let client_id = self.client.id;
        tracking.cached.get_or_insert_with(|| CachedKeys::new(table.clone(), client_id));
        // The command itself and, for `EXEC`, the queued commands that access the store.
        let executed = || {
            let queued = command.transaction.iter().flat_map(|transaction| transaction.unanswered());
            queued.chain([command]).map(|command| (command.spec, command.scope.database, &command.arguments))
        };
        let reads = |spec: &Spec| spec.access == Access::Read || spec.group == "scripting";
        for (spec, database, arguments) in executed().filter(|(spec, ..)| caches_reply && reads(spec)) {
            spec.keys_of(arguments)
                .for_each(|key| tracking.record_access(command.number, Access::Read, database, key));
        }
        for (spec, database, arguments) in executed().filter(|(spec, ..)| spec.access == Access::Write) {
            spec.keys_of(arguments)
                .for_each(|key| tracking.record_access(command.number, Access::Write, database, key));
        }
        if executed().any(|(spec, ..)| spec.is_flush()) {
            tracking.record_flush(command.number, command.scope.database);
        }
    }

    /// Invalidates the keys of a finished write on the other connections of this node that cache them.
    pub(super) fn invalidate_written_keys(&self, command: &Command) {
        let table = &self.server.broker.tracking_table;
        if !table.has_keys() {
            return;
        }
        let queued = command.transaction.iter().flat_map(|transaction| &transaction.commands);
        for write in queued.chain([command]).filter(|command| command.spec.access == Access::Write) {
            for key in write.spec.keys_of(&write.arguments) {
                table.record_write(self.client.id, write.scope.database, key);
            }
        }
    }

    /// Moves messages from the mailbox to the output, as fast as the client reads them.
    ///
    /// # Errors
    /// Fails if the mailbox has overflowed. The connection is then closed, as in Redis, so that the client
    /// notices and can reconnect.
    pub(super) fn encode_messages(&mut self) -> io::Result<()> {
        if !self.session.may_get_messages() {
            return Ok(());
        }
        if self.client.mailbox.has_overflowed() {
            return Err(io::Error::other(Stall::Messages));
        }
        while self.has_messages()
            && self.replies.output.bytes() < MESSAGES_BYTES_MAX
            && let Some(delivery) = self.client.mailbox.take()
        {
            // Check the permission again: the connection may have logged in as another user since it sent `MONITOR`.
            if is_monitor_line(&delivery) && !self.session.user.as_ref().is_some_and(|user| user.may_monitor()) {
                continue;
            }
            if self.session.user.as_ref().is_some_and(|user| user.may_receive(&delivery.message)) {
                to_push_reply(delivery, self.session.protocol)
                    .encode(self.session.protocol, &mut self.replies.output);
            }
        }
        Ok(())
    }

    /// Whether any messages or invalidations are waiting to be sent.
    pub(super) fn has_pending_pushes(&self) -> bool {
        let changed_keys = self.session.tracking.changed_keys.as_ref();
        !self.replies.is_discarding
            && (self.has_messages() || changed_keys.is_some_and(|changed| changed.bytes() > 0))
    }

    /// Whether there are messages that may be sent. Messages are held back until the last command that changed the subscriptions has
    /// been answered. `confirmed_from` is that command's number plus one.
    pub(super) fn has_messages(&self) -> bool {
        self.session.may_get_messages()
            && self.client.mailbox.bytes() > 0
            && self.replies.first_unanswered >= self.session.subscriptions.confirmed_from
    }

    /// Sends invalidations to a tracking client, or to the connection that it redirects them to.
    ///
    /// # Errors
    /// Fails if the queue of changed keys, which exists only in `BCAST` mode, has overflowed. The connection is then closed.
    pub(super) fn encode_invalidations(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let changed = self.session.tracking.changed_keys.as_ref();
        if changed.is_some_and(|changed| changed.has_overflowed()) {
            return Err(io::Error::other(Stall::Messages));
        }
        while self.replies.output.bytes() < MESSAGES_BYTES_MAX
            && let Some(mut invalidation) = self.session.tracking.poll(cx, self.replies.first_unanswered)
        {
            if let Invalidation::Keys(keys) = &mut invalidation {
                keys.retain(|key| self.session.user.as_ref().is_some_and(|user| user.may_read(key)));
                if keys.is_empty() {
                    continue;
                }
            }
            let push = match self.session.tracking.options.redirect {
                None => Some(vec![Reply::Word("invalidate"), invalidation.into_reply()]),
                Some(id) if self.server.redirect_invalidation(self.client, id, invalidation) => None,
                // The redirect target has closed. Report that only once.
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
