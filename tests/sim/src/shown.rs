//! Checks get, put and scan against what their clients were shown, instead of trusting the contexts that nodes return.

use crate::check::{describe, has_concurrent_write};
use crate::history::{Kind, Op, OpId};
use crate::shared::Shared;
use dynamo::object::{Dot, Value};

/// Checks that a context covers an acknowledged value only if a client that was shown the value, or an overwrite, may have replaced it.
/// `no-write-lost` requires every value to survive that no context covers. `ops` are the operations on one key.
pub fn only_shown_values_are_replaced(shared: &Shared, ops: &[&Op]) {
    let (oracle, Some(key)) = (shared.oracle.lock(), ops.first().map(|op| &op.key)) else { return };
    let events: Vec<_> = oracle.events_of(key).collect();
    for (dot, event) in &events {
        let Some(victim) = ops.iter().find(|op| Some(op.id) == event.op && op.acknowledged()) else { continue };
        // Later writes are excused by the first.
        let Some(first) = ops.iter().find(|op| covers(op, *dot)) else { continue };
        // Clocks may be wrong, so an overwrite can have lost to an earlier one.
        let beats = |other: &Value| other.is_overwrite && other.timestamp > event.value.timestamp;
        let has_lost = events.iter().any(|(other_dot, other)| {
            beats(&other.value)
                && (event.value.is_overwrite || other_dot.actor.is_blind())
                && covers(first, *other_dot)
        });
        let may_replace = |op: &&Op| match &op.shown {
            Some(shown) => shown.contains(&victim.id),
            None => may_replace_unseen(op, victim, *dot),
        };
        if !has_lost && !ops.iter().filter(|op| op.id <= first.id).any(may_replace) {
            let message = format!("{} replaces {}, which no client was shown", describe(first), describe(victim));
            shared.report_violation("only-shown-values-replaced", message);
        }
    }
}

/// Checks that a scan lists each value that a read would have to see. `listed` are the values that it has found for its key.
pub fn scan_sees_writes(shared: &Shared, scan: &Op, listed: &[Option<OpId>]) {
    let is_checked = |op: &Op| op.strict || shared.scenario.reads_are_fresh();
    if !is_checked(scan) {
        return;
    }
    let (history, oracle) = (shared.history.lock(), shared.oracle.lock());
    let ops: Vec<&Op> = history.iter().filter(|op| op.key == scan.key).collect();
    let is_before_scan = |op: &Op| op.acknowledged() && op.ended.is_some_and(|ended| ended <= scan.started);
    for write in ops.iter().filter(|op| op.writes_value() && is_checked(op) && is_before_scan(op)) {
        // With wrong clocks, any write without a context may win. `KEYS` omits a key whose latest sibling is any deletion.
        let may_hide = |op: &&Op| match scan.is_resp {
            true => op.kind == Kind::Delete,
            false => {
                op.id != write.id
                    && op.kind != Kind::Get
                    && (op.sent_context.is_none() || oracle.dots_of(write.id).iter().any(|dot| covers(op, *dot)))
            }
        };
        // A resent overwrite is not stored if it finds a later value, even that of a put. The key exists in either case.
        let is_superseded = write.kind == Kind::Overwrite
            && !scan.is_resp
            && oracle.may_be_superseded(write)
            && has_concurrent_write(write, ops.iter().copied());
        if !listed.contains(&Some(write.id)) && !is_superseded && !ops.iter().any(may_hide) {
            shared.report_violation("scans-see-writes", format!("{} misses {}", describe(scan), describe(write)));
        }
    }
}

fn covers(op: &Op, dot: Dot) -> bool {
    op.sent_context.as_ref().is_some_and(|context| context.covers(dot))
}

/// Whether a write may have replaced `victim` although its client's view is not recorded: it is an overwrite, or a scripted write.
fn may_replace_unseen(op: &Op, victim: &Op, dot: Dot) -> bool {
    let has_ended_before = op.acknowledged() && op.ended.is_some_and(|ended| ended < victim.started);
    match op.sent_context {
        Some(_) => covers(op, dot),
        None => op.kind != Kind::Get && op.id != victim.id && !has_ended_before,
    }
}
