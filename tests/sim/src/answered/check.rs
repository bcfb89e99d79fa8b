//! Checks that no read returns a value that has been overwritten or deleted.

use super::{Command, FLUSHED, History, Request, item_of, origin_of, parse, value_of};
use crate::changes::Told;
use crate::check::copies_of_holders;
use crate::shared::Shared;
use crate::trace;
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of requests listed in a finding.
const REQUESTS_TOLD: usize = 6;
/// Maximum duration of a write while one node is down, excluding latencies. The write may have to wait for the node that has
/// failed.
const WRITE_MAX: Duration = Duration::from_millis(500);

/// Checks the number returned by a read that started at `began`. 0 means that the key did not exist.
pub fn number(shared: &Shared, key: &Bytes, shown: u64, began: Duration) {
    let mut history = shared.answered.lock();
    if let Some(set) = origin_of(shown).and_then(|origin| history.requests.get_mut(origin)) {
        set.shown.get_or_insert(trace::now());
    }
    let requests = of_key(&history.requests, key);
    let what = returned(&requests, shown, began).or_else(|| outlived(&requests, shown, began));
    // Without a majority, plain writes and transactions are ordered by their timestamps.
    let what = what.or_else(|| superseded(&requests, shown, began).filter(|_| shared.scenario.one_at_a_time));
    if let Some(what) = what {
        let what = format!("at {:.3} {key:?} shows {shown:#x}: {what}", began.as_secs_f64());
        for (slot, copy) in copies_of_holders(shared, key) {
            shared.trace.say(|| format!("n-{slot} has {:?}", copy.map(Object::decode)));
        }
        shared.find("no-value-comes-back", what);
    }
}

/// Checks that, while a single node is down, the other nodes acknowledge a plain write promptly.
pub fn in_time(shared: &Shared, slot: usize, request: &Request) {
    let scenario = &shared.scenario;
    let is_plain = request.key.starts_with(b"value") && matches!(request.command, Command::Set | Command::Delete);
    if !is_plain || scenario.victim.is_none_or(|victim| victim == slot) {
        return;
    }
    // Allow for connecting, and for the messages that nodes exchange before and after the wait.
    let most = WRITE_MAX + scenario.latency_max * 10 + scenario.tick * 10 + scenario.commit_time * 4;
    let took = request.ended.unwrap_or_default().saturating_sub(request.began);
    if took > most {
        let what = format!("n-{slot} took {took:?} for a write of {:?} at {:?}", request.key, request.began);
        shared.find("answered-in-time", what);
    }
}

/// Checks the queue items returned by a read. `times` are the start and the end of the read.
pub fn queue(shared: &Shared, key: &Bytes, items: &[Bytes], times: (Duration, Duration)) {
    let history = shared.answered.lock();
    let requests = of_key(&history.requests, key);
    for (number, push) in requests.iter().filter(|(_, request)| request.command == Command::Push) {
        let is_there = items.contains(&item_of(*number));
        if let Some(what) = misplaced((*number, push), &requests, is_there, times) {
            let what = format!("at {:.3} {key:?} holds {items:?}: {what}", times.0.as_secs_f64());
            shared.find("no-value-comes-back", what);
        }
    }
}

/// Checks the final contents of all lists.
pub fn at_the_end(shared: &Shared) {
    if let Some(what) = misplaced_item(&shared.answered.lock()) {
        shared.find("in-one-list", what);
    }
}

/// Describes a pushed item that is missing, duplicated or wrongly present in the lists read so far.
pub(super) fn misplaced_item(history: &History) -> Option<String> {
    let mut places: BTreeMap<&Bytes, Vec<&Bytes>> = BTreeMap::new();
    for (key, items) in &history.lists {
        items.iter().for_each(|item| places.entry(item).or_default().push(key));
    }
    let pushes = history.requests.iter().enumerate().filter(|(_, request)| request.command == Command::Push);
    for (number, push) in pushes {
        let item = item_of(number);
        let found = places.get(&item).map_or(&[][..], Vec::as_slice);
        let after = of_key(&history.requests, &push.key);
        let after: Vec<_> =
            after.into_iter().filter(|(_, request)| !request.answered_before(push.began)).collect();
        let flushes = after.iter().filter(|(_, request)| request.command == Command::Flush);
        let (mut may_be_flushed, mut is_flushed) = (false, false);
        for (_, flush) in flushes.filter(|(_, flush)| flush.told != Told::NotDone) {
            may_be_flushed = true;
            is_flushed |= push.answered_before(flush.began) && matches!(flush.told, Told::Done(_));
        }
        let fits = match push.told {
            Told::Done(_) if is_flushed => found.is_empty(),
            Told::Done(_) if !may_be_flushed => found.len() == 1,
            Told::Done(_) | Told::Unsure => found.len() <= 1,
            Told::NotDone => found.is_empty(),
        };
        if !fits {
            let takers = after.into_iter().filter(|(_, request)| {
                matches!(request.command, Command::Rename | Command::Move | Command::Flush)
            });
            let takers: Vec<_> =
                takers.take(REQUESTS_TOLD).map(|(taker, request)| describe(taker, request)).collect();
            let (push, takers) = (describe(number, push), takers.join(", "));
            return Some(format!("{push} is in {found:?}; then there were {takers}"));
        }
    }
    None
}

fn of_key<'a>(requests: &'a [Request], key: &Bytes) -> Vec<(usize, &'a Request)> {
    let is_of = |request: &Request| match request.command {
        Command::Flush => key.starts_with(FLUSHED.as_bytes()),
        _ => request.key == *key,
    };
    requests.iter().enumerate().filter(|(_, request)| is_of(request)).collect()
}

/// Describes the violation if a number derives from a `SET` that a later `FLUSHDB` has deleted.
fn outlived(requests: &[(usize, &Request)], shown: u64, began: Duration) -> Option<String> {
    let &(number, set) = requests.iter().rfind(|(number, request)| {
        request.command == Command::Set && (value_of(*number)..value_of(number + 1)).contains(&shown)
    })?;
    let &(flush, flushed) = requests.iter().find(|(_, request)| {
        request.command == Command::Flush && set.answered_before(request.began) && request.answered_before(began)
    })?;
    Some(format!("{} was deleted by {}", describe(number, set), describe(flush, flushed)))
}

/// Describes the violation if a number is stale, assuming that its key is linearizable. It is stale if its `SET` took effect
/// before another plain write started, or an `INCR` has since incremented it, and that other command took effect before the read
/// started.
fn superseded(requests: &[(usize, &Request)], shown: u64, began: Duration) -> Option<String> {
    let origin = origin_of(shown)?;
    let &(_, set) = requests.iter().find(|(number, _)| *number == origin)?;
    let supersedes = |request: &Request| match (&request.command, &request.told) {
        (Command::Set | Command::Delete, _) => set.took_effect_by().is_some_and(|by| by < request.began),
        (Command::Increment, Told::Done(answer)) => {
            parse(answer).is_some_and(|answer| answer > shown && origin_of(answer) == Some(origin))
        }
        _ => false,
    };
    let is_over = |request: &Request| request.took_effect_by().is_some_and(|by| by < began);
    let &(number, later) = requests.iter().find(|(_, request)| is_over(request) && supersedes(request))?;
    let (set, first_shown, later) = (describe(origin, set), set.shown, describe(number, later));
    Some(format!("{set}, first shown at {first_shown:?}, was superseded by {later}"))
}

/// Describes the violation if a number was overwritten before the read started: every write that could have produced it was
/// followed by another acknowledged write.
fn returned(requests: &[(usize, &Request)], shown: u64, began: Duration) -> Option<String> {
    // The key's initial state counts as a write of 0.
    let mut ends: Vec<Option<Duration>> = if shown == 0 { vec![Some(Duration::ZERO)] } else { Vec::new() };
    let left_it = |&&(number, request): &&(usize, &Request)| match (&request.command, &request.told) {
        (_, Told::NotDone) => false,
        (Command::Set, _) => shown == value_of(number),
        (Command::Delete | Command::Flush, _) => shown == 0,
        (Command::Increment, Told::Done(answer)) => *answer == shown.to_string(),
        (Command::Increment, Told::Unsure) => shown > 0,
        _ => false,
    };
    let sources: Vec<&(usize, &Request)> = requests.iter().filter(left_it).collect();
    ends.extend(sources.iter().map(|(_, request)| request.ended.filter(|_| request.told != Told::Unsure)));
    let later = |ended: Duration| {
        requests.iter().find(|(_, request)| request.began > ended && request.answered_before(began))
    };
    let mut replaced = None;
    for ended in ends {
        replaced = Some(later(ended?)?);
    }
    let told = |requests: &[&(usize, &Request)]| {
        let each = requests.iter().map(|(number, request)| describe(*number, request));
        each.collect::<Vec<_>>().join(", ")
    };
    Some(match replaced {
        Some(later) => format!("left by [{}], replaced by {}", told(&sources), told(&[later])),
        None => {
            let last: Vec<_> = requests.iter().rev().take(REQUESTS_TOLD).collect();
            format!("nothing has left that; the last were {}", told(&last))
        }
    })
}

/// Why an item that was pushed should be in its queue and is not, or the other way round.
fn misplaced(
    (number, push): (usize, &Request),
    requests: &[(usize, &Request)],
    is_there: bool,
    (began, ended): (Duration, Duration),
) -> Option<String> {
    let takes = |request: &Request| match (&request.command, &request.told) {
        (_, Told::NotDone) => false,
        (Command::Rename | Command::Flush, _) | (Command::Move, Told::Unsure) => true,
        (Command::Move, Told::Done(item)) => *item == item_of(number),
        _ => false,
    };
    let mut takers = requests.iter().filter(|(_, request)| takes(request));
    let push_ended = push.ended.filter(|_| push.told != Told::Unsure);
    if is_there {
        let (taker, request) = takers.find(|(_, request)| {
            push_ended.is_some_and(|ended| request.began > ended) && request.answered_before(began)
        })?;
        return Some(format!("{} was taken by {}", describe(number, push), describe(*taker, request)));
    }
    let may_have_taken = |request: &Request| request.began < ended && !request.answered_before(push.began);
    let stays = push.answered_before(began) && !takers.any(|(_, request)| may_have_taken(request));
    stays.then(|| format!("{} is not there", describe(number, push)))
}

fn describe(number: usize, request: &Request) -> String {
    let (began, ended) = (request.began.as_secs_f64(), request.ended.unwrap_or_default().as_secs_f64());
    format!("#{number} {:?} {:?} ({began:.3} to {ended:.3})", request.command, request.told)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds sequential requests with the given replies, one per second, starting at second 1.
    fn after_each_other(all: &[(Command, Option<String>)]) -> Vec<Request> {
        let request = |(at, (command, answer)): (u64, &(Command, Option<String>))| Request {
            key: Bytes::from_static(b"k"),
            command: command.clone(),
            began: Duration::from_millis(at * 1000),
            ended: Some(Duration::from_millis(at * 1000 + 900)),
            told: answer.clone().map_or(Told::Unsure, |answer| Told::Done(answer.into())),
            shown: None,
        };
        (1..).zip(all).map(request).collect()
    }

    fn answer(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn read_must_return_last_acknowledged_write() {
        let second = value_of(1);
        let requests = after_each_other(&[
            (Command::Set, answer("1")),
            (Command::Set, answer("1")),
            (Command::Increment, Some((second + 1).to_string())),
            (Command::Set, None),
            (Command::Delete, answer("1")),
        ]);
        let requests = of_key(&requests, &Bytes::from_static(b"k"));
        let may_show = |shown, second| {
            let now = Duration::from_secs(second);
            let begun: Vec<_> = requests.iter().copied().filter(|(_, request)| request.began < now).collect();
            returned(&begun, shown, now).is_none()
        };
        assert!(may_show(0, 1) && may_show(value_of(0), 2));
        assert!(!may_show(0, 2) && !may_show(value_of(0), 3), "replaced");
        assert!(may_show(second + 1, 4) && !may_show(second, 4), "the increment was answered");
        assert!(may_show(value_of(3), 9), "what was not answered may come at any time");
        assert!(may_show(0, 9) && !may_show(second + 1, 9), "deleted");
        assert!(!may_show(77, 9), "nothing has written that");
    }

    #[test]
    fn write_takes_effect_once_even_if_acknowledged_late() {
        let first = value_of(0);
        let is_stale = |later: (Command, Option<String>), shown_at: Option<u64>, shown| {
            let mut requests = after_each_other(&[(Command::Set, answer("1")), later]);
            requests[0].ended = Some(Duration::from_secs(5));
            requests[0].shown = shown_at.map(Duration::from_millis);
            superseded(&requests.iter().enumerate().collect::<Vec<_>>(), shown, Duration::from_secs(6)).is_some()
        };
        let (set, increment) = ((Command::Set, answer("1")), (Command::Increment, Some((first + 1).to_string())));
        assert!(is_stale(set.clone(), Some(1500), first), "it was read before the second write started");
        assert!(is_stale(set.clone(), Some(1500), first + 1), "an increment does not undo the second write");
        assert!(!is_stale(set.clone(), Some(2500), first) && !is_stale(set, None, first), "concurrent");
        assert!(!is_stale((Command::Set, None), Some(1500), first), "the second write may have failed");
        assert!(is_stale(increment.clone(), None, first) && !is_stale(increment, None, first + 1));
    }

    #[test]
    fn reads_are_monotonic_while_a_write_is_in_flight() {
        let mut requests = after_each_other(&[(Command::Set, answer("1")), (Command::Set, None)]);
        requests[1].shown = Some(Duration::from_secs(3));
        let requests: Vec<_> = requests.iter().enumerate().collect();
        let is_stale = |second| superseded(&requests, value_of(0), Duration::from_secs(second)).is_some();
        assert!(!is_stale(2) && is_stale(4));
    }

    #[test]
    fn value_from_before_a_flush_is_a_violation() {
        let counted_on = Some((value_of(0) + 1).to_string());
        let mut requests = after_each_other(&[
            (Command::Set, answer("1")),
            (Command::Flush, answer("1")),
            (Command::Increment, counted_on),
            (Command::Set, answer("1")),
        ]);
        // The increment is concurrent with the flush.
        requests[2].began = Duration::from_millis(2500);
        let requests: Vec<_> = requests.iter().enumerate().collect();
        let outlives = |number: usize, shown, second| {
            outlived(&requests[..number], shown, Duration::from_secs(second)).is_some()
        };
        assert!(outlives(3, value_of(0), 4) && outlives(3, value_of(0) + 1, 4));
        assert!(!outlives(1, value_of(0), 2) && !outlives(4, value_of(3), 6) && !outlives(3, 1, 4));
    }

    #[test]
    fn flushed_item_must_be_in_no_list() {
        let push = || (Command::Push, answer("1"));
        let mut requests = after_each_other(&[push(), (Command::Flush, answer("OK")), push()]);
        requests.iter_mut().for_each(|request| request.key = Bytes::from_static(b"flushed-jobs"));
        let mut history = History { requests, ..History::default() };
        let mut hold = |items: &[usize]| {
            let items = items.iter().map(|&item| item_of(item)).collect();
            history.lists.insert(Bytes::from_static(b"flushedtaken-7"), items);
            misplaced_item(&history).is_none()
        };
        assert!(hold(&[2]) && !hold(&[0, 2]) && !hold(&[]));
    }

    #[test]
    fn item_must_stay_in_its_queue_until_moved() {
        let moved = item_of(0);
        let moved = std::str::from_utf8(&moved).ok();
        let requests = after_each_other(&[
            (Command::Push, answer("1")),
            (Command::Push, answer("2")),
            (Command::Move, moved.map(str::to_owned)),
            (Command::Rename, answer("1")),
            (Command::Push, answer("1")),
        ]);
        let requests = of_key(&requests, &Bytes::from_static(b"k"));
        let may = |number: usize, is_there, second| {
            let times = (Duration::from_secs(second), Duration::from_millis(second * 1000 + 10));
            misplaced(requests[number], &requests, is_there, times).is_none()
        };
        assert!(may(0, true, 3) && !may(0, false, 2) && may(0, false, 4) && !may(0, true, 4), "moved");
        assert!(!may(1, false, 3) && !may(1, true, 5) && may(1, false, 5), "renamed");
        assert!(!may(4, false, 6), "pushed since");
    }
}
