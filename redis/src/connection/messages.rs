//! What a client is told without having asked for it just now: messages that it listens for, and which of its copies to forget.

use super::Connection;
use super::client_timeout::Stall;
use crate::catalogue::table::{Access, Spec};
use crate::clients::ClientIo;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::command::Command;
use crate::state::subscriptions::{delivered, notified_key};
use crate::state::tracking::Forgotten;
use bytes::Bytes;
use std::io;
use std::task::Context;

/// Most bytes of output to which messages are added; the others wait in the mailbox.
const MESSAGES_BYTES_MAX: usize = 256 << 10;

impl<IO: ClientIo> Connection<'_, IO> {
    /// Notes of a client that keeps copies what it reads by a command, as far as it keeps that, and what it is to forget since the command
    /// writes it.
    pub(super) fn note_keys(&mut self, command: &Command) {
        let (keeps, tracking) = (self.session.tracking.keeps_next(), &mut self.session.tracking);
        if tracking.wishes.kept.is_none() {
            return;
        }
        let carried_out = || {
            let within = command.transaction.iter().flat_map(|transaction| transaction.unanswered());
            within.chain([command]).map(|command| (command.spec, &command.arguments))
        };
        let reads = |spec: &Spec| spec.access == Access::Read || spec.group == "scripting";
        for (spec, arguments) in carried_out().filter(|(spec, _)| keeps && reads(spec)) {
            spec.keys_of(arguments).for_each(|key| tracking.note(command.number, Access::Read, key));
        }
        for (spec, arguments) in carried_out().filter(|(spec, _)| spec.access == Access::Write) {
            spec.keys_of(arguments).for_each(|key| tracking.note(command.number, Access::Write, key));
        }
    }

    /// Moves messages that the client listens for to the output, as long as it takes them.
    ///
    /// # Errors
    /// It has taken so few that others were lost. As in Redis, the connection ends: a client that notices can connect anew.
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
            let key = notified_key(&delivery.message);
            let may_know = |key: &Bytes| self.session.user.as_ref().is_some_and(|user| user.may_read(key));
            if key.as_ref().is_none_or(may_know) {
                delivered(delivery, self.session.protocol).encode(self.session.protocol, &mut self.replies.output);
            }
        }
        Ok(())
    }

    /// Whether there is something to tell the client that it has not asked for.
    pub(super) fn has_more_to_tell(&self) -> bool {
        self.has_messages() || self.session.tracking.changed.as_ref().is_some_and(|changed| changed.bytes() > 0)
    }

    /// Whether there are messages that may be sent: not before the client has been told that it listens.
    pub(super) fn has_messages(&self) -> bool {
        self.session.may_get_messages()
            && self.client.mailbox.bytes() > 0
            && self.replies.first >= self.session.subscriptions.confirmed_from
    }

    /// Tells a client that keeps copies which of them to forget, or the connection that it has named for that.
    ///
    /// # Errors
    /// As with [messages](Self::encode_messages).
    pub(super) fn encode_forgotten(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let changed = self.session.tracking.changed.as_ref();
        if changed.is_some_and(|changed| changed.is_full()) {
            return Err(io::Error::other(Stall::Messages));
        }
        let hears = changed.is_some() && self.server.store.tells_of_changes();
        while self.replies.output.bytes() < MESSAGES_BYTES_MAX
            && let Some(mut forgotten) = self.session.tracking.poll(cx, self.replies.first, hears)
        {
            if let Forgotten::Keys(keys) = &mut forgotten {
                keys.retain(|key| self.session.user.as_ref().is_some_and(|user| user.may_read(key)));
                if keys.is_empty() {
                    continue;
                }
            }
            let told = match self.session.tracking.wishes.redirect {
                None => Some(vec![Reply::Word("invalidate"), forgotten.into_reply()]),
                Some(id) if self.server.tell_to_forget(id, forgotten) => None,
                Some(_) if std::mem::replace(&mut self.session.tracking.is_broken, true) => None,
                Some(id) => Some(vec![Reply::Word("tracking-redir-broken"), Reply::number(id)]),
            };
            if let Some(told) = told.filter(|_| self.session.protocol == Protocol::Resp3) {
                Reply::Push(told).encode(self.session.protocol, &mut self.replies.output);
            }
        }
        Ok(())
    }
}
