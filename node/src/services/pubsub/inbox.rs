//! What this node has received from one other node, and whether it may have missed anything.
//!
//! A sender acknowledges messages to its clients even while it cannot reach this node. This node therefore has a
//! *doubt* whenever a *run* (one process) of a sender is cut off for long, or is gone without having announced its
//! end. The witnesses of the run's [debts](super::debts) resolve the doubt.
//!
//! Unless w is 1, a run acknowledges messages only after some witness has its statement. A run that no witness has heard from, as in a
//! crash loop, has therefore left no debts.

use super::OUTAGE_MAX;
use annulus_proto::v1::{Hello, Messages, Statement};
use annulus_redis::broker::Gap;
use annulus_replication::ring_state::starts_in;
use prost::Message as _;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a node that is not a member is remembered. It may be in a ring that has not arrived yet.
const RETENTION: Duration = Duration::from_mins(10);
/// How long a sender must seem to be running before its outage is examined again. The delay is needed because a
/// peer that has just started has not yet found the sender to be down.
const RUNNING_MIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Inbox {
    /// The sender's latest run, or zero.
    run: u64,
    /// The number of the next entry of that run.
    pub(super) next: u64,
    /// Whether the run has announced its end.
    pub(super) has_ended: bool,
    /// `latest` is the run that doubts concern, and `previous` is the run before it. A new run becomes `latest`
    /// with its first batch, or at once if there is a gap before it.
    latest: Witnessed,
    previous: Witnessed,
    /// When the last entry was published, at the latest.
    published_at: Option<Instant>,
    /// The open doubt, if any. No entries are accepted until it is resolved, because they might follow a gap.
    pub(super) doubt: Option<Doubt>,
    /// Cancelled when the sender's stream closes.
    stream: Option<CancellationToken>,
    /// Since when the sender may have had entries that it could not send.
    cut_off_since: Option<Instant>,
    /// Since when it seems to run without a stream to this node.
    running_since: Option<Instant>,
    outage: Outage,
    was_member: bool,
    not_member_since: Option<Instant>,
}

/// A run of the sender, or zero, with its latest statement.
#[derive(Default)]
struct Witnessed {
    run: u64,
    statement: Statement,
}

/// The question whether a run has debts to this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Doubt {
    pub(super) run: u64,
    /// The run that has replaced `run`. Equal to `run` if none has.
    pub(super) next_run: u64,
    /// Subscriptions that were made after this time have missed nothing.
    pub(super) until: Instant,
    /// See [`super::debts::missing`].
    pub(super) was_cleared: bool,
    /// Whether keyspace events may be missing. They have no witnesses.
    lacks_events: bool,
    /// The run that had last opened a stream when the doubt arose. The outcome says nothing about the outage of a later run.
    connected_run: u64,
}

/// What is known about the time since any node last reached the sender.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Outage {
    #[default]
    Unexamined,
    /// The sender had no debts. The inquiry is repeated periodically, in case the sender has run unnoticed since.
    Cleared,
    /// The subscribers were disconnected.
    Reported,
}

/// Converts an age that the sender has measured to a local time. The sender's clock may be up to 5 % faster, so
/// the result is the latest time that is possible.
fn before_now(age_ms: u64) -> Instant {
    Instant::now().checked_sub(Duration::from_millis(age_ms - age_ms.div_ceil(16))).unwrap_or_else(Instant::now)
}

impl Inbox {
    /// Records a new stream. If no witness can say what the sender's earlier runs have left, any message up to the
    /// start of the new run may be missing. Returns that start time in this case.
    pub(super) fn open(&mut self, hello: &Hello, stream: CancellationToken) -> Option<Instant> {
        let started = before_now(hello.uptime_ms);
        let is_known = hello.run == self.run || self.start_run(hello.run, started);
        self.stream = Some(stream);
        self.cut_off_since = None;
        self.outage = Outage::Unexamined;
        (!is_known).then_some(started)
    }

    /// Switches to a new run, and raises a doubt unless the run just before it has announced its end. Returns
    /// `false` if no witness can say which debts the earlier runs have left.
    fn start_run(&mut self, run: u64, started: Instant) -> bool {
        let is_next = starts_in(run) == starts_in(self.latest.run) + 1;
        let has_witnessed = self.latest.run != 0;
        let skips_runs = has_witnessed && starts_in(run) > starts_in(self.latest.run) + 1;
        let is_known = (is_next || skips_runs) && self.doubt.is_none();
        if is_known && has_witnessed && (skips_runs || !self.has_ended) {
            let doubt = self.new_doubt();
            // A witness that has restarted meanwhile may have forgotten one of the skipped runs.
            let was_cleared = doubt.was_cleared && !skips_runs;
            self.doubt = Some(Doubt { next_run: run, until: started, was_cleared, ..doubt });
        }
        if !is_known {
            self.witness(run);
        }
        self.run = run;
        self.next = 0;
        self.has_ended = false;
        self.published_at = None;
        is_known
    }

    /// Makes a run the one whose debts later doubts concern.
    fn witness(&mut self, run: u64) {
        self.previous = std::mem::replace(&mut self.latest, Witnessed { run, statement: Statement::default() });
    }

    fn new_doubt(&self) -> Doubt {
        Doubt {
            run: self.latest.run,
            next_run: self.latest.run,
            until: Instant::now(),
            was_cleared: self.outage == Outage::Cleared,
            lacks_events: true,
            connected_run: self.run,
        }
    }

    /// Whether a batch is from the current run, and can be delivered now.
    pub(super) fn accepts(&self, batch: &Messages) -> bool {
        batch.run == self.run && self.doubt.is_none()
    }

    /// Returns the gap before a batch, if there is one, with the time at which it has ended.
    pub(super) fn start_batch(&mut self, batch: &mut Messages) -> Option<(Gap, Instant)> {
        if self.latest.run != batch.run {
            self.witness(batch.run);
        }
        if let Some(statement) = batch.statement.take().filter(|new| new.version > self.latest.statement.version) {
            // Copy it, so that it does not retain the frame in which it has arrived.
            self.latest.statement = Statement::decode(&statement.encode_to_vec()[..]).unwrap_or(*statement);
        }
        let has_gap = batch.follows_gap && batch.first > self.next;
        self.next = self.next.max(batch.first);
        has_gap.then(|| (Gap::from_bytes(&batch.gap), self.published_at(batch.gap_age_ms)))
    }

    /// Returns when the next entry was published, at the latest. The results never decrease, so that a subscriber that gets one entry
    /// gets all later ones.
    pub(super) fn published_at(&mut self, age_ms: u64) -> Instant {
        let estimate = before_now(age_ms);
        *self.published_at.insert(self.published_at.map_or(estimate, |previous| previous.max(estimate)))
    }

    /// Returns the latest statement of `run`. If this node knows of a run after `next_run`, returns instead a
    /// statement that overrides all others, and from which every node concludes that anything may be missing.
    pub(super) fn testify(&self, run: u64, next_run: u64) -> Statement {
        if self.latest.run == run {
            self.latest.statement.clone()
        } else if (self.previous.run, self.latest.run) == (run, next_run) {
            self.previous.statement.clone()
        } else if starts_in(self.latest.run) > starts_in(next_run) {
            Statement { version: u64::MAX, ..Statement::default() }
        } else {
            Statement::default()
        }
    }

    /// Ends the doubt, for which the witnesses have found these messages missing. Returns the whole gap.
    pub(super) fn resolve(&mut self, doubt: Doubt, mut gap: Gap) -> Gap {
        self.doubt = None;
        if doubt.connected_run == self.run && !self.is_connected() {
            self.outage = if gap == Gap::default() { Outage::Cleared } else { Outage::Reported };
        }
        if doubt.lacks_events {
            gap.add(&Gap::of_notifications());
        }
        gap
    }

    /// Raises a doubt if the sender, a member, has been cut off for `OUTAGE_MAX`. A member that is down causes at
    /// most one gap. A member that `may_be_running` keeps causing doubts, because new subscribers miss its
    /// messages too.
    pub(super) fn check_member(&mut self, may_be_running: impl FnOnce() -> bool) {
        self.was_member = true;
        self.not_member_since = None;
        let is_running = !self.is_connected() && may_be_running();
        self.running_since = is_running.then(|| self.running_since.unwrap_or_else(Instant::now));
        if self.running_since.is_some_and(|since| since.elapsed() >= RUNNING_MIN) {
            self.outage = Outage::Unexamined;
        }
        let may_have_crashed = self.run != 0 && !self.has_ended && self.outage != Outage::Reported;
        let is_cut_off = is_running || (may_have_crashed && !self.is_connected());
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or_else(Instant::now));
        if self.doubt.is_none() && self.cut_off_since.take_if(|since| since.elapsed() >= OUTAGE_MAX).is_some() {
            self.doubt = Some(Doubt { lacks_events: self.outage != Outage::Cleared, ..self.new_doubt() });
        }
    }

    /// Checks on a node that is not a member.
    pub(super) fn check_other(&mut self) {
        self.not_member_since.get_or_insert_with(Instant::now);
        if self.doubt.is_none() && !self.is_connected() && std::mem::take(&mut self.was_member) && !self.has_ended
        {
            self.doubt = Some(self.new_doubt());
        }
    }

    /// Whether a sender that is down has left no messages that this node's subscribers still wait for.
    pub(super) fn is_settled(&self) -> bool {
        self.doubt.is_none() && (self.has_ended || self.outage != Outage::Unexamined)
    }

    pub(super) fn is_obsolete(&self) -> bool {
        !self.is_connected() && self.not_member_since.is_some_and(|since| since.elapsed() > RETENTION)
    }

    fn is_connected(&self) -> bool {
        self.stream.as_ref().is_some_and(|closed| !closed.is_cancelled())
    }
}
