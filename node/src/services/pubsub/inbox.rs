//! What this node has received from one other node, and whether it may have missed anything.
//!
//! A sender acknowledges messages to its clients even while it cannot reach this node. If it then crashes, nobody knows of them. So
//! every run of a sender that has not announced its end counts as a gap.

use super::OUTAGE_MAX;
use annulus_proto::v1::Messages;
use annulus_replication::fault_injection;
use annulus_replication::ring_state::starts_in;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a node that is not a member is remembered. It may be in a ring that has not arrived yet.
const RETENTION: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct Inbox {
    /// The sender's latest run, or zero.
    run: u64,
    /// The number of the next entry of that run.
    pub(super) next: u64,
    /// Whether the run has announced its end. Also true for a sender of version 0.8.0 or earlier, which never does.
    pub(super) has_ended: bool,
    /// Cancelled when the sender's stream closes.
    stream: Option<CancellationToken>,
    /// Since when the sender may have had entries that it could not send.
    cut_off_since: Option<Instant>,
    /// Whether that has already counted as a gap.
    is_outage_reported: bool,
    was_member: bool,
    not_member_since: Option<Instant>,
}

impl Inbox {
    /// Records a new stream. Returns whether there is a gap.
    pub(super) fn open(&mut self, run: u64, stream: CancellationToken) -> bool {
        (self.stream, self.cut_off_since, self.is_outage_reported) = (Some(stream), None, false);
        if run == self.run && run != 0 {
            return false;
        }
        let is_next_run = run == 0 || starts_in(run) == starts_in(self.run) + 1;
        let is_complete = is_next_run && (self.has_ended || self.run == 0);
        (self.run, self.next, self.has_ended) = (run, 0, run == 0);
        !is_complete && !fault_injection::is_enabled("crash-of-publisher-ignored")
    }

    /// Returns whether there is a gap before a batch, or `None` if the batch is from an earlier run.
    pub(super) fn start_batch(&mut self, batch: &Messages) -> Option<bool> {
        (batch.run == self.run).then(|| {
            let has_gap = batch.follows_gap && batch.first > self.next;
            self.next = self.next.max(batch.first);
            has_gap
        })
    }

    /// Checks on a member, and returns whether there is a gap. One that is down causes one gap. One that `may_be_running` keeps
    /// causing them, because new subscribers miss its messages too.
    pub(super) fn check_member(&mut self, may_be_running: impl FnOnce() -> bool) -> bool {
        (self.was_member, self.not_member_since) = (true, None);
        let may_have_crashed = self.run != 0 && !self.has_ended && !self.is_outage_reported;
        let is_cut_off = !self.is_connected() && (may_have_crashed || may_be_running());
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or_else(Instant::now));
        let has_gap = self.cut_off_since.take_if(|since| since.elapsed() >= OUTAGE_MAX).is_some();
        self.is_outage_reported |= has_gap;
        has_gap
    }

    /// Checks on a node that is not a member, and returns whether there is a gap.
    pub(super) fn check_other(&mut self) -> bool {
        self.not_member_since.get_or_insert_with(Instant::now);
        !self.is_connected() && std::mem::take(&mut self.was_member) && !self.has_ended
    }

    pub(super) fn is_obsolete(&self) -> bool {
        !self.is_connected() && self.not_member_since.is_some_and(|since| since.elapsed() > RETENTION)
    }

    fn is_connected(&self) -> bool {
        self.stream.as_ref().is_some_and(|closed| !closed.is_cancelled())
    }
}
