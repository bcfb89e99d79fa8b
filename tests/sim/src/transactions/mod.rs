//! The simulation's workload of transactions over several hash slots: list appends and bank transfers, which must be strictly
//! serializable.
//!
//! A transaction appends its own ID to lists, so each list records the order of its writes. Each transaction uses the keys of
//! one *group*, and a new group starts every few seconds. Groups share slots but no keys, so each can be checked independently.

mod check;
mod client;
mod scripted;
#[cfg(test)]
mod tests;

pub use client::{Client, finish};

use crate::shared::Shared;
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of lists in a group.
const LISTS: usize = 6;
/// Number of accounts in a group. Each starts at 0.
const ACCOUNTS: usize = 4;

/// Identifies a transaction, and is the element that it appends.
type Id = usize;

/// One command of a transaction, with its result. Results are `None` unless the transaction was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// `RPUSH`, at most once for each list in a transaction.
    Append { list: usize, length: Option<usize> },
    /// `LRANGE` of a whole list.
    Read { list: usize, elements: Option<Vec<Id>> },
    /// Adds to an account. The amounts in one transaction add up to 0. A transaction with this step also has an `Append`.
    Add { account: usize, amount: i64 },
    /// `GET` of an account.
    Balance { account: usize, balance: Option<i64> },
}

/// How a transaction is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// `MULTI` and `EXEC`.
    Exec,
    /// `WATCH` and the reads, then the writes between `MULTI` and `EXEC`.
    Watch,
    /// A script. `declared` is the number of leading commands whose keys are passed in `KEYS`. One of these keys determines the
    /// script's home slot. The node discovers the other keys while the script runs, and only then locks their slots.
    Script { declared: usize },
    /// A single command.
    Command,
}

/// What the client knows about the effect of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// It committed between its start and its end.
    Committed,
    /// It must have no effect.
    Aborted,
    /// It may commit once, at any time after its start, or never.
    Uncertain,
}

/// One transaction of a client.
#[derive(Clone, Debug)]
pub struct Transaction {
    id: Id,
    group: u64,
    form: Form,
    steps: Vec<Step>,
    start: Duration,
    end: Duration,
    outcome: Outcome,
}

/// Checks the history of each group, and reports violations to `shared`, the state that all simulated hosts share.
fn check_all(shared: &Shared) {
    let history = shared.transactions.lock();
    for group in history.iter().map(|transaction| transaction.group).collect::<BTreeSet<_>>() {
        let of_group: Vec<&Transaction> = history.iter().filter(|txn| txn.group == group).collect();
        if let Err((checker, message)) = check::check(&of_group) {
            shared.report_violation(checker, format!("group {group}: {message}"));
        }
    }
}

/// Counts the acknowledged transactions that are more than a single command.
#[must_use]
pub fn committed_count(shared: &Shared) -> usize {
    let history = shared.transactions.lock();
    history.iter().filter(|txn| txn.outcome == Outcome::Committed && txn.form != Form::Command).count()
}
