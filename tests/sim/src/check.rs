//! The invariants that the simulation checks: for each reply to a client, for the nodes' disks, and at the end of a run.
//!
//! A *context* is a version vector, which *covers* the dots that it has seen. The *oracle* is the reference model: it knows the dots
//! of each operation, which dots were replaced, and which were garbage-collected. A *strict* operation does not count fallbacks
//! towards its quorum. An `Overwrite` replaces all siblings that its coordinator has, and a `Put` only those that the client's context
//! covers; `writes_value` is true for both.

use crate::copies::is_deleted;
use crate::freshness;
use crate::history::{Kind, Op, Outcome};
use crate::refusals;
use crate::scenario::NODES_MAX;
use crate::shared::{MissedWrite, Shared};
use crate::shown;
use crate::updates;
use annulus_replication::ring_state::RING_KEY;
use annulus_replication::storage::Keyspace;
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{Context, Dot, Object};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Phase, RingView, from_json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use uuid::Uuid;

/// How far a node's timestamps may be ahead of its wall clock: the maximum drift, plus a margin for the logical counter.
const CLOCK_SLACK_MS: u64 = Clock::DRIFT_MAX_MS + 1000;

/// A read may miss a write that is being garbage-collected, because reads see a removal before it is committed. The miss is
/// accepted only if the removal is committed at most this long after the read.
const REMOVAL_COMMIT_DELAY_MAX: Duration = Duration::from_millis(500);

/// Checks a reply at the moment at which the client receives it.
pub fn reply(shared: &Shared, op: &Op) {
    match &op.outcome {
        Outcome::Written => durable_when_acknowledged(shared, op),
        Outcome::Read { values, .. } => {
            nothing_invented(shared, op, values);
            strict_read_sees_strict_writes(shared, op);
        }
        Outcome::Unknown | Outcome::Refused(_) | Outcome::Failed(_) => {}
    }
}

/// Checks that a write is synced to w disks when it is acknowledged. Disks destroyed since the write started count towards w.
fn durable_when_acknowledged(shared: &Shared, op: &Op) {
    let w = usize::from(shared.scenario.quorums.w);
    let lost = shared.disks_lost.load(Ordering::Relaxed).saturating_sub(op.disks_lost) as usize;
    let disks = shared.contexts_on_disks(&op.key);
    let Some(copies) = count_copies(shared, op, &disks).filter(|copies| copies + lost < w) else {
        // The write needs no more copies, but some may be hints of a failed attempt. `lists_hold_writes` does not
        // count hints, so if too few replicas have the write, record any write that has superseded it there.
        if op.strict
            && let Some(view) = shared.view()
            && let Some(placement) = view.placement(view.partition(view.token(&op.key)))
            && let replicas = contexts_in_list(shared, &view, &placement.preference, &op.key)
            && count_copies(shared, op, &replicas).is_some_and(|copies| copies < w)
        {
            record_superseding_write(shared, op, &replicas, w);
        }
        return;
    };
    if record_superseding_write(shared, op, &disks, w.saturating_sub(lost)) {
        return;
    }
    log_writes_of_key(shared, op, &disks);
    let message = format!("{} is acknowledged and on {copies} disks, not on {w}", describe(op));
    shared.report_violation("durable-when-acknowledged", message);
}

/// Looks for a concurrent write that has superseded the overwrite `op`, records it in the oracle, and returns
/// whether there is one. A retried overwrite is not stored again once it has been superseded, so the superseding
/// write must be on `needed` disks instead.
fn record_superseding_write(shared: &Shared, op: &Op, disks: &[Vec<Context>], needed: usize) -> bool {
    if op.kind != Kind::Overwrite || !has_concurrent_write(op, shared.history.lock().iter()) {
        return false;
    }
    let is_durable = |&dot: &Dot| {
        disks.iter().filter(|contexts| contexts.iter().any(|seen| seen.covers(dot))).count() >= needed
    };
    let later = shared.oracle.lock().later_than(op).find(is_durable);
    later.map(|later| shared.oracle.lock().supersede(op.id, later)).is_some()
}

fn contexts_in_list(shared: &Shared, view: &RingView, list: &[MemberIndex], key: &Bytes) -> Vec<Vec<Context>> {
    let copies = copies_in_list(shared, view, list, key).into_iter();
    copies.filter_map(|(_, object)| Some(vec![Object::decode(object?).ok()?.context()])).collect()
}

fn log_writes_of_key(shared: &Shared, op: &Op, disks: &[Vec<Context>]) {
    for other in shared.history.lock().iter().filter(|other| other.key == op.key && other.kind != Kind::Get) {
        shared.trace.log(|| format!("{}: {:?}", describe(other), other.outcome));
    }
    for (dot, event) in shared.oracle.lock().events_of(&op.key) {
        shared.trace.log(|| format!("{dot:?} is {:?} at {:?}", event.op, event.value.timestamp));
    }
    shared.trace.log(|| format!("the disks have {disks:?}"));
}

/// Checks that each acknowledged write is still on w disks. Disks destroyed since the write started count towards w.
pub fn still_durable(shared: &Shared) {
    let w = usize::from(shared.scenario.quorums.w);
    let destroyed = shared.disks_lost.load(Ordering::Relaxed);
    for (key, writes) in acknowledged_puts(shared) {
        let disks = shared.contexts_on_disks(&key);
        for op in writes {
            let lost = destroyed.saturating_sub(op.disks_lost) as usize;
            let copies = count_copies(shared, &op, &disks).unwrap_or(w);
            if copies + lost < w {
                let message = format!("{} was acknowledged and is on {copies} disks, not on {w}", describe(&op));
                return shared.report_violation("stays-durable", message);
            }
        }
    }
}

/// Checks that every read quorum of a key's preference list includes a disk with each acknowledged strict write. Also checks the
/// *retiring* list, the old list of a partition that has just moved, because coordinators with an older ring still read from it.
pub fn lists_hold_writes(shared: &Shared) {
    let Some(view) = shared.view().filter(|_| shared.disks_lost.load(Ordering::Relaxed) == 0) else { return };
    for (key, writes) in acknowledged_puts(shared) {
        let Some(placement) = view.placement(view.partition(view.token(&key))) else { continue };
        let retiring = placement.pending.iter().filter(|pending| pending.phase == Phase::Retiring);
        for list in retiring.map(|pending| &pending.list).chain([&placement.preference]) {
            let disks = contexts_in_list(shared, &view, list, &key);
            let (read_quorum, _) = view.ring().quorums.for_list(list.len());
            let needed = list.len() + 1 - read_quorum;
            for op in writes.iter().filter(|op| op.strict) {
                if let Some(copies) = count_copies(shared, op, &disks).filter(|copies| *copies < needed) {
                    log_writes_of_key(shared, op, &disks);
                    let (op, epoch) = (describe(op), view.epoch());
                    let message = format!("in epoch {epoch}, {op} is on {copies} of {list:?}, but needs {needed}");
                    return shared.report_violation("read-quorums-have-writes", message);
                }
            }
        }
    }
}

fn acknowledged_puts(shared: &Shared) -> BTreeMap<Bytes, Vec<Op>> {
    let mut by_key = BTreeMap::<Bytes, Vec<Op>>::new();
    for op in shared.history.lock().iter().filter(|op| op.acknowledged() && op.writes_value()) {
        by_key.entry(op.key.clone()).or_default().push(op.clone());
    }
    by_key
}

/// Checks a timestamp that `node` has given to a new key. It may exceed the highest time that the node's own wall clock has shown
/// by at most `CLOCK_SLACK_MS`, even if another node's clock is far ahead.
pub fn new_timestamp(shared: &Shared, node: usize, timestamp: u64) {
    let issued_ms = Hlc(timestamp).millis();
    let highest_of = |node| shared.wall_ms(node).max(shared.highest_wall_ms(node));
    let mut clocks: [u64; NODES_MAX] = std::array::from_fn(highest_of);
    clocks.sort_unstable();
    // With clock guarding, a node may adopt the time of a majority. A majority has at least two nodes, so the
    // second-highest clock is allowed too.
    let highest = highest_of(node).max(if shared.scenario.guards_clock { clocks[NODES_MAX - 2] } else { 0 });
    let limit = highest + CLOCK_SLACK_MS;
    if issued_ms > limit {
        let message =
            format!("n-{node} gives a new key a timestamp {} ms ahead of its clock", issued_ms - highest);
        shared.report_violation("timestamps-near-wall-clock", message);
    }
}

/// Checks that a node has synced the ring whose `epoch` it reports. Epoch 0 means that it has no ring. A rebalance advances on these
/// reports, so a node that restarted with an older ring would use obsolete preference lists.
pub fn ring_is_durable(shared: &Shared, node: usize, incarnation: Uuid, epoch: u64) {
    let Some(disk) = shared.disk_of(node, incarnation).filter(|_| epoch > 0) else { return };
    let stored = disk.synced(Keyspace::Meta, RING_KEY).and_then(|json| from_json(&json).ok());
    let stored = stored.map_or(0, |ring| ring.epoch);
    if stored < epoch {
        shared.report_violation(
            "reported-ring-is-durable",
            format!("n-{node} reports epoch {epoch} but has epoch {stored} on its disk"),
        );
    }
}

/// Counts the disks that have the write `op`. For each disk, `disks` has the contexts of the key's object and of its hints. Returns
/// `None` if the disks need not show the write, for example because it has been garbage-collected.
fn count_copies(shared: &Shared, op: &Op, disks: &[Vec<Context>]) -> Option<usize> {
    let count = |has_write: &dyn Fn(&Context) -> bool| {
        disks.iter().filter(|contexts| contexts.iter().any(has_write)).count()
    };
    // A disk has a deletion if it has seen all dots that the client asked to delete.
    if !op.writes_value() {
        let sent_context = op.sent_context.as_ref()?;
        let sent_context = shared.oracle.lock().without_collected(&op.key, sent_context);
        return (!sent_context.is_empty())
            .then(|| count(&|seen| sent_context.iter().all(|(actor, counter)| seen.get(actor) >= counter)));
    }
    let dots = shared.oracle.lock().dots_of(op.id).to_vec();
    if dots.is_empty() && has_concurrent_write(op, shared.history.lock().iter()) {
        return None;
    }
    if dots.iter().any(|dot| shared.oracle.lock().is_collected(&op.key, *dot)) {
        return None;
    }
    Some(count(&|seen| dots.iter().any(|dot| seen.covers(*dot))))
}

/// Whether any write in `all` is concurrent with `op`. Such a write may have replaced `op` before any disk stored `op`.
pub(crate) fn has_concurrent_write<'a>(op: &Op, mut all: impl Iterator<Item = &'a Op>) -> bool {
    all.any(|other| {
        let started_before_op_ended = op.ended.is_none_or(|ended| other.started <= ended);
        let ended_after_op_started = other.ended.is_none_or(|ended| ended >= op.started);
        other.id != op.id
            && other.key == op.key
            && other.kind != Kind::Get
            && started_before_op_ended
            && ended_after_op_started
    })
}

/// Checks that each value read comes from a write to this key that had already started.
fn nothing_invented(shared: &Shared, op: &Op, values: &[Option<crate::history::OpId>]) {
    let history = shared.history.lock();
    for value in values {
        let write = value.and_then(|id| history.get(id.0 as usize));
        if !write.is_some_and(|write| write.writes_value() && write.key == op.key) {
            shared.report_violation(
                "only-written-values-read",
                format!("{} shows a value that nobody wrote: {value:?}", describe(op)),
            );
        }
    }
}

/// Checks that a strict read sees each strict write that was acknowledged before the read started, or a later write that replaced
/// it (r + w > n). Non-strict operations are checked too if the scenario has no sloppy quorums, or only one fault at a time.
fn strict_read_sees_strict_writes(shared: &Shared, op: &Op) {
    let Outcome::Read { values, context: seen } = &op.outcome else { return };
    if seen.is_none() && op.is_resp {
        return;
    }
    let is_checked = |op: &Op| op.strict || shared.scenario.reads_are_fresh();
    if !is_checked(op) {
        return;
    }
    let history = shared.history.lock();
    let before = history.iter().filter(|write| {
        write.key == op.key
            && is_checked(write)
            && write.acknowledged()
            && write.ended.is_some_and(|ended| ended <= op.started)
    });
    let oracle = shared.oracle.lock();
    for write in before {
        if let Some(seen) = seen.as_ref().filter(|_| write.writes_value()) {
            let dots = oracle.dots_of(write.id);
            if !dots.is_empty() && !dots.iter().any(|dot| seen.covers(*dot)) {
                let message = format!("{} does not see {}", describe(op), describe(write));
                let (key, dots, read_at) = (op.key.clone(), dots.to_vec(), op.ended.unwrap_or_default());
                // `final_state` reports this as a violation, unless the write turns out to have been garbage-collected.
                shared.missed_writes.lock().push(MissedWrite { key, dots, read_at, message });
            }
        }
        let Some(sent_context) = &write.sent_context else { continue };
        let replaced = |value: &&crate::history::OpId| {
            let dots = oracle.dots_of(**value);
            !dots.is_empty() && dots.iter().all(|dot| sent_context.covers(*dot))
        };
        if let Some(old) = values.iter().flatten().find(replaced) {
            let message = format!("{} still shows {old:?}, replaced by {}", describe(op), describe(write));
            shared.report_violation("strict-read", message);
        }
    }
}

/// Returns, for each key, the objects on its replicas in the order of the preference list.
#[must_use]
pub fn replica_copies_by_key(shared: &Shared) -> BTreeMap<Bytes, Vec<(usize, Option<Bytes>)>> {
    let mut keys: BTreeSet<Bytes> = shared.history.lock().iter().map(|op| op.key.clone()).collect();
    keys.extend(shared.updates.lock().iter().map(|update| update.key.clone()));
    keys.into_iter().map(|key| (key.clone(), replica_copies(shared, &key))).collect()
}

/// Returns the node and the durable copy of the key for each replica, in the order of the preference list.
#[must_use]
pub fn replica_copies(shared: &Shared, key: &[u8]) -> Vec<(usize, Option<Bytes>)> {
    let Some(view) = shared.view() else { return Vec::new() };
    let Some(placement) = view.placement(view.partition(view.token(key))) else { return Vec::new() };
    copies_in_list(shared, &view, &placement.preference, key)
}

fn copies_in_list(
    shared: &Shared,
    view: &RingView,
    list: &[MemberIndex],
    key: &[u8],
) -> Vec<(usize, Option<Bytes>)> {
    let pods = shared.pods.lock();
    let volume_of = |incarnation| {
        let has_volume =
            |pod: &crate::shared::Pod| pod.volume.as_ref().is_some_and(|v| v.incarnation == incarnation);
        let node = pods.iter().position(has_volume)?;
        Some((node, pods[node].volume.clone()?))
    };
    let storage_key = annulus_replication::replica::storage_key(view.token(key), key);
    let objects = list.iter().filter_map(|&member| {
        let (node, volume) = volume_of(view.member(member)?.incarnation)?;
        Some((node, volume.disk.synced(Keyspace::Data, &storage_key)))
    });
    objects.collect()
}

/// Checks at the end of a run that all replicas of a key have the same object, and that it contains exactly the writes that were
/// not replaced.
pub fn final_state(shared: &Shared) {
    // Other workloads have their own checks.
    updates::check_final_state(shared);
    freshness::check_final_state(shared);
    refusals::check_final_state(shared);
    for message in shared.oracle.lock().take_invalid_objects() {
        shared.report_violation("dots-are-unique", message);
    }
    for message in shared.oracle.lock().take_wrongly_shrunk() {
        shared.report_violation("only-expired-values-shrink", message);
    }
    for message in shared.oracle.lock().take_dropped() {
        shared.report_violation("dropped-data-has-other-copies", message);
    }
    for message in shared.oracle.lock().take_undelivered() {
        shared.report_violation("hints-are-delivered", message);
    }
    for MissedWrite { key, dots, read_at, message } in std::mem::take(&mut *shared.missed_writes.lock()) {
        let deadline = read_at + REMOVAL_COMMIT_DELAY_MAX;
        if !dots.iter().any(|dot| shared.oracle.lock().is_collected_by(&key, *dot, deadline)) {
            shared.report_violation("strict-read", message);
        }
    }
    let history = shared.history.lock().clone();
    for (key, objects) in replica_copies_by_key(shared) {
        // Ignore metadata that is being garbage-collected: only some replicas may have removed it so far.
        let without_garbage = |object: Bytes| {
            let Ok(decoded) = Object::decode(object.clone()) else { return Some(object) };
            let oracle = shared.oracle.lock();
            let is_garbage = is_deleted(&decoded) && oracle.without_collected(&key, &decoded.context()).is_empty();
            (!is_garbage).then(|| oracle.without_collected_entries(&key, &decoded).encode())
        };
        let objects: Vec<(usize, Option<Bytes>)> =
            objects.into_iter().map(|(node, object)| (node, object.and_then(without_garbage))).collect();
        let Some((_, first)) = objects.first() else { continue };
        if let Some((node, _)) = objects.iter().find(|(_, object)| object != first) {
            let message = format!(
                "n-{node} has a different object for {key:?} than n-{}: {}",
                objects[0].0,
                describe_copies(&objects)
            );
            shared.report_violation("replicas-equal", message);
        }
        let merged = objects.iter().filter_map(|(_, object)| Object::decode(object.clone()?).ok());
        let merged = merged.fold(Object::default(), |all, object| all.merge(&object));
        let ops: Vec<&Op> = history.iter().filter(|op| op.key == key).collect();
        siblings_are_correct(shared, &ops, &merged);
        shown::only_shown_values_are_replaced(shared, &ops);
    }
}

/// Checks that each acknowledged write is in `object` unless it was replaced, and that no sibling has an acknowledged replacement.
fn siblings_are_correct(shared: &Shared, ops: &[&Op], object: &Object) {
    let oracle = shared.oracle.lock();
    let present: BTreeSet<Dot> = object.siblings().map(|(dot, _)| dot).collect();
    for op in ops.iter().filter(|op| op.acknowledged() && op.writes_value()) {
        let dots = oracle.dots_of(op.id);
        if dots.is_empty() && has_concurrent_write(op, ops.iter().copied()) {
            continue;
        }
        let has_lost = |dot| {
            (op.kind == Kind::Overwrite && oracle.is_collected_with_later_tombstone(&op.key, dot))
                || (oracle.is_collected(&op.key, dot) && oracle.has_later_blind_overwrite(&op.key, dot))
        };
        if !dots.iter().any(|dot| present.contains(dot) || oracle.is_replaced(*dot, ops) || has_lost(*dot)) {
            let events: Vec<_> = oracle.events_of(&op.key).collect();
            let message = format!("{} was acknowledged and is gone; the key's events: {events:?}", describe(op));
            shared.report_violation("no-write-lost", message);
        }
        // An acknowledged put must be visible. The only exception is a later overwrite whose coordinator could
        // reach no replica, which may hide the put.
        let is_hidden = |(dot, value)| {
            dots.contains(&dot)
                && object.current_siblings().all(|current| current != value)
                && !oracle.has_later_blind_overwrite(&op.key, dot)
        };
        if op.kind == Kind::Put && object.siblings().any(is_hidden) {
            shared.report_violation("no-write-lost", format!("{} was acknowledged and is hidden", describe(op)));
        }
    }
    for (dot, value) in object.siblings() {
        if let Some(op) = oracle.acknowledged_replacement(dot, ops) {
            let message = format!("{value:?} at {dot:?} survives, although {} replaced it", describe(op));
            shared.report_violation("no-resurrection", message);
        }
    }
}

fn describe_copies(objects: &[(usize, Option<Bytes>)]) -> String {
    let descriptions = objects.iter().map(|(node, object)| {
        let object = object.clone().map(Object::decode);
        format!("n-{node}: {object:?}")
    });
    descriptions.collect::<Vec<_>>().join(" | ")
}

/// Names an operation in a report.
pub(crate) fn describe(op: &Op) -> String {
    let strict = if op.strict { "strict " } else { "" };
    let key = String::from_utf8_lossy(&op.key);
    let ended = op.ended.unwrap_or_default().as_secs_f64();
    let kind = match op.kind {
        Kind::Get => "get",
        Kind::Put => "put",
        Kind::Overwrite => "overwrite",
        Kind::Delete => "delete",
    };
    format!("{strict}{kind} #{} of {key} ({:.3} to {ended:.3})", op.id.0, op.started.as_secs_f64())
}
