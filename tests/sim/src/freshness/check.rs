//! Checks that no read in a simulation returns a value that has been overwritten or deleted.
//!
//! The history lists all write requests, and identifies each by its index. The `SET` at index `i` writes `value_of(i)`, an integer
//! with `i` encoded in its high bits. `origin_of` recovers `i` from that value, even after increments. The `RPUSH` at index `i`
//! adds `item_of(i)` to a list, which clients use as a queue. [`Shared`] is the state of the whole simulation.

use super::{Command, FLUSHED_PREFIX, History, Request, item_of, origin_of, parse_number, value_of};
use crate::check::replica_copies;
use crate::shared::Shared;
use crate::trace;
use crate::updates::Outcome;
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of requests listed in the report of a violation.
const REQUESTS_LISTED_MAX: usize = 6;
/// Maximum duration of a write while one node is down, excluding network and disk latencies. It allows for the time that the write
/// waits for the failed node.
const WRITE_LATENCY_MAX: Duration = Duration::from_millis(500);
/// One replica coordinates all deletions of a key, so that their counts are exact. If that replica is the one
/// that fails, a deletion also waits this long for the failure detector.
const SUSPECTED_AFTER: Duration = Duration::from_millis(750);

/// Checks the value returned by a read that started at `started`. An `observed` value of 0 means that the key did not exist.
pub fn number_read(shared: &Shared, key: &Bytes, observed: u64, started: Duration) {
    let mut history = shared.freshness_history.lock();
    if let Some(set) = origin_of(observed).and_then(|origin| history.requests.get_mut(origin)) {
        set.first_read_at.get_or_insert(trace::now());
    }
    let requests = requests_for_key(&history.requests, key);
    let message =
        find_overwritten(&requests, observed, started).or_else(|| find_flushed(&requests, observed, started));
    // `find_superseded` assumes linearizability, so it applies only with one fault at a time. With more faults, a key may lose its
    // majority, and plain writes and transactions are then ordered by their timestamps.
    let message = message
        .or_else(|| find_superseded(&requests, observed, started).filter(|_| shared.scenario.one_fault_at_a_time));
    if let Some(message) = message {
        let message = format!("at {:.3} {key:?} shows {observed:#x}: {message}", started.as_secs_f64());
        for (node, copy) in replica_copies(shared, key) {
            shared.trace.log(|| format!("n-{node} has {:?}", copy.map(Object::decode)));
        }
        shared.report_violation("no-stale-reads", message);
    }
}

/// Checks that, while a single node is down, the other nodes acknowledge a plain write promptly.
pub fn write_latency(shared: &Shared, node: usize, request: &Request) {
    let scenario = &shared.scenario;
    // Writes to keys that start with `value` are always plain, because no transaction writes those keys.
    let is_plain = request.key.starts_with(b"value") && matches!(request.command, Command::Set | Command::Delete);
    // If the scenario has a `victim`, no other node has faults.
    if !is_plain || scenario.victim.is_none_or(|victim| victim == node) {
        return;
    }
    // Allow for connecting, and for the messages that nodes exchange before and after they wait for the failed node.
    let limit = WRITE_LATENCY_MAX + scenario.latency_max * 10 + scenario.tick * 10 + scenario.commit_time * 4;
    let latency = request.ended.unwrap_or_default().saturating_sub(request.started);
    let is_counted = request.command == Command::Delete;
    if latency > if is_counted { limit + SUSPECTED_AFTER } else { limit } {
        let message = format!(
            "n-{node} took {latency:?} for {:?} of {:?} at {:?}",
            request.command, request.key, request.started
        );
        shared.report_violation("write-latency-bounded", message);
    }
}

/// Checks the queue items returned by a read. `times` are the start and the end of the read.
pub fn queue_read(shared: &Shared, key: &Bytes, items: &[Bytes], times: (Duration, Duration)) {
    let history = shared.freshness_history.lock();
    let requests = requests_for_key(&history.requests, key);
    for (index, push) in requests.iter().filter(|(_, request)| request.command == Command::Push) {
        let is_present = items.contains(&item_of(*index));
        if let Some(message) = check_item((*index, push), &requests, is_present, times) {
            let message = format!("at {:.3} {key:?} holds {items:?}: {message}", times.0.as_secs_f64());
            shared.report_violation("no-stale-reads", message);
        }
    }
}

/// Checks the final contents of all lists.
pub fn check_final_state(shared: &Shared) {
    if let Some(message) = find_misplaced_item(&shared.freshness_history.lock()) {
        shared.report_violation("item-in-exactly-one-list", message);
    }
}

/// Describes a pushed item that is missing, duplicated or wrongly present in the lists read so far.
pub(super) fn find_misplaced_item(history: &History) -> Option<String> {
    let mut lists_by_item: BTreeMap<&Bytes, Vec<&Bytes>> = BTreeMap::new();
    for (key, items) in &history.lists {
        items.iter().for_each(|item| lists_by_item.entry(item).or_default().push(key));
    }
    let pushes = history.requests.iter().enumerate().filter(|(_, request)| request.command == Command::Push);
    for (index, push) in pushes {
        let item = item_of(index);
        let found = lists_by_item.get(&item).map_or(&[][..], Vec::as_slice);
        // The requests that may have taken effect after the push.
        let not_before_push = requests_for_key(&history.requests, &push.key);
        let not_before_push: Vec<_> = not_before_push
            .into_iter()
            .filter(|(_, request)| !request.acknowledged_before(push.started))
            .collect();
        let flushes = not_before_push.iter().filter(|(_, request)| request.command == Command::Flush);
        let (mut may_be_flushed, mut is_flushed) = (false, false);
        for (_, flush) in flushes.filter(|(_, flush)| flush.outcome != Outcome::NotExecuted) {
            may_be_flushed = true;
            is_flushed |=
                push.acknowledged_before(flush.started) && matches!(flush.outcome, Outcome::Acknowledged(_));
        }
        let is_valid = match push.outcome {
            Outcome::Acknowledged(_) if is_flushed => found.is_empty(),
            Outcome::Acknowledged(_) if !may_be_flushed => found.len() == 1,
            Outcome::Acknowledged(_) | Outcome::Uncertain => found.len() <= 1,
            Outcome::NotExecuted => found.is_empty(),
        };
        if !is_valid {
            let removals = not_before_push.into_iter().filter(|(_, request)| {
                matches!(request.command, Command::Rename | Command::Move | Command::Flush)
            });
            let removals: Vec<_> =
                removals.take(REQUESTS_LISTED_MAX).map(|(removal, request)| describe(removal, request)).collect();
            let (push, removals) = (describe(index, push), removals.join(", "));
            return Some(format!("{push} is in lists {found:?}; requests that may have removed it: {removals}"));
        }
    }
    None
}

/// Returns the requests that affect a key, each with its index. `FLUSHDB` affects only the keys that start with `FLUSHED_PREFIX`.
fn requests_for_key<'a>(requests: &'a [Request], key: &Bytes) -> Vec<(usize, &'a Request)> {
    let affects_key = |request: &Request| match request.command {
        Command::Flush => key.starts_with(FLUSHED_PREFIX.as_bytes()),
        _ => request.key == *key,
    };
    requests.iter().enumerate().filter(|(_, request)| affects_key(request)).collect()
}

/// Describes the violation if `observed` derives from a `SET` that a later `FLUSHDB` has deleted.
fn find_flushed(requests: &[(usize, &Request)], observed: u64, started: Duration) -> Option<String> {
    let &(index, set) = requests.iter().rfind(|(index, request)| {
        request.command == Command::Set && (value_of(*index)..value_of(index + 1)).contains(&observed)
    })?;
    let &(flush_index, flush) = requests.iter().find(|(_, request)| {
        request.command == Command::Flush
            && set.acknowledged_before(request.started)
            && request.acknowledged_before(started)
    })?;
    Some(format!("{} was deleted by {}", describe(index, set), describe(flush_index, flush)))
}

/// Describes the violation if `observed` is stale, assuming that its key is linearizable. It is stale if a superseding command took
/// effect before the read started. Two kinds of command supersede it:
/// * a `SET` or `DEL` that started after the `SET` from which `observed` derives had taken effect;
/// * an `INCR` that returned a higher value derived from the same `SET`.
fn find_superseded(requests: &[(usize, &Request)], observed: u64, started: Duration) -> Option<String> {
    let origin = origin_of(observed)?;
    let &(_, set) = requests.iter().find(|(index, _)| *index == origin)?;
    let supersedes = |request: &Request| match (&request.command, &request.outcome) {
        (Command::Set | Command::Delete, _) => set.took_effect_by().is_some_and(|time| time < request.started),
        (Command::Increment, Outcome::Acknowledged(reply)) => {
            parse_number(reply).is_some_and(|reply| reply > observed && origin_of(reply) == Some(origin))
        }
        _ => false,
    };
    let preceded_read = |request: &Request| request.took_effect_by().is_some_and(|time| time < started);
    let &(index, later) = requests.iter().find(|(_, request)| preceded_read(request) && supersedes(request))?;
    let (set, first_read_at, later) = (describe(origin, set), set.first_read_at, describe(index, later));
    Some(format!("{set}, first shown at {first_read_at:?}, was superseded by {later}"))
}

/// Describes the violation if no write could have produced `observed`, or if it was overwritten before the read started. It was
/// overwritten if every write that could have produced it was followed by another acknowledged write.
fn find_overwritten(requests: &[(usize, &Request)], observed: u64, started: Duration) -> Option<String> {
    // A *source* is a write that could have produced `observed`. `source_ends` has the end time of each source, or `None` if the
    // source may still take effect at any time. The key's initial state counts as a write of 0 at time zero.
    let mut source_ends: Vec<Option<Duration>> =
        if observed == 0 { vec![Some(Duration::ZERO)] } else { Vec::new() };
    let could_produce = |&&(index, request): &&(usize, &Request)| match (&request.command, &request.outcome) {
        (_, Outcome::NotExecuted) => false,
        (Command::Set, _) => observed == value_of(index),
        (Command::Delete | Command::Flush, _) => observed == 0,
        (Command::Increment, Outcome::Acknowledged(reply)) => *reply == observed.to_string(),
        (Command::Increment, Outcome::Uncertain) => observed > 0,
        _ => false,
    };
    let sources: Vec<&(usize, &Request)> = requests.iter().filter(could_produce).collect();
    source_ends.extend(
        sources.iter().map(|(_, request)| request.ended.filter(|_| request.outcome != Outcome::Uncertain)),
    );
    let acknowledged_write_after = |ended: Duration| {
        requests.iter().find(|(_, request)| request.started > ended && request.acknowledged_before(started))
    };
    // Both `?` return "no violation": a source that has no end time, or no acknowledged write after it, may be the latest write.
    let mut replacement = None;
    for ended in source_ends {
        replacement = Some(acknowledged_write_after(ended?)?);
    }
    let describe_all = |requests: &[&(usize, &Request)]| {
        let descriptions = requests.iter().map(|(index, request)| describe(*index, request));
        descriptions.collect::<Vec<_>>().join(", ")
    };
    Some(match replacement {
        Some(later) => format!("written by [{}], replaced by {}", describe_all(&sources), describe_all(&[later])),
        None => {
            let last: Vec<_> = requests.iter().rev().take(REQUESTS_LISTED_MAX).collect();
            format!("no request wrote this value; the last requests were {}", describe_all(&last))
        }
    })
}

/// Describes the violation if a pushed item is missing from its queue, or is still present after its removal.
fn check_item(
    (index, push): (usize, &Request),
    requests: &[(usize, &Request)],
    is_present: bool,
    (started, ended): (Duration, Duration),
) -> Option<String> {
    let may_remove = |request: &Request| match (&request.command, &request.outcome) {
        (_, Outcome::NotExecuted) => false,
        (Command::Rename | Command::Flush, _) | (Command::Move, Outcome::Uncertain) => true,
        (Command::Move, Outcome::Acknowledged(item)) => *item == item_of(index),
        _ => false,
    };
    let mut removals = requests.iter().filter(|(_, request)| may_remove(request));
    let push_ended = push.ended.filter(|_| push.outcome != Outcome::Uncertain);
    if is_present {
        let (removal, request) = removals.find(|(_, request)| {
            push_ended.is_some_and(|ended| request.started > ended) && request.acknowledged_before(started)
        })?;
        return Some(format!("{} was taken by {}", describe(index, push), describe(*removal, request)));
    }
    let may_have_removed =
        |request: &Request| request.started < ended && !request.acknowledged_before(push.started);
    let must_be_present =
        push.acknowledged_before(started) && !removals.any(|(_, request)| may_have_removed(request));
    must_be_present.then(|| format!("{} is not there", describe(index, push)))
}

fn describe(index: usize, request: &Request) -> String {
    let (started, ended) = (request.started.as_secs_f64(), request.ended.unwrap_or_default().as_secs_f64());
    format!("#{index} {:?} {:?} ({started:.3} to {ended:.3})", request.command, request.outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds sequential requests with the given replies, one per second, starting at second 1. Each takes 900 ms. A reply of
    /// `None` means that the outcome is uncertain.
    fn sequential_requests(all: &[(Command, Option<String>)]) -> Vec<Request> {
        let request = |(at, (command, reply)): (u64, &(Command, Option<String>))| Request {
            key: Bytes::from_static(b"k"),
            command: command.clone(),
            started: Duration::from_millis(at * 1000),
            ended: Some(Duration::from_millis(at * 1000 + 900)),
            outcome: reply.clone().map_or(Outcome::Uncertain, |reply| Outcome::Acknowledged(reply.into())),
            first_read_at: None,
        };
        (1..).zip(all).map(request).collect()
    }

    fn acked(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn read_must_return_last_acknowledged_write() {
        let second_value = value_of(1);
        let requests = sequential_requests(&[
            (Command::Set, acked("1")),
            (Command::Set, acked("1")),
            (Command::Increment, Some((second_value + 1).to_string())),
            (Command::Set, None),
            (Command::Delete, acked("1")),
        ]);
        let requests = requests_for_key(&requests, &Bytes::from_static(b"k"));
        let may_return = |observed, read_at_second| {
            let now = Duration::from_secs(read_at_second);
            let sent: Vec<_> = requests.iter().copied().filter(|(_, request)| request.started < now).collect();
            find_overwritten(&sent, observed, now).is_none()
        };
        assert!(may_return(0, 1) && may_return(value_of(0), 2));
        assert!(!may_return(0, 2) && !may_return(value_of(0), 3), "a later SET replaced the value");
        assert!(may_return(second_value + 1, 4) && !may_return(second_value, 4), "the increment was acknowledged");
        assert!(may_return(value_of(3), 9), "an unacknowledged write may take effect at any time");
        assert!(may_return(0, 9) && !may_return(second_value + 1, 9), "the DEL was acknowledged");
        assert!(!may_return(77, 9), "no request wrote this value");
    }

    #[test]
    fn write_takes_effect_once_even_if_acknowledged_late() {
        let first = value_of(0);
        // The first `SET` runs from second 1 to second 5, and `later` starts at second 2. The checked read starts at second 6.
        let is_stale = |later: (Command, Option<String>), first_read_at_ms: Option<u64>, observed| {
            let mut requests = sequential_requests(&[(Command::Set, acked("1")), later]);
            requests[0].ended = Some(Duration::from_secs(5));
            requests[0].first_read_at = first_read_at_ms.map(Duration::from_millis);
            find_superseded(&requests.iter().enumerate().collect::<Vec<_>>(), observed, Duration::from_secs(6))
                .is_some()
        };
        let (set, increment) = ((Command::Set, acked("1")), (Command::Increment, Some((first + 1).to_string())));
        assert!(is_stale(set.clone(), Some(1500), first), "the first value was read before the second SET");
        assert!(is_stale(set.clone(), Some(1500), first + 1), "an increment does not undo the second write");
        assert!(!is_stale(set.clone(), Some(2500), first) && !is_stale(set, None, first), "concurrent");
        assert!(!is_stale((Command::Set, None), Some(1500), first), "the second write may have failed");
        assert!(is_stale(increment.clone(), None, first) && !is_stale(increment, None, first + 1));
    }

    #[test]
    fn reads_are_monotonic_while_a_write_is_in_flight() {
        let mut requests = sequential_requests(&[(Command::Set, acked("1")), (Command::Set, None)]);
        requests[1].first_read_at = Some(Duration::from_secs(3));
        let requests: Vec<_> = requests.iter().enumerate().collect();
        let is_stale = |second| find_superseded(&requests, value_of(0), Duration::from_secs(second)).is_some();
        assert!(!is_stale(2) && is_stale(4));
    }

    #[test]
    fn value_from_before_a_flush_is_a_violation() {
        let incremented = Some((value_of(0) + 1).to_string());
        let mut requests = sequential_requests(&[
            (Command::Set, acked("1")),
            (Command::Flush, acked("1")),
            (Command::Increment, incremented),
            (Command::Set, acked("1")),
        ]);
        // The increment is concurrent with the flush.
        requests[2].started = Duration::from_millis(2500);
        let requests: Vec<_> = requests.iter().enumerate().collect();
        let is_flushed_value = |sent_count: usize, observed, second| {
            find_flushed(&requests[..sent_count], observed, Duration::from_secs(second)).is_some()
        };
        assert!(is_flushed_value(3, value_of(0), 4) && is_flushed_value(3, value_of(0) + 1, 4));
        assert!(
            !is_flushed_value(1, value_of(0), 2)
                && !is_flushed_value(4, value_of(3), 6)
                && !is_flushed_value(3, 1, 4)
        );
    }

    #[test]
    fn flushed_item_must_be_in_no_list() {
        let push = || (Command::Push, acked("1"));
        let mut requests = sequential_requests(&[push(), (Command::Flush, acked("OK")), push()]);
        requests.iter_mut().for_each(|request| request.key = Bytes::from_static(b"flushed-jobs"));
        let mut history = History { requests, ..History::default() };
        let mut is_valid_with = |items: &[usize]| {
            let items = items.iter().map(|&item| item_of(item)).collect();
            history.lists.insert(Bytes::from_static(b"flushedtaken-7"), items);
            find_misplaced_item(&history).is_none()
        };
        assert!(is_valid_with(&[2]) && !is_valid_with(&[0, 2]) && !is_valid_with(&[]));
    }

    #[test]
    fn item_must_stay_in_its_queue_until_moved() {
        let moved = item_of(0);
        let moved = std::str::from_utf8(&moved).ok();
        let requests = sequential_requests(&[
            (Command::Push, acked("1")),
            (Command::Push, acked("2")),
            (Command::Move, moved.map(str::to_owned)),
            (Command::Rename, acked("1")),
            (Command::Push, acked("1")),
        ]);
        let requests = requests_for_key(&requests, &Bytes::from_static(b"k"));
        let is_allowed = |index: usize, is_present, second| {
            let times = (Duration::from_secs(second), Duration::from_millis(second * 1000 + 10));
            check_item(requests[index], &requests, is_present, times).is_none()
        };
        assert!(
            is_allowed(0, true, 3)
                && !is_allowed(0, false, 2)
                && is_allowed(0, false, 4)
                && !is_allowed(0, true, 4),
            "LMOVE removes the first item"
        );
        assert!(!is_allowed(1, false, 3) && !is_allowed(1, true, 5) && is_allowed(1, false, 5), "renamed");
        assert!(!is_allowed(4, false, 6), "an item that was pushed after the RENAME must be present");
    }
}
