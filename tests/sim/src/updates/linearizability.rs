//! A linearizability checker. It checks whether all replies for a key are consistent with one order of the commands on a
//! single Redis server. It uses the search of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), and skips states that
//! it has already reached with the same commands (Lowe, "Testing for Linearizability", 2017).
//!
//! An `Update` is one command with its start time, end time and outcome. Each set member and hash field is checked separately, so the
//! state is a single optional value. A list is modelled as one value, with its items separated by spaces.

use super::{Command, Outcome, Update, value_of};
use bytes::Bytes;
use std::collections::HashSet;
use std::time::Duration;

/// Maximum number of states to explore. Commands with unknown outcomes can have too many possible orders.
const STATES_MAX: usize = 10_000;

/// Whether the commands on one value have an order that respects real time, yields their replies, and ends with `final_value`.
/// Returns `None` if there are too many states to decide.
///
/// Each command is paired with its number, from which `value_of` derives the unique value that it writes: `change-NUMBER`.
pub fn is_linearizable(updates: &[(usize, &Update)], final_value: Option<&Bytes>) -> Option<bool> {
    let words = updates.len().div_ceil(64);
    // A state is a bitset of the commands that have been applied, and the resulting value.
    let mut stack = vec![(vec![0_u64; words], None::<Bytes>)];
    let mut seen = HashSet::new();
    while let Some((applied, value)) = stack.pop() {
        let is_applied = |index: usize| applied[index / 64] & (1 << (index % 64)) != 0;
        let pending = || (0..updates.len()).filter(|&index| !is_applied(index));
        let ends = pending().filter_map(|index| updates[index].1.acknowledged_at());
        // The earliest end of an acknowledged command that is still pending, or `None` if there is no such command. A command that
        // started after this time cannot be next.
        let first_end = ends.min();
        if first_end.is_none() && value.as_ref() == final_value {
            return Some(true);
        }
        if seen.len() == STATES_MAX {
            return None;
        }
        if !seen.insert((applied.clone(), value.clone())) {
            continue;
        }
        let mut next: Vec<_> = pending()
            .filter(|&index| first_end.is_none_or(|end| updates[index].1.started <= end))
            .filter_map(|index| {
                let (number, update) = updates[index];
                let (after, reply) = update.command.apply(value.as_ref(), &value_of(number));
                let is_possible = match &update.outcome {
                    Outcome::Acknowledged(actual) => *actual == reply,
                    // An uncertain command need not be applied at all, so try it only if it changes the value.
                    Outcome::Uncertain => after != value,
                    Outcome::NotExecuted => false,
                };
                let mut applied = applied.clone();
                applied[index / 64] |= 1 << (index % 64);
                is_possible.then_some((update.acknowledged_at(), applied, after))
            })
            .collect();
        // The stack pops from the end, so try acknowledged commands first, in the order of their acknowledgement.
        next.sort_by_key(|(end, ..)| std::cmp::Reverse(end.unwrap_or(Duration::MAX)));
        stack.extend(next.into_iter().map(|(_, applied, after)| (applied, after)));
    }
    Some(false)
}

impl Update {
    /// When the command completed, if it was certainly executed.
    fn acknowledged_at(&self) -> Option<Duration> {
        self.ended.filter(|_| matches!(self.outcome, Outcome::Acknowledged(_)))
    }
}

impl Command {
    /// Returns the new value and the reply, as Redis would compute them. `own_value` is the value that the command writes.
    fn apply(&self, value: Option<&Bytes>, own_value: &Bytes) -> (Option<Bytes>, Bytes) {
        let text = |number: i64| Bytes::from(number.to_string());
        let boolean_reply = |condition: bool| text(i64::from(condition));
        let write_if = |condition: bool| {
            (if condition { Some(own_value.clone()) } else { value.cloned() }, boolean_reply(condition))
        };
        match self {
            // `Transfer` is a script that moves `amount` from another key to this key.
            Self::Increment(amount)
            | Self::IncrementField(_, amount)
            | Self::IncrementScore(_, amount)
            | Self::Transfer(amount) => {
                let before = value.and_then(|value| std::str::from_utf8(value).ok()?.parse::<i64>().ok());
                let after = text(before.unwrap_or(0).wrapping_add(*amount));
                (Some(after.clone()), after)
            }
            // `SADD`. A member that exists has an empty value.
            Self::Add(_) => (Some(Bytes::new()), boolean_reply(value.is_none())),
            Self::SetField(_) => (Some(own_value.clone()), boolean_reply(value.is_none())),
            Self::Remove(_) | Self::RemoveField(_) | Self::RemoveScore(_) => {
                (None, boolean_reply(value.is_some()))
            }
            // `SET NX`
            Self::Create => write_if(value.is_none()),
            // `SET XX`
            Self::Overwrite => write_if(value.is_some()),
            // `SET IFEQ`
            Self::Replace(expected) => write_if(value == Some(expected)),
            // `LPUSH`
            Self::Push => {
                let all: Vec<&[u8]> =
                    std::iter::once(&own_value[..]).chain(value.into_iter().map(|value| &value[..])).collect();
                let all = Bytes::from(all.join(&b' '));
                let count = all.split(|&byte| byte == b' ').count();
                (Some(all), text(i64::try_from(count).unwrap_or(i64::MAX)))
            }
            // `RPOP`
            Self::Pop => {
                let Some(all) = value else { return (None, Bytes::from_static(b"nil")) };
                match all.iter().rposition(|&byte| byte == b' ') {
                    Some(index) => (Some(all.slice(..index)), all.slice(index + 1..)),
                    None => (None, all.clone()),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times are in seconds. Without a `reply`, the outcome is uncertain.
    fn update(command: Command, started: u64, ended: u64, reply: Option<&'static str>) -> Update {
        let outcome = reply.map_or(Outcome::Uncertain, |reply| Outcome::Acknowledged(reply.into()));
        let (started, ended) = (Duration::from_secs(started), Some(Duration::from_secs(ended)));
        Update { key: Bytes::from_static(b"k"), command, started, ended, outcome }
    }

    fn linearizes(updates: &[Update], final_value: Option<&'static str>) -> bool {
        let final_value = final_value.map(Bytes::from);
        is_linearizable(&updates.iter().enumerate().collect::<Vec<_>>(), final_value.as_ref()).unwrap()
    }

    #[test]
    fn concurrent_increments_must_return_distinct_values() {
        let increment = |started, ended, reply| update(Command::Increment(1), started, ended, reply);
        assert!(linearizes(&[increment(0, 3, Some("2")), increment(1, 2, Some("1"))], Some("2")));
        assert!(!linearizes(&[increment(0, 3, Some("1")), increment(1, 2, Some("1"))], Some("2")));
        assert!(
            !linearizes(&[increment(0, 1, Some("2")), increment(2, 3, Some("1"))], Some("2")),
            "the increments are not concurrent"
        );
        let uncertain = increment(0, 1, None);
        assert!(
            linearizes(&[uncertain.clone(), increment(2, 3, Some("2"))], Some("2")),
            "an uncertain increment may be applied"
        );
        assert!(linearizes(&[uncertain.clone(), increment(2, 3, Some("1"))], Some("1")), "it may be lost");
        assert!(linearizes(&[uncertain.clone(), increment(2, 3, Some("1"))], Some("2")), "it may be applied late");
        assert!(!linearizes(&[uncertain, increment(2, 3, Some("1"))], Some("3")));
    }

    #[test]
    fn only_one_concurrent_sadd_may_add_the_member() {
        let name = || Bytes::from_static(b"m");
        let add = |reply| update(Command::Add(name()), 0, 1, Some(reply));
        assert!(linearizes(&[add("0"), add("1")], Some("")));
        assert!(!linearizes(&[add("1"), add("1")], Some("")));
        let remove = update(Command::Remove(name()), 0, 1, Some("1"));
        assert!(linearizes(&[add("1"), remove.clone(), add("1")], Some("")));
        assert!(!linearizes(&[add("1"), remove], Some("")));
    }

    #[test]
    fn only_one_write_with_the_same_condition_may_succeed() {
        let first = update(Command::Create, 0, 1, Some("1"));
        let second = |reply| update(Command::Replace(value_of(0)), 0, 9, reply);
        assert!(linearizes(&[first.clone(), second(Some("1")), second(Some("0"))], Some("change-1")));
        assert!(!linearizes(&[first.clone(), second(Some("1")), second(Some("1"))], Some("change-1")));
        assert!(!linearizes(&[first, second(Some("1"))], Some("change-0")), "the replaced value has reappeared");
    }

    #[test]
    fn queue_item_may_be_popped_only_once() {
        let push = |started| update(Command::Push, started, started + 1, Some("1"));
        let pop = |started, reply| update(Command::Pop, started, started + 1, Some(reply));
        assert!(linearizes(&[push(0), pop(2, "change-0"), push(4)], Some("change-2")));
        assert!(!linearizes(&[push(0), pop(2, "change-0"), pop(2, "change-0")], None));
        assert!(linearizes(&[push(0), pop(2, "change-0"), pop(2, "nil")], None));
    }
}
