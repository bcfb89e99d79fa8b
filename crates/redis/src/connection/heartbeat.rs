//! Sends [heartbeats](HEARTBEAT) to a sidecar while a long command executes.
//!
//! A sidecar fails over if its node stays silent. It cannot tell how long a command should take, because that depends on the data. Nor
//! can it probe the node on another connection, because behind a Service that connection may reach another node.

use super::Connection;
use super::client_timeout::{ClientTimeout, Stall};
use crate::catalogue::table::{Access, Plan};
use crate::clients::ClientIo;
use crate::protocol::HEARTBEAT;
use crate::state::command::Command;
use std::task::Context;
use std::time::Duration;

/// Sidecars of the previous release would pass a heartbeat on to their application.
const SIDECAR_VERSION_MIN: u8 = 4;
/// A quarter of the shortest time after which a sidecar fails over.
const INTERVAL: Duration = Duration::from_millis(500);
/// A read with more arguments than this may be long, even if it takes constant time for each.
const SHORT_READ_ARGUMENTS_MAX: usize = 3;

/// The heartbeats of one connection.
pub(super) struct Heartbeats {
    /// The number of the last command that may be long. Heartbeats are sent until it is answered.
    last_long_command: Option<u64>,
    /// Expires when nothing has been sent for `INTERVAL`.
    silence: ClientTimeout,
}

impl Default for Heartbeats {
    fn default() -> Self {
        Self { last_long_command: None, silence: ClientTimeout::new(INTERVAL, /* progress_bytes_min */ 1) }
    }
}

impl<IO: ClientIo> Connection<'_, IO> {
    /// Sends heartbeats until this command is answered, if it needs them.
    pub(super) fn start_heartbeats(&mut self, command: &Command) {
        if may_be_long(command) && self.io.sidecar_version() >= SIDECAR_VERSION_MIN {
            self.heartbeats.last_long_command = Some(command.number);
        }
    }

    /// Called when the connection can make no progress. Queues a heartbeat if one is due.
    pub(super) fn poll_heartbeat(&mut self, cx: &mut Context<'_>) {
        let replies = &mut self.replies;
        let unanswered = self.heartbeats.last_long_command.filter(|&number| number >= replies.first_unanswered);
        let is_silent = unanswered.is_some() && replies.output.bytes() == 0;
        if self.heartbeats.silence.poll(cx, is_silent.then_some((Stall::Replies, replies.sent_bytes))).is_ready() {
            self.heartbeats.silence.restart();
            replies.output.push(&[HEARTBEAT]);
            cx.waker().wake_by_ref();
        }
    }
}

/// Whether a command may take so long on a working node that a sidecar would fail over.
///
/// A short read, such as `GET`, is late only if its node has a problem, and then the sidecar should repeat it on another node. The
/// sidecar has no timeout for commands that block, or that access all keys.
fn may_be_long(Command { spec, plan, arguments, .. }: &Command) -> bool {
    match spec.access {
        _ if *plan == Plan::Blocking => false,
        Access::Read => !spec.fast || arguments.len() > SHORT_READ_ARGUMENTS_MAX,
        Access::Write => true,
        Access::None | Access::All => false,
    }
}
