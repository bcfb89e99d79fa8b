//! The checkers: invariants for each reply to a client, and for the end of a run.

use crate::answered;
use crate::changes;
use crate::history::{Kind, Op, Outcome};
use crate::holdings::is_deleted;
use crate::shared::{Shared, Unseen};
use annulus_node::ring_state::RING_KEY;
use annulus_node::storage::Space;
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

/// How long after a read has missed a tombstone it may be removed from the disk. Reads already see removals that are not
/// committed yet.
const COLLECTED_WITHIN: Duration = Duration::from_millis(500);

/// Checks a reply at the moment at which the client receives it.
pub fn answered(shared: &Shared, op: &Op) {
    match &op.outcome {
        Outcome::Written => durable_when_acknowledged(shared, op),
        Outcome::Read { values, .. } => {
            nothing_invented(shared, op, values);
            strict_read_sees_strict_writes(shared, op);
        }
        Outcome::Unknown | Outcome::Failed(_) => {}
    }
}

/// Checks that a write is synced to w disks when it is acknowledged.
fn durable_when_acknowledged(shared: &Shared, op: &Op) {
    let w = usize::from(shared.scenario.quorums.w);
    let lost = shared.disks_lost.load(Ordering::Relaxed).saturating_sub(op.disks_lost) as usize;
    let disks = shared.seen_by_disks(&op.key);
    let Some(copies) = copies_of(shared, op, &disks).filter(|copies| copies + lost < w) else { return };
    // A repeated overwrite is not stored again if a concurrent write has superseded it. Then that write must be durable.
    if op.kind == Kind::Overwrite && has_concurrent_write(op, shared.history.lock().iter()) {
        let is_durable = |&dot: &Dot| {
            disks.iter().filter(|contexts| contexts.iter().any(|seen| seen.covers(dot))).count() + lost >= w
        };
        let later = shared.oracle.lock().later_than(op).find(is_durable);
        if let Some(later) = later {
            return shared.oracle.lock().supersede(op.id, later);
        }
    }
    let what = format!("{} is acknowledged and on {copies} disks, not on {w}", describe(op));
    shared.find("durable-when-acknowledged", what);
}

/// Checks that each acknowledged write is still on w disks, minus those destroyed since.
pub fn still_durable(shared: &Shared) {
    let w = usize::from(shared.scenario.quorums.w);
    let destroyed = shared.disks_lost.load(Ordering::Relaxed);
    for (key, writes) in acknowledged_puts(shared) {
        let disks = shared.seen_by_disks(&key);
        for op in writes {
            let lost = destroyed.saturating_sub(op.disks_lost) as usize;
            let copies = copies_of(shared, &op, &disks).unwrap_or(w);
            if copies + lost < w {
                let what = format!("{} was acknowledged and is on {copies} disks, not on {w}", describe(&op));
                return shared.find("stays-durable", what);
            }
        }
    }
}

/// Checks that every read quorum of a serving preference list has each acknowledged strict write on a disk. This includes
/// retiring lists, which still serve coordinators with an older ring.
pub fn lists_hold_writes(shared: &Shared) {
    let Some(view) = shared.view().filter(|_| shared.disks_lost.load(Ordering::Relaxed) == 0) else { return };
    for (key, writes) in acknowledged_puts(shared) {
        let Some(placement) = view.placement(view.partition(view.token(&key))) else { continue };
        let retiring = placement.pending.iter().filter(|pending| pending.phase == Phase::Retiring);
        for list in retiring.map(|pending| &pending.list).chain([&placement.preference]) {
            let disks: Vec<Vec<Context>> = copies_in_list(shared, &view, list, &key)
                .into_iter()
                .filter_map(|(_, object)| Some(vec![Object::decode(object?).ok()?.context()]))
                .collect();
            let needed = list.len() + 1 - view.ring().quorums.of_list(list.len()).0;
            for op in writes.iter().filter(|op| op.strict) {
                if let Some(copies) = copies_of(shared, op, &disks).filter(|copies| *copies < needed) {
                    let (op, epoch) = (describe(op), view.epoch());
                    let what = format!("in epoch {epoch}, {op} is at {copies} of {list:?}, not at {needed}");
                    return shared.find("lists-hold-writes", what);
                }
            }
        }
    }
}

fn acknowledged_puts(shared: &Shared) -> BTreeMap<Bytes, Vec<Op>> {
    let mut by_key = BTreeMap::<Bytes, Vec<Op>>::new();
    for op in shared.history.lock().iter().filter(|op| op.acknowledged() && op.is_put()) {
        by_key.entry(op.key.clone()).or_default().push(op.clone());
    }
    by_key
}

/// Checks that another node's wrong clock has not advanced this node's timestamps. They must be close to the highest time that
/// its own wall clock has shown.
pub fn timestamp_given(shared: &Shared, slot: usize, timestamp: u64) {
    let given = Hlc(timestamp).millis();
    let highest = shared.wall_ms(slot).max(shared.highest_wall_ms(slot));
    let most = highest + CLOCK_SLACK_MS;
    if given > most {
        let what = format!("n-{slot} gives a new key a timestamp {} ms ahead of its clock", given - highest);
        shared.find("clocks-stay-near", what);
    }
}

/// Checks that the ring that a node reports is on its disk. Rebalancing advances on these reports, so a node that restarted with
/// an older ring would use obsolete preference lists.
pub fn ring_is_durable(shared: &Shared, slot: usize, incarnation: Uuid, epoch: u64) {
    let Some(disk) = shared.disk_of(slot, incarnation).filter(|_| epoch > 0) else { return };
    let stored = disk.synced(Space::Meta, RING_KEY).and_then(|json| from_json(&json).ok());
    let stored = stored.map_or(0, |ring| ring.epoch);
    if stored < epoch {
        shared
            .find("ring-on-disk", format!("n-{slot} serves by epoch {epoch} and has epoch {stored} on its disk"));
    }
}

/// Counts the disks that have a write, given the contexts of each disk's object and hints for the key. Returns `None` if that
/// cannot be determined.
fn copies_of(shared: &Shared, op: &Op, disks: &[Vec<Context>]) -> Option<usize> {
    let count = |has: &dyn Fn(&Context) -> bool| disks.iter().filter(|contexts| contexts.iter().any(has)).count();
    if !op.is_put() {
        let given = op.given.as_ref()?;
        let given = shared.oracle.lock().without_collected(&op.key, given);
        return (!given.is_empty())
            .then(|| count(&|seen| given.iter().all(|(actor, counter)| seen.get(actor) >= counter)));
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

/// Whether any write in `all` is concurrent with `op`. Such a write may have replaced `op` before any disk stored it.
fn has_concurrent_write<'a>(op: &Op, mut all: impl Iterator<Item = &'a Op>) -> bool {
    all.any(|other| {
        let begun_in_time = op.ended.is_none_or(|ended| other.began <= ended);
        let ended_in_time = other.ended.is_none_or(|ended| ended >= op.began);
        other.id != op.id && other.key == op.key && other.kind != Kind::Get && begun_in_time && ended_in_time
    })
}

/// Checks that each value read comes from a write to this key that had already started.
fn nothing_invented(shared: &Shared, op: &Op, values: &[Option<crate::history::OpId>]) {
    let history = shared.history.lock();
    for value in values {
        let write = value.and_then(|id| history.get(id.0 as usize));
        if !write.is_some_and(|write| write.is_put() && write.key == op.key) {
            shared
                .find("nothing-invented", format!("{} shows a value that nobody wrote: {value:?}", describe(op)));
        }
    }
}

/// Checks that a strict read sees every strict write acknowledged before it started, or a write that replaced it (r + w > n).
/// With at most one faulty node, this applies to all reads and writes.
fn strict_read_sees_strict_writes(shared: &Shared, op: &Op) {
    let Outcome::Read { values, context: Some(seen) } = &op.outcome else { return };
    let counts = |op: &Op| op.strict || shared.scenario.reads_are_fresh();
    if !counts(op) {
        return;
    }
    let history = shared.history.lock();
    let before = history.iter().filter(|write| {
        write.key == op.key
            && counts(write)
            && write.acknowledged()
            && write.ended.is_some_and(|at| at <= op.began)
    });
    let oracle = shared.oracle.lock();
    for write in before {
        if write.is_put() {
            let dots = oracle.dots_of(write.id);
            if !dots.is_empty() && !dots.iter().any(|dot| seen.covers(*dot)) {
                let what = format!("{} does not see {}", describe(op), describe(write));
                let (key, dots, at) = (op.key.clone(), dots.to_vec(), op.ended.unwrap_or_default());
                shared.unseen.lock().push(Unseen { key, dots, at, what });
            }
        }
        let Some(given) = &write.given else { continue };
        let replaced = |value: &&crate::history::OpId| {
            let dots = oracle.dots_of(**value);
            !dots.is_empty() && dots.iter().all(|dot| given.covers(*dot))
        };
        if let Some(old) = values.iter().flatten().find(replaced) {
            let what = format!("{} still shows {old:?}, replaced by {}", describe(op), describe(write));
            shared.find("strict-read", what);
        }
    }
}

/// Returns, for each key, the objects on its replicas in the order of the preference list.
#[must_use]
pub fn objects_of_holders(shared: &Shared) -> BTreeMap<Bytes, Vec<(usize, Option<Bytes>)>> {
    let mut keys: BTreeSet<Bytes> = shared.history.lock().iter().map(|op| op.key.clone()).collect();
    keys.extend(shared.changes.lock().iter().map(|change| change.key.clone()));
    keys.into_iter().map(|key| (key.clone(), copies_of_holders(shared, &key))).collect()
}

/// Returns the node slot and the durable copy of the key for each replica, in the order of the preference list.
#[must_use]
pub fn copies_of_holders(shared: &Shared, key: &[u8]) -> Vec<(usize, Option<Bytes>)> {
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
    let slots = shared.slots.lock();
    let volume_of = |incarnation| {
        let has = |slot: &crate::shared::Slot| slot.volume.as_ref().is_some_and(|v| v.incarnation == incarnation);
        let slot = slots.iter().position(has)?;
        Some((slot, slots[slot].volume.clone()?))
    };
    let storage_key = annulus_node::replica::storage_key(view.token(key), key);
    let objects = list.iter().filter_map(|&member| {
        let (slot, volume) = volume_of(view.member(member)?.incarnation)?;
        Some((slot, volume.disk.synced(Space::Data, &storage_key)))
    });
    objects.collect()
}

/// Checks at the end of a run that all replicas of a key have the same object, and that it contains exactly the writes that were
/// not replaced.
pub fn at_the_end(shared: &Shared) {
    changes::at_the_end(shared);
    answered::at_the_end(shared);
    for what in shared.oracle.lock().take_faults() {
        shared.find("one-dot-one-value", what);
    }
    for what in shared.oracle.lock().take_dropped() {
        shared.find("left-elsewhere", what);
    }
    for what in shared.oracle.lock().take_undelivered() {
        shared.find("hints-are-delivered", what);
    }
    for Unseen { key, dots, at, what } in std::mem::take(&mut *shared.unseen.lock()) {
        let by = at + COLLECTED_WITHIN;
        if !dots.iter().any(|dot| shared.oracle.lock().is_collected_by(&key, *dot, by)) {
            shared.find("strict-read", what);
        }
    }
    let history = shared.history.lock().clone();
    for (key, objects) in objects_of_holders(shared) {
        // Ignore metadata that is being garbage-collected: only some replicas may have removed it so far.
        let left = |object: Bytes| {
            let Ok(decoded) = Object::decode(object.clone()) else { return Some(object) };
            let oracle = shared.oracle.lock();
            let is_gone = is_deleted(&decoded) && oracle.without_collected(&key, &decoded.context()).is_empty();
            (!is_gone).then(|| oracle.without_notes(&key, &decoded).encode())
        };
        let objects: Vec<(usize, Option<Bytes>)> =
            objects.into_iter().map(|(slot, object)| (slot, object.and_then(left))).collect();
        let Some((_, first)) = objects.first() else { continue };
        if let Some((slot, _)) = objects.iter().find(|(_, object)| object != first) {
            let what =
                format!("n-{slot} has another object of {key:?} than n-{}: {}", objects[0].0, versions(&objects));
            shared.find("replicas-equal", what);
        }
        let merged = objects.iter().filter_map(|(_, object)| Object::decode(object.clone()?).ok());
        let merged = merged.fold(Object::default(), |all, object| all.merge(&object));
        let ops: Vec<&Op> = history.iter().filter(|op| op.key == key).collect();
        exactly_the_siblings(shared, &ops, &merged);
    }
}

fn exactly_the_siblings(shared: &Shared, ops: &[&Op], object: &Object) {
    let oracle = shared.oracle.lock();
    let there: BTreeSet<Dot> = object.siblings().map(|(dot, _)| dot).collect();
    for op in ops.iter().filter(|op| op.acknowledged() && op.is_put()) {
        let dots = oracle.dots_of(op.id);
        if dots.is_empty() && has_concurrent_write(op, ops.iter().copied()) {
            continue;
        }
        if !dots.iter().any(|dot| there.contains(dot) || oracle.is_replaced(*dot, ops)) {
            shared.find("no-write-lost", format!("{} was acknowledged and is gone", describe(op)));
        }
    }
    for (dot, value) in object.siblings() {
        if let Some(op) = oracle.is_replaced_by_acknowledged(dot, ops) {
            let what = format!("{value:?} at {dot:?} is there, replaced by {}", describe(op));
            shared.find("no-resurrection", what);
        }
    }
}

fn versions(objects: &[(usize, Option<Bytes>)]) -> String {
    let each = objects.iter().map(|(slot, object)| {
        let object = object.clone().map(Object::decode);
        format!("n-{slot}: {object:?}")
    });
    each.collect::<Vec<_>>().join(" | ")
}

fn describe(op: &Op) -> String {
    let strict = if op.strict { "strict " } else { "" };
    let key = String::from_utf8_lossy(&op.key);
    let ended = op.ended.unwrap_or_default().as_secs_f64();
    let kind = match op.kind {
        Kind::Get => "get",
        Kind::Put => "put",
        Kind::Overwrite => "overwrite",
        Kind::Delete => "delete",
    };
    format!("{strict}{kind} #{} of {key} ({:.3} to {ended:.3})", op.id.0, op.began.as_secs_f64())
}
