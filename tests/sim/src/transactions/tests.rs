//! Tests the strict serializability checker against known anomalies, and against an exhaustive search of all serial orders.
//!
//! A transaction appends its own ID to lists and reads them, or transfers amounts between accounts and reads their balances.

use super::check::check;
use super::{Form, Id, LISTS, Outcome, Step, Transaction};
use crate::scenario::rng_stream;
use rand::RngExt;
use rand::rngs::StdRng;
use std::time::Duration;

/// Parses a history such as `1-4 ok a0 r1=0,2; 2-3 ? a1`. Transactions are separated by `;`, and get IDs from 0. Each consists of:
///
/// * Its start and end time, in seconds.
/// * Its outcome: `ok` (committed), `?` (uncertain) or `no` (aborted).
/// * Its steps. `a0` appends to list 0, and `a0=2` also returns the new length 2. `r1=0,2` reads the IDs 0 and 2 from list 1.
///   `t0=-5` adds -5 to account 0, and `b0=-5` reads -5 as the balance of account 0.
fn parse(text: &str) -> Vec<Transaction> {
    let step = |word: &str| {
        let (index, value) = word[1..].split_once('=').unwrap_or((&word[1..], ""));
        let index = index.parse().unwrap();
        match &word[..1] {
            "a" => Step::Append { list: index, length: value.parse().ok() },
            "r" => Step::Read { list: index, elements: Some(value.split(',').flat_map(str::parse).collect()) },
            "t" => Step::Add { account: index, amount: value.parse().unwrap() },
            _ => Step::Balance { account: index, balance: value.parse().ok() },
        }
    };
    let transaction = |(id, line): (Id, &str)| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (start, end) = words[0].split_once('-').unwrap();
        let [start, end] = [start, end].map(|time| Duration::from_secs(time.parse().unwrap()));
        let outcome = match words[1] {
            "ok" => Outcome::Committed,
            "?" => Outcome::Uncertain,
            _ => Outcome::Aborted,
        };
        let steps = words[2..].iter().copied().map(step).collect();
        Transaction { id, group: 0, form: Form::Exec, steps, start, end, outcome }
    };
    text.split(';').enumerate().map(transaction).collect()
}

/// Returns the name of the check that the history fails, or `None` if it is legal.
fn failed_check(history: &[Transaction]) -> Option<&'static str> {
    check(&history.iter().collect::<Vec<_>>()).err().map(|(check_name, _)| check_name)
}

#[test]
fn legal_histories_pass() {
    for history in [
        "1-2 ok a0=1 a1=1; 3-4 ok r0=0 a1=2 r1=0,1; 5-6 ok r0=0 r1=0,1",
        "1-4 ok a0 a1; 2-3 ok a0 a1; 5-6 ok r0=1,0 r1=1,0",
        "1-2 ? a0 a1; 3-4 ok r0= r1=",
        "1-2 ? a0 a1; 3-4 ok r0= r1=; 5-6 ok r0=0 r1=0",
        "1-2 no a0 a1; 3-4 ok r0= r1=",
        "1-2 ok a0; 2-3 ok r0=",
        "1-2 ? t0=-5 t1=5 a0; 3-4 ok b0=-5 b1=5 b2=0 b3=0 r0=0 r1= r2= r3= r4= r5=",
    ] {
        assert_eq!(failed_check(&parse(history)), None, "{history}");
    }
}

#[test]
fn anomalies_are_found() {
    // The name of the check that searches for dependency cycles.
    const CYCLE: &str = "strictly-serializable";
    for (anomaly, check_name, history) in [
        ("write cycle", CYCLE, "1-4 ok a0 a1; 1-4 ok a0 a1; 5-6 ok r0=0,1; 5-6 ok r1=1,0"),
        ("circular information flow", CYCLE, "1-4 ok a0 r1=1; 1-4 ok a1 r0=0"),
        ("read skew", CYCLE, "1-4 ok a0 a1; 2-3 ok r0=0 r1="),
        ("write skew", CYCLE, "1-4 ok r0= a1; 1-4 ok r1= a0"),
        ("lost update", CYCLE, "1-4 ok r0= a0; 1-4 ok r0= a0; 5-6 ok r0=0,1"),
        ("long fork", CYCLE, "1-4 ok a0; 1-4 ok a1; 1-4 ok r0=0 r1=; 1-4 ok r0= r1=1"),
        ("stale read", CYCLE, "1-2 ok a0; 3-4 ok r0=; 5-6 ok r0=0"),
        ("lost write", CYCLE, "1-2 ok a0; 3-4 ok a0; 5-6 ok r0=1"),
        ("read from the future", CYCLE, "1-2 ok r0=1; 3-4 ? a0"),
        ("partial uncertain write", CYCLE, "1-2 ? a0 a1; 3-4 ok r0=0; 5-6 ok r1="),
        ("diverging reads", "consistent-version-order", "1-2 ? a0; 1-2 ? a0; 3-4 ok r0=0; 3-4 ok r0=1"),
        ("repeated write", "at-most-once", "1-2 ? a0; 3-4 ok r0=0,0"),
        ("aborted read", "no-aborted-write", "1-2 no a0; 3-4 ok r0=0"),
        ("element in another list", "only-written-values-read", "1-2 ok a0; 3-4 ok r1=0"),
        ("own write missed", "replies-match-lists", "1-2 ok a0 r0="),
        ("own write seen early", "replies-match-lists", "1-2 ok r0=0 a0"),
        ("wrong length", "replies-match-lists", "1-4 ok a0=1; 1-4 ok a0=1; 5-6 ok r0=0,1"),
        ("partial transfer", "bank-total", "1-4 ok t0=-5 t1=5 a0; 2-3 ok b0=-5 b1=0 b2=0 b3=0"),
        (
            "repeated transfer",
            "bank-total",
            "1-2 ok t0=-5 t1=5 a0; 3-4 ok b0=-10 b1=10 b2=0 b3=0 r0=0 r1= r2= r3= r4= r5=",
        ),
    ] {
        assert_eq!(failed_check(&parse(history)), Some(check_name), "{anomaly}");
    }
}

#[test]
fn a_cycle_is_described_step_by_step() {
    let history = parse("1-2 ok a0; 3-4 ok a1; 1-5 ok r0= r1=1");
    let (_, message) = check(&history.iter().collect::<Vec<_>>()).unwrap_err();
    // The message chains three dependencies: 0 -> 1, 1 -> 2 and 2 -> 0. Each ID ends one clause and starts the next.
    let cycle = "0 ends before the start of 1 is seen in list 1 by 2 reads list 0 before the append of 0: ";
    assert!(message.starts_with(cycle), "{message}");
}

/// Returns five concurrent transactions on two lists, followed by a read of both lists. To produce anomalies, some transactions
/// execute their two steps at different times, and some reads miss the last element.
fn random_history(rng: &mut StdRng) -> Vec<Transaction> {
    let mut history = parse("0-0 ok; 0-0 ok; 0-0 ok; 0-0 ok; 0-0 ok; 99-99 ok r0= r1=");
    // Each event is (time, transaction ID, step index). These two are the steps of the final read.
    let mut events = vec![(99, 5, 0), (99, 5, 1)];
    for transaction in &mut history[..5] {
        let mut at = rng.random_range(10..30);
        transaction.start = Duration::from_secs(at - rng.random_range(0..8));
        for (index, list) in [0, 1].into_iter().enumerate() {
            let step = [Step::Append { list, length: None }, Step::Read { list, elements: None }];
            transaction.steps.push(step[rng.random_range(0..2)].clone());
            at += u64::from(rng.random_bool(0.2)) * 5;
            events.push((at, transaction.id, index));
        }
        transaction.end = Duration::from_secs(at + rng.random_range(0..8));
        transaction.outcome = if rng.random_bool(0.2) { Outcome::Uncertain } else { Outcome::Committed };
    }
    events.sort_unstable();
    let mut lists = [Vec::new(), Vec::new()];
    for (_, id, index) in events {
        let is_acknowledged = history[id].outcome == Outcome::Committed;
        match &mut history[id].steps[index] {
            Step::Append { list, .. } if is_acknowledged || rng.random_bool(0.7) => lists[*list].push(id),
            Step::Read { list, elements } if is_acknowledged => {
                let missed = usize::from(id < 5 && rng.random_bool(0.1));
                *elements = Some(lists[*list][..lists[*list].len().saturating_sub(missed)].to_vec());
            }
            _ => {}
        }
    }
    history
}

/// Whether the `remaining` transactions have a valid serial order that starts from `lists`, by exhaustive search. The order may
/// omit transactions whose outcome is not `Committed`.
fn has_serial_order(remaining: &[&Transaction], lists: &[Vec<Id>; LISTS]) -> bool {
    let acknowledged = || remaining.iter().filter(|txn| txn.outcome == Outcome::Committed);
    let may_be_next = |next: &&Transaction| {
        let mut lists = lists.clone();
        let replies_match = next.steps.iter().all(|step| match step {
            Step::Append { list, .. } => {
                lists[*list].push(next.id);
                true
            }
            Step::Read { list, elements: Some(read) } => *read == lists[*list],
            _ => true,
        });
        let others: Vec<&Transaction> = remaining.iter().copied().filter(|other| other.id != next.id).collect();
        replies_match && acknowledged().all(|other| other.end >= next.start) && has_serial_order(&others, &lists)
    };
    acknowledged().next().is_none() || remaining.iter().any(may_be_next)
}

#[test]
fn the_checker_agrees_with_a_search_of_all_orders() {
    const HISTORIES: u64 = 3000;
    const RNG_STREAM: u64 = 0;
    let mut legal = 0;
    for seed in 0..HISTORIES {
        let history = random_history(&mut rng_stream(seed, RNG_STREAM));
        let is_legal = has_serial_order(&history.iter().collect::<Vec<_>>(), &Default::default());
        assert_eq!(failed_check(&history).is_none(), is_legal, "seed {seed}: {history:#?}");
        legal += u64::from(is_legal);
    }
    assert!((HISTORIES / 5..HISTORIES * 4 / 5).contains(&legal), "{legal} histories are legal");
}
