//! A linearizability checker: whether all replies for a key are consistent with one order of the commands on a single Redis
//! server. It uses the search of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), and skips states that it has
//! already reached with the same commands (Lowe, "Testing for Linearizability", 2017).
//!
//! A command on a set member or a hash field affects only that member or field, so the state is a single optional value.

use super::{Change, Command, Told, value_of};
use bytes::Bytes;
use std::collections::HashSet;
use std::time::Duration;

/// Maximum number of states to explore. Commands with unknown outcomes can have too many possible orders.
const STATES_MAX: usize = 10_000;

/// Whether the numbered commands on one value have an order that respects real time, yields their replies, and ends with the
/// value `left`. Returns `None` if there are too many states to decide.
pub fn fits(changes: &[(usize, &Change)], left: Option<&Bytes>) -> Option<bool> {
    let words = changes.len().div_ceil(64);
    let mut open = vec![(vec![0_u64; words], None::<Bytes>)];
    let mut seen = HashSet::new();
    while let Some((done, held)) = open.pop() {
        let is_done = |at: usize| done[at / 64] & (1 << (at % 64)) != 0;
        let waiting = || (0..changes.len()).filter(|&at| !is_done(at));
        let ends = waiting().filter_map(|at| changes[at].1.must_end());
        let first_end = ends.min();
        if first_end.is_none() && held.as_ref() == left {
            return Some(true);
        }
        if seen.len() == STATES_MAX {
            return None;
        }
        if !seen.insert((done.clone(), held.clone())) {
            continue;
        }
        let mut next: Vec<_> = waiting()
            .filter(|&at| first_end.is_none_or(|end| changes[at].1.began <= end))
            .filter_map(|at| {
                let (number, change) = changes[at];
                let (after, answer) = change.command.carry_out(held.as_ref(), &value_of(number));
                let fits = match &change.told {
                    Told::Done(told) => *told == answer,
                    // An uncertain command without an effect can be treated as not executed.
                    Told::Unsure => after != held,
                    Told::NotDone => false,
                };
                let mut done = done.clone();
                done[at / 64] |= 1 << (at % 64);
                fits.then_some((change.must_end(), done, after))
            })
            .collect();
        // The stack pops from the end, so try acknowledged commands first, in the order of their acknowledgement.
        next.sort_by_key(|(end, ..)| std::cmp::Reverse(end.unwrap_or(Duration::MAX)));
        open.extend(next.into_iter().map(|(_, done, after)| (done, after)));
    }
    Some(false)
}

impl Change {
    /// When the command completed, if it was certainly executed.
    fn must_end(&self) -> Option<Duration> {
        self.ended.filter(|_| matches!(self.told, Told::Done(_)))
    }
}

impl Command {
    /// Returns the new value and the reply, as Redis would compute them. `own` is the value that the command writes.
    fn carry_out(&self, held: Option<&Bytes>, own: &Bytes) -> (Option<Bytes>, Bytes) {
        let text = |number: i64| Bytes::from(number.to_string());
        let is = |so: bool| text(i64::from(so));
        let write_if = |so: bool| (if so { Some(own.clone()) } else { held.cloned() }, is(so));
        match self {
            Self::Increment(step)
            | Self::IncrementField(_, step)
            | Self::IncrementScore(_, step)
            | Self::Transfer(step) => {
                let before = held.and_then(|held| std::str::from_utf8(held).ok()?.parse::<i64>().ok());
                let after = text(before.unwrap_or(0).wrapping_add(*step));
                (Some(after.clone()), after)
            }
            Self::Add(_) => (Some(Bytes::new()), is(held.is_none())),
            Self::SetField(_) => (Some(own.clone()), is(held.is_none())),
            Self::Remove(_) | Self::RemoveField(_) | Self::RemoveScore(_) => (None, is(held.is_some())),
            Self::Create => write_if(held.is_none()),
            Self::Overwrite => write_if(held.is_some()),
            Self::Replace(before) => write_if(held == Some(before)),
            Self::Push => {
                let all: Vec<&[u8]> =
                    std::iter::once(&own[..]).chain(held.into_iter().map(|held| &held[..])).collect();
                let all = Bytes::from(all.join(&b' '));
                let count = all.split(|&byte| byte == b' ').count();
                (Some(all), text(i64::try_from(count).unwrap_or(i64::MAX)))
            }
            Self::Pop => {
                let Some(all) = held else { return (None, Bytes::from_static(b"nil")) };
                match all.iter().rposition(|&byte| byte == b' ') {
                    Some(at) => (Some(all.slice(..at)), all.slice(at + 1..)),
                    None => (None, all.clone()),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(command: Command, began: u64, ended: u64, answer: Option<&'static str>) -> Change {
        let told = answer.map_or(Told::Unsure, |answer| Told::Done(answer.into()));
        let (began, ended) = (Duration::from_secs(began), Some(Duration::from_secs(ended)));
        Change { key: Bytes::from_static(b"k"), command, began, ended, told }
    }

    fn fit(changes: &[Change], left: Option<&'static str>) -> bool {
        let left = left.map(Bytes::from);
        fits(&changes.iter().enumerate().collect::<Vec<_>>(), left.as_ref()).unwrap()
    }

    #[test]
    fn concurrent_increments_must_return_distinct_values() {
        let count = |began, ended, answer| change(Command::Increment(1), began, ended, answer);
        assert!(fit(&[count(0, 3, Some("2")), count(1, 2, Some("1"))], Some("2")));
        assert!(!fit(&[count(0, 3, Some("1")), count(1, 2, Some("1"))], Some("2")));
        assert!(!fit(&[count(0, 1, Some("2")), count(2, 3, Some("1"))], Some("2")), "one began after the other");
        let unsure = count(0, 1, None);
        assert!(fit(&[unsure.clone(), count(2, 3, Some("2"))], Some("2")), "it may have taken place");
        assert!(fit(&[unsure.clone(), count(2, 3, Some("1"))], Some("1")), "or not");
        assert!(fit(&[unsure.clone(), count(2, 3, Some("1"))], Some("2")), "or late");
        assert!(!fit(&[unsure, count(2, 3, Some("1"))], Some("3")));
    }

    #[test]
    fn only_one_concurrent_sadd_may_add_the_member() {
        let name = || Bytes::from_static(b"m");
        let add = |answer| change(Command::Add(name()), 0, 1, Some(answer));
        assert!(fit(&[add("0"), add("1")], Some("")));
        assert!(!fit(&[add("1"), add("1")], Some("")));
        let remove = change(Command::Remove(name()), 0, 1, Some("1"));
        assert!(fit(&[add("1"), remove.clone(), add("1")], Some("")));
        assert!(!fit(&[add("1"), remove], Some("")));
    }

    #[test]
    fn only_one_write_with_the_same_condition_may_succeed() {
        let first = change(Command::Create, 0, 1, Some("1"));
        let second = |answer| change(Command::Replace(value_of(0)), 0, 9, answer);
        assert!(fit(&[first.clone(), second(Some("1")), second(Some("0"))], Some("change-1")));
        assert!(!fit(&[first.clone(), second(Some("1")), second(Some("1"))], Some("change-1")));
        assert!(!fit(&[first, second(Some("1"))], Some("change-0")), "it is there again");
    }

    #[test]
    fn queue_item_may_be_popped_only_once() {
        let push = |began| change(Command::Push, began, began + 1, Some("1"));
        let pop = |began, answer| change(Command::Pop, began, began + 1, Some(answer));
        assert!(fit(&[push(0), pop(2, "change-0"), push(4)], Some("change-2")));
        assert!(!fit(&[push(0), pop(2, "change-0"), pop(2, "change-0")], None));
        assert!(fit(&[push(0), pop(2, "change-0"), pop(2, "nil")], None));
    }
}
