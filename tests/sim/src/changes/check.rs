//! Checks that the contents of each key are consistent with the commands that were sent and their replies.

use super::{Change, Command, Held, Told, order};
use crate::shared::Shared;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of increments with an unknown outcome. With more, there are too many possible sums to search.
const FREE_MAX: usize = 26;

/// Checks the result of a read that started at `began`. A fresh read must see all writes acknowledged before then.
pub fn read(shared: &Shared, key: &Bytes, held: &Held, began: Duration) {
    if !shared.scenario.reads_are_fresh() {
        return;
    }
    let changes = shared.changes.lock();
    let changes: Vec<&Change> = changes.iter().filter(|change| change.key == *key).collect();
    let what = match held {
        Held::Value(value) => counted(&increments(&changes), value.as_ref(), Some(began)),
        Held::Members(members) => {
            let members: BTreeSet<&Bytes> = members.iter().collect();
            names(&changes).find_map(|name| {
                let stays = must_be_there(&changes, name, Some(began));
                (stays && !members.contains(name)).then(|| format!("{name:?} is not there"))
            })
        }
        Held::Fields(_) | Held::Items(_) => None,
    };
    if let Some(what) = what {
        shared.find("changes-are-read", format!("a read of {key:?} at {began:?}: {what}"));
    }
}

/// Checks the balances that a transaction, started at `began`, read from the two keys of a transfer. It must see no partial
/// transfer, and all previously acknowledged ones. This holds even with sloppy quorums, because transactions use no fallbacks.
pub fn balance(shared: &Shared, key: &Bytes, both: &[Bytes], began: Duration) {
    let number = |text: &Bytes| std::str::from_utf8(text).ok()?.parse::<i64>().ok();
    let numbers: Vec<Option<i64>> = both.iter().map(number).collect();
    let [Some(there), Some(here)] = numbers[..] else {
        return shared.find("one-step", format!("{key:?} and the other key hold {both:?}"));
    };
    if there + here != 0 {
        shared
            .find("one-step", format!("a transaction at {began:?} has seen half of another: {both:?} at {key:?}"));
    }
    let changes = shared.changes.lock();
    let changes: Vec<&Change> = changes.iter().filter(|change| change.key == *key).collect();
    if let Some(what) = counted(&increments(&changes), both.first(), Some(began)) {
        shared.find("transactions-in-order", format!("{key:?} at {began:?}: {what}; {}", told(&changes)));
    }
}

/// Checks the final contents of every key.
pub fn at_the_end(shared: &Shared) {
    let (changes, held) = (shared.changes.lock().clone(), shared.held.lock().clone());
    let mut undecided = 0;
    for (key, held) in held {
        let of_key: Vec<(usize, &Change)> =
            changes.iter().enumerate().filter(|(_, change)| change.key == key).collect();
        let alone: Vec<&Change> = of_key.iter().map(|(_, change)| *change).collect();
        if let Held::Value(value) = &held
            && !key.starts_with(b"owned")
            && let Some(what) = counted(&increments(&alone), value.as_ref(), None)
        {
            shared.find("increments-count-once", format!("{key:?}: {what}; {}", told(&alone)));
        }
        let mut parts: BTreeSet<Option<&Bytes>> = alone.iter().map(|change| change.command.part()).collect();
        parts.extend(held.parts().into_iter().map(Some));
        for part in parts {
            let of_part: Vec<(usize, &Change)> =
                of_key.iter().filter(|(_, change)| change.command.part() == part).copied().collect();
            match order::fits(&of_part, held.part(part).as_ref()) {
                Some(true) => {}
                Some(false) => {
                    let left = held.part(part);
                    let of_part: Vec<&Change> = of_part.into_iter().map(|(_, change)| change).collect();
                    let what = format!("{key:?} {part:?} holds {left:?}; {}", told(&of_part));
                    shared.find("answers-in-order", what);
                }
                None => undecided += 1,
            }
        }
    }
    shared.trace.say(|| format!("{undecided} values had too many orders of commands to tell whether one fits"));
}

impl Held {
    /// Returns the names of the members or fields.
    fn parts(&self) -> Vec<&Bytes> {
        match self {
            Self::Value(_) | Self::Items(_) => Vec::new(),
            Self::Members(members) => members.iter().collect(),
            Self::Fields(fields) => fields.keys().collect(),
        }
    }

    /// Returns the value of a member, a field or the whole key, in the representation that [`order`] uses.
    fn part(&self, part: Option<&Bytes>) -> Option<Bytes> {
        match (self, part) {
            (Self::Value(value), None) => value.clone(),
            (Self::Items(items), None) if !items.is_empty() => Some(items.join(&b' ').into()),
            (Self::Members(members), Some(name)) => members.contains(name).then(Bytes::new),
            (Self::Fields(fields), Some(name)) => fields.get(name).cloned(),
            _ => None,
        }
    }
}

/// Returns the increments of a counter, each with its command.
fn increments<'a>(changes: &[&'a Change]) -> Vec<(i64, &'a Change)> {
    let step = |change: &&'a Change| match change.command {
        Command::Increment(step) | Command::Transfer(step) => Some((step, *change)),
        _ => None,
    };
    changes.iter().filter_map(step).collect()
}

/// Checks that a counter is the sum of all acknowledged increments and any subset of the uncertain ones. For a read, only
/// increments acknowledged before `began` must be included.
fn counted(steps: &[(i64, &Change)], value: Option<&Bytes>, began: Option<Duration>) -> Option<String> {
    let text = value.map_or(Ok("0"), |value| std::str::from_utf8(value));
    let Some(value) = text.ok().and_then(|text| text.parse::<i64>().ok()) else {
        return Some(format!("{value:?} is no number"));
    };
    let surely = |change: &Change| {
        matches!(change.told, Told::Done(_))
            && began.is_none_or(|began| change.ended.is_some_and(|ended| ended < began))
    };
    let sure: i64 = steps.iter().filter(|(_, change)| surely(change)).map(|(step, _)| step).sum();
    let free = steps.iter().filter(|(_, change)| !surely(change) && change.told != Told::NotDone);
    let free: Vec<i64> = free.map(|(step, _)| *step).collect();
    if is_sum_of_some(&free, value - sure) != Some(false) {
        return None;
    }
    Some(format!("{value} is not {sure} and some of {free:?}"))
}

/// Whether `sum` is the sum of a subset of `steps`. `None` if there are too many steps to decide.
fn is_sum_of_some(steps: &[i64], sum: i64) -> Option<bool> {
    if steps.len() > FREE_MAX {
        return None;
    }
    let sums = |steps: &[i64]| {
        let mut sums = vec![0];
        for step in steps {
            let with: Vec<i64> = sums.iter().map(|sum| sum + step).collect();
            sums.extend(with);
        }
        sums
    };
    let (left, right) = steps.split_at(steps.len() / 2);
    let left: BTreeSet<i64> = sums(left).into_iter().collect();
    Some(sums(right).into_iter().any(|right| left.contains(&(sum - right))))
}

fn puts(change: &Change) -> Option<&Bytes> {
    match &change.command {
        Command::Add(name) | Command::SetField(name) => Some(name),
        _ => None,
    }
}

fn takes(change: &Change) -> Option<&Bytes> {
    match &change.command {
        Command::Remove(name) | Command::RemoveField(name) => Some(name),
        _ => None,
    }
}

fn names<'a>(changes: &[&'a Change]) -> impl Iterator<Item = &'a Bytes> {
    changes.iter().filter_map(|change| puts(change)).collect::<BTreeSet<_>>().into_iter()
}

/// Whether a member must be present: an add was acknowledged before `by`, and started after every possible remove had finished,
/// so that no remove can have seen it.
fn must_be_there(changes: &[&Change], name: &Bytes, by: Option<Duration>) -> bool {
    let mut put = changes.iter().filter(|change| {
        let in_time = by.is_none_or(|by| change.over_before(by));
        puts(change) == Some(name) && matches!(change.told, Told::Done(_)) && in_time
    });
    let took = |change: &Change| takes(change) == Some(name) && change.told != Told::NotDone;
    put.any(|put| changes.iter().filter(|change| took(change)).all(|taken| taken.over_before(put.began)))
}

fn told(changes: &[&Change]) -> String {
    let each = changes.iter().map(|change| {
        let (began, ended) = (change.began.as_secs_f64(), change.ended.unwrap_or_default().as_secs_f64());
        format!("{:?} {:?} ({began:.3} to {ended:.3})", change.command, change.told)
    });
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(command: Command, began: u64, ended: u64, told: Told) -> Change {
        let (began, ended) = (Duration::from_secs(began), Some(Duration::from_secs(ended)));
        Change { key: Bytes::from_static(b"k"), command, began, ended, told }
    }

    fn done() -> Told {
        Told::Done(Bytes::new())
    }

    #[test]
    fn counter_sums_acknowledged_and_any_uncertain_increments() {
        let changes = [
            change(Command::Increment(5), 0, 1, done()),
            change(Command::Increment(100), 0, 1, Told::Unsure),
            change(Command::Increment(7000), 0, 1, Told::NotDone),
        ];
        let changes: Vec<&Change> = changes.iter().collect();
        let is =
            |value: &str| counted(&increments(&changes), Some(&Bytes::from(value.to_owned())), None).is_none();
        assert!(is("5") && is("105"));
        assert!(!is("0") && !is("100") && !is("10") && !is("205") && !is("7005"));
    }

    #[test]
    fn added_member_must_be_present_unless_a_remove_may_have_seen_it() {
        let name = || Bytes::from_static(b"m");
        let add = change(Command::Add(name()), 4, 5, done());
        for (began, ended, told, stays) in
            [(1, 3, done(), true), (1, 4, done(), false), (1, 3, Told::Unsure, false), (6, 7, Told::NotDone, true)]
        {
            let remove = change(Command::Remove(name()), began, ended, told);
            assert_eq!(must_be_there(&[&add, &remove], &name(), None), stays, "{remove:?}");
        }
    }
}
