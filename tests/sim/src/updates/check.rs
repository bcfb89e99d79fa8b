//! Checks that the contents of each key are consistent with the commands that simulated clients sent, and with their replies.
//!
//! An `Update` is one read-modify-write command, with its start time, end time and outcome. `Shared` is the state of the simulation
//! run, which includes all updates. A *transfer* is a script that moves an amount between two counters in one hash slot.

use super::{Command, Contents, Outcome, Update, linearizability};
use crate::shared::Shared;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of increments with an unknown outcome. With more, there are too many possible sums to search.
const UNCERTAIN_MAX: usize = 26;
/// The prefix of the keys that clients write with `SET NX`, `SET XX` and `SET IFEQ`. These strings are not counters.
const CONDITIONAL_WRITE_PREFIX: &[u8] = b"owned";

/// Checks the result of a read that started at `started`. It must see all writes that were acknowledged before then. The check
/// is skipped in scenarios that allow stale reads.
pub fn read(shared: &Shared, key: &Bytes, contents: &Contents, started: Duration) {
    if !shared.scenario.reads_are_fresh() {
        return;
    }
    let updates = shared.updates.lock();
    let updates: Vec<&Update> = updates.iter().filter(|update| update.key == *key).collect();
    let message = match contents {
        Contents::Value(value) => check_counter(&increments(&updates), value.as_ref(), Some(started)),
        Contents::Members(members) => {
            let members: BTreeSet<&Bytes> = members.iter().collect();
            added_names(&updates).find_map(|name| {
                let is_required = must_be_present(&updates, name, Some(started));
                (is_required && !members.contains(name)).then(|| format!("{name:?} is missing"))
            })
        }
        Contents::Fields(_) | Contents::Items(_) => None,
    };
    if let Some(message) = message {
        shared.report_violation(
            "reads-see-acknowledged-updates",
            format!("a read of {key:?} at {started:?}: {message}"),
        );
    }
}

/// Checks the two balances that a transaction read. `balances` is `[target, source]`, and `key` is the target of the transfers.
/// The balances must sum to zero, and must include all transfers that were acknowledged before `started`. This holds even with
/// sloppy quorums, because transactions use no fallbacks.
pub fn balance(shared: &Shared, key: &Bytes, balances: &[Bytes], started: Duration) {
    let number = |text: &Bytes| std::str::from_utf8(text).ok()?.parse::<i64>().ok();
    let numbers: Vec<Option<i64>> = balances.iter().map(number).collect();
    let [Some(target), Some(source)] = numbers[..] else {
        return shared.report_violation(
            "single-slot-atomicity",
            format!("{key:?}: expected two integer balances, found {balances:?}"),
        );
    };
    if target + source != 0 {
        shared.report_violation(
            "single-slot-atomicity",
            format!("{key:?} at {started:?}: saw half of a transfer: {balances:?} do not sum to zero"),
        );
    }
    let updates = shared.updates.lock();
    let updates: Vec<&Update> = updates.iter().filter(|update| update.key == *key).collect();
    if let Some(message) = check_counter(&increments(&updates), balances.first(), Some(started)) {
        shared.report_violation(
            "transactions-in-order",
            format!("{key:?} at {started:?}: {message}; {}", describe_all(&updates)),
        );
    }
}

/// Checks the final contents of every key.
pub fn check_final_state(shared: &Shared) {
    let (updates, contents) = (shared.updates.lock().clone(), shared.final_contents.lock().clone());
    let mut inconclusive = 0;
    for (key, contents) in contents {
        let numbered: Vec<(usize, &Update)> =
            updates.iter().enumerate().filter(|(_, update)| update.key == key).collect();
        let key_updates: Vec<&Update> = numbered.iter().map(|(_, update)| *update).collect();
        if let Contents::Value(value) = &contents
            && !key.starts_with(CONDITIONAL_WRITE_PREFIX)
            && let Some(message) = check_counter(&increments(&key_updates), value.as_ref(), None)
        {
            shared.report_violation(
                "increments-count-once",
                format!("{key:?}: {message}; {}", describe_all(&key_updates)),
            );
        }
        // Check linearizability separately for each element: a member, a field, or `None` for the whole key.
        let mut elements: BTreeSet<Option<&Bytes>> =
            key_updates.iter().map(|update| update.command.element()).collect();
        elements.extend(contents.elements().into_iter().map(Some));
        for element in elements {
            let element_updates: Vec<(usize, &Update)> =
                numbered.iter().filter(|(_, update)| update.command.element() == element).copied().collect();
            match linearizability::is_linearizable(&element_updates, contents.element(element).as_ref()) {
                Some(true) => {}
                Some(false) => {
                    let final_value = contents.element(element);
                    let element_updates: Vec<&Update> =
                        element_updates.into_iter().map(|(_, update)| update).collect();
                    let message =
                        format!("{key:?} {element:?} holds {final_value:?}; {}", describe_all(&element_updates));
                    shared.report_violation("updates-linearizable", message);
                }
                None => inconclusive += 1,
            }
        }
    }
    shared
        .trace
        .log(|| format!("{inconclusive} values were not checked for linearizability: too many possible orders"));
}

impl Contents {
    /// Returns the names of the members or fields.
    fn elements(&self) -> Vec<&Bytes> {
        match self {
            Self::Value(_) | Self::Items(_) => Vec::new(),
            Self::Members(members) => members.iter().collect(),
            Self::Fields(fields) => fields.keys().collect(),
        }
    }

    /// Returns the value of a member or field, or of the whole key if `element` is `None`. As [`linearizability`] expects, a set
    /// member has an empty value, and a list's items are joined with spaces.
    fn element(&self, element: Option<&Bytes>) -> Option<Bytes> {
        match (self, element) {
            (Self::Value(value), None) => value.clone(),
            (Self::Items(items), None) if !items.is_empty() => Some(items.join(&b' ').into()),
            (Self::Members(members), Some(name)) => members.contains(name).then(Bytes::new),
            (Self::Fields(fields), Some(name)) => fields.get(name).cloned(),
            _ => None,
        }
    }
}

/// Returns the updates that increment a counter, as pairs (amount, update).
fn increments<'a>(updates: &[&'a Update]) -> Vec<(i64, &'a Update)> {
    let amount_of = |update: &&'a Update| match update.command {
        Command::Increment(amount) | Command::Transfer(amount) => Some((amount, *update)),
        _ => None,
    };
    updates.iter().filter_map(amount_of).collect()
}

/// Checks that a counter is the sum of all acknowledged increments and any subset of the uncertain ones. Returns a message if
/// it is not. For a read, `started` is its start time, and increments acknowledged after that count as uncertain. For the final
/// state, `started` is `None`.
fn check_counter(amounts: &[(i64, &Update)], value: Option<&Bytes>, started: Option<Duration>) -> Option<String> {
    let text = value.map_or(Ok("0"), |value| std::str::from_utf8(value));
    let Some(value) = text.ok().and_then(|text| text.parse::<i64>().ok()) else {
        return Some(format!("{value:?} is not a number"));
    };
    let is_certain = |update: &Update| {
        matches!(update.outcome, Outcome::Acknowledged(_))
            && started.is_none_or(|started| update.ended.is_some_and(|ended| ended < started))
    };
    let certain_sum: i64 = amounts.iter().filter(|(_, update)| is_certain(update)).map(|(amount, _)| amount).sum();
    let uncertain =
        amounts.iter().filter(|(_, update)| !is_certain(update) && update.outcome != Outcome::NotExecuted);
    let uncertain: Vec<i64> = uncertain.map(|(amount, _)| *amount).collect();
    if is_subset_sum(&uncertain, value - certain_sum) != Some(false) {
        return None;
    }
    Some(format!("expected {certain_sum} plus a subset of {uncertain:?}, found {value}"))
}

/// Whether `sum` is the sum of a subset of `amounts`. `None` if there are too many amounts to decide.
fn is_subset_sum(amounts: &[i64], sum: i64) -> Option<bool> {
    if amounts.len() > UNCERTAIN_MAX {
        return None;
    }
    let sums = |amounts: &[i64]| {
        let mut sums = vec![0];
        for amount in amounts {
            let with_amount: Vec<i64> = sums.iter().map(|sum| sum + amount).collect();
            sums.extend(with_amount);
        }
        sums
    };
    // Meet in the middle: enumerate the subset sums of each half.
    let (left, right) = amounts.split_at(amounts.len() / 2);
    let left: BTreeSet<i64> = sums(left).into_iter().collect();
    Some(sums(right).into_iter().any(|right| left.contains(&(sum - right))))
}

fn added_name(update: &Update) -> Option<&Bytes> {
    match &update.command {
        Command::Add(name) | Command::SetField(name) => Some(name),
        _ => None,
    }
}

fn removed_name(update: &Update) -> Option<&Bytes> {
    match &update.command {
        Command::Remove(name) | Command::RemoveField(name) => Some(name),
        _ => None,
    }
}

fn added_names<'a>(updates: &[&'a Update]) -> impl Iterator<Item = &'a Bytes> {
    updates.iter().filter_map(|update| added_name(update)).collect::<BTreeSet<_>>().into_iter()
}

/// Whether the member `name` must be present at `deadline`, or in the final state if that is `None`. It must if some add was
/// acknowledged by then, and every remove that may have been executed had finished before that add started.
fn must_be_present(updates: &[&Update], name: &Bytes, deadline: Option<Duration>) -> bool {
    let mut adds = updates.iter().filter(|update| {
        let in_time = deadline.is_none_or(|deadline| update.finished_before(deadline));
        added_name(update) == Some(name) && matches!(update.outcome, Outcome::Acknowledged(_)) && in_time
    });
    let may_remove =
        |update: &Update| removed_name(update) == Some(name) && update.outcome != Outcome::NotExecuted;
    adds.any(|add| {
        updates.iter().filter(|update| may_remove(update)).all(|remove| remove.finished_before(add.started))
    })
}

fn describe_all(updates: &[&Update]) -> String {
    let descriptions = updates.iter().map(|update| {
        let (started, ended) = (update.started.as_secs_f64(), update.ended.unwrap_or_default().as_secs_f64());
        format!("{:?} {:?} ({started:.3} to {ended:.3})", update.command, update.outcome)
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(command: Command, started: u64, ended: u64, outcome: Outcome) -> Update {
        let (started, ended) = (Duration::from_secs(started), Some(Duration::from_secs(ended)));
        Update { key: Bytes::from_static(b"k"), command, started, ended, outcome }
    }

    fn acknowledged() -> Outcome {
        Outcome::Acknowledged(Bytes::new())
    }

    #[test]
    fn counter_sums_acknowledged_and_any_uncertain_increments() {
        let updates = [
            update(Command::Increment(5), 0, 1, acknowledged()),
            update(Command::Increment(100), 0, 1, Outcome::Uncertain),
            update(Command::Increment(7000), 0, 1, Outcome::NotExecuted),
        ];
        let updates: Vec<&Update> = updates.iter().collect();
        let is_valid = |value: &str| {
            check_counter(&increments(&updates), Some(&Bytes::from(value.to_owned())), None).is_none()
        };
        assert!(is_valid("5") && is_valid("105"));
        assert!(!is_valid("0") && !is_valid("100") && !is_valid("10") && !is_valid("205") && !is_valid("7005"));
    }

    #[test]
    fn added_member_must_be_present_unless_a_remove_may_have_seen_it() {
        let name = || Bytes::from_static(b"m");
        let add = update(Command::Add(name()), 4, 5, acknowledged());
        for (started, ended, outcome, is_required) in [
            (1, 3, acknowledged(), true),
            (1, 4, acknowledged(), false),
            (1, 3, Outcome::Uncertain, false),
            (6, 7, Outcome::NotExecuted, true),
        ] {
            let remove = update(Command::Remove(name()), started, ended, outcome);
            assert_eq!(must_be_present(&[&add, &remove], &name(), None), is_required, "{remove:?}");
        }
    }
}
