//! The order of a connection's writes to different keys.
//!
//! A write that publishes or deletes something is [*ordered*](is_ordered): it starts when all earlier commands of
//! its connection have finished. A client that sees the effect of an ordered write therefore also sees the effects
//! of the earlier commands. Other writes wait only for commands on their own keys. That is the default:
//! [`PipelineOrder`] can make all writes ordered, or none.
//!
//! Ordered writes that ran one at a time would each take a round trip. So the commands that are waiting advance in [`Step`]s.

use crate::catalogue::events::is_plain_write;
use crate::catalogue::table::{Access, Id, Plan};
use crate::config::PipelineOrder;
use crate::state::command::Command;
use dynamo::token::slot;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of commands that are merged into one program.
pub(super) const MERGED_COMMANDS_MAX: usize = 256;
/// Maximum total size of the requests that are merged into one program.
pub(super) const MERGED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of hash slots that merged commands lock.
const MERGED_SLOTS_MAX: usize = 128;
/// Commands on different hash slots are merged only if they would otherwise take this many steps. A two-phase commit takes about as
/// long as three transactions on one slot.
const MERGED_STEPS_MIN: usize = 4;
/// A run of this many `DEL`s is never merged, because plain writes cost a quarter as much.
const LONG_DELETION_RUN: usize = 16;

/// How to start the commands at the front of a connection's queue of waiting commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// This many commands start as soon as their keys are free.
    Separately(usize),
    /// This many commands execute as one program.
    Merged(usize),
}

/// Whether a command is a write that must not overtake any earlier command of its connection.
pub(super) fn is_ordered(command: &Command, order: PipelineOrder) -> bool {
    let spec = command.spec;
    match spec.id {
        _ if order == PipelineOrder::Key => false,
        Id::Exec => parts(command).iter().any(|queued| queued.spec.access == Access::Write),
        // Publishing need not be ordered: it is admitted only after all earlier writes anyway. It need not wait
        // for messages on other channels.
        Id::Publish | Id::Spublish | Id::Watch => false,
        _ if order == PipelineOrder::Full => spec.access == Access::Write,
        Id::Getdel | Id::Delex | Id::Delifeq | Id::Hdel | Id::Hgetdel => true,
        Id::JsonDel | Id::JsonForget | Id::JsonClear | Id::JsonArrpop | Id::JsonArrtrim => true,
        Id::JsonArrappend | Id::JsonArrinsert => true,
        Id::Expire | Id::Pexpire | Id::Expireat | Id::Pexpireat | Id::Persist => false,
        Id::Restore | Id::RestoreAsking => false,
        _ => {
            spec.access == Access::Write
                && !matches!(spec.group, "string" | "bitmap" | "hyperloglog" | "hash" | "json" | "bloom")
        }
    }
}

/// Chooses the next step.
///
/// `waiting` holds consecutive commands in flight. The first is an ordered write, and all commands before it have
/// finished. `may_span_slots` is whether a program is atomic across hash slots.
pub(super) fn next_step(waiting: &[&Command], order: PipelineOrder, may_span_slots: bool) -> Step {
    let is_deletion = |command: &Command| is_concurrent_deletion(command, order);
    let deletions = waiting.iter().take_while(|command| is_deletion(command)).count();
    // Consecutive `DEL`s run concurrently, except for the last one. It waits for the others, because the key that
    // it deletes may be an application's lock.
    let separately = Step::Separately(deletions.saturating_sub(1).max(1));
    if waiting.len() == 1 || deletions == waiting.len() || deletions >= LONG_DELETION_RUN {
        return separately;
    }
    let candidates = mergeable_prefix(waiting, order);
    let shares_step = |(first, first_slot): &Candidate<'_>, (second, second_slot): &Candidate<'_>| {
        let is_same_slot = first_slot.is_some() && first_slot == second_slot;
        (is_deletion(first) && is_deletion(second))
            || (is_same_slot && (is_transaction(first) || is_transaction(second)))
    };
    let two_phase_commits = candidates.iter().filter(|(command, slot)| slot.is_none() && is_transaction(command));
    if may_span_slots
        && (two_phase_commits.count() > 1 || candidates.chunk_by(shares_step).count() >= MERGED_STEPS_MIN)
    {
        return Step::Merged(candidates.len());
    }
    let first_slot = candidates.first().and_then(|(_, slot)| *slot);
    let in_slot = candidates.iter().take_while(|(_, slot)| slot.is_some() && *slot == first_slot).count();
    match in_slot > 1 && waiting[..in_slot].iter().any(|command| is_transaction(command)) {
        true => Step::Merged(in_slot),
        false => separately,
    }
}

/// A command, and its hash slot if it has only one.
type Candidate<'a> = (&'a Command, Option<u16>);

/// Returns the longest prefix of `waiting` that can be merged into one program.
fn mergeable_prefix<'a>(waiting: &[&'a Command], order: PipelineOrder) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();
    let mut all_slots = BTreeSet::new();
    let mut bytes = 0;
    let mut user = None;
    for (index, &command) in waiting.iter().enumerate() {
        let starts_long_run = waiting[index..]
            .first_chunk::<LONG_DELETION_RUN>()
            .is_some_and(|run| run.iter().all(|command| is_concurrent_deletion(command, order)));
        // A program has one set of permissions for all its scripts.
        let mut users = parts(command).iter().filter_map(|part| part.user.as_ref());
        let is_compatible = command.scope == waiting[0].scope
            && users.all(|next| Arc::ptr_eq(next, user.get_or_insert(next)))
            && parts(command).iter().all(can_run_in_program)
            && command.transaction.as_ref().is_none_or(|transaction| transaction.watched.lock().is_empty());
        bytes += command.bytes;
        if starts_long_run || !is_compatible || bytes > MERGED_BYTES_MAX {
            break;
        }
        let keys = parts(command).iter().filter_map(Command::declared_stored_keys).flatten();
        let slots: BTreeSet<u16> = keys.map(|key| slot(&key)).collect();
        all_slots.extend(slots.iter().copied());
        if all_slots.len() > MERGED_SLOTS_MAX {
            break;
        }
        candidates.push((command, slots.first().copied().filter(|_| slots.len() == 1)));
    }
    candidates
}

/// Returns the queued commands of an `EXEC`, and otherwise the command itself.
fn parts(command: &Command) -> &[Command] {
    match &command.transaction {
        Some(transaction) if command.spec.id == Id::Exec => &transaction.commands,
        _ => std::slice::from_ref(command),
    }
}

/// Whether a command has the same effect and reply in a program as on its own.
pub(super) fn can_run_in_program(Command { spec, plan, arguments, .. }: &Command) -> bool {
    matches!(plan, Plan::PerKey | Plan::Program)
        && matches!(spec.access, Access::Read | Access::Write)
        && !matches!(spec.id, Id::Watch | Id::Annulus)
        && spec.keys_of(arguments).next().is_some()
}

/// Whether a command is a deletion that may run concurrently with the adjacent ones.
fn is_concurrent_deletion(command: &Command, order: PipelineOrder) -> bool {
    order != PipelineOrder::Full && matches!(command.spec.id, Id::Del | Id::Unlink)
}

/// Whether a command runs as a transaction even on its own.
pub(super) fn is_transaction(Command { spec, arguments, .. }: &Command) -> bool {
    spec.access == Access::Write && !is_plain_write(spec.id, arguments)
}

#[cfg(test)]
mod tests {
    use super::Step::{Merged, Separately};
    use super::*;

    fn step(lines: &str, may_span_slots: bool) -> Step {
        let commands: Vec<Command> = lines.split(", ").map(Command::parse).collect();
        next_step(&Vec::from_iter(&commands), PipelineOrder::Connection, may_span_slots)
    }

    #[test]
    fn writes_that_publish_or_delete_are_ordered() {
        let ordered = "del a, unlink a, getdel a, hdel a f, lpush a 1, lpop a, sadd a 1, zadd a 1 m, geoadd a 1 1 m, \
                       xadd a * f 1, xack a g 1, rename a b, copy a b, eval x 1 a, fcall f 1 a";
        let others = "set a 1, mset a 1, incr a, append a 1, setbit a 1 1, pfadd a 1, hset a f 1, hincrby a f 1, \
                      expire a 1, restore a 0 x, watch a, get a, lrange a 0 1, eval_ro x 1 a";
        for (lines, expected) in [(ordered, true), (others, false)] {
            lines.split(", ").for_each(|line| {
                assert_eq!(is_ordered(&Command::parse(line), PipelineOrder::Connection), expected, "{line}")
            });
        }
    }

    #[test]
    fn commands_are_merged_only_if_that_saves_time() {
        for (lines, expected) in [
            ("lpush a 1", Separately(1)),
            ("lpush a 1, lpush a 2, llen a, expire a 1, lpush b 1", Merged(4)),
            ("lpush a 1, lpush b 1, lpush c 1", Separately(1)),
            ("lpush a 1, lpush b 1, del c, lpush d 1", Merged(4)),
            ("del a, rpush a 1", Merged(2)),
            ("del a, set a 1", Separately(1)),
            ("del a, del b, del c, del d, del lock", Separately(4)),
            ("del a, del b, del c, lpush d 1", Separately(2)),
            ("lpush a 1, lpush b 1, lpush c 1, lpush d 1, watch a, lpush e 1", Merged(4)),
        ] {
            assert_eq!(step(lines, true), expected, "{lines}");
        }
        assert_eq!(step("lpush a 1, lpush a 2, lpush b 1, lpush c 1, lpush d 1", false), Merged(2));
    }

    #[test]
    fn programs_are_bounded_and_long_runs_of_deletions_stay_plain() {
        let many =
            |name: &str, count| Vec::from_iter((0..count).map(|key| format!("{name} {key} {key}"))).join(", ");
        assert_eq!(step(&many("sadd", 200), true), Merged(MERGED_SLOTS_MAX));
        let (additions, deletions) = (many("sadd", 5), many("del", LONG_DELETION_RUN));
        assert_eq!(step(&format!("{additions}, {deletions}"), true), Merged(5));
        assert_eq!(step(&format!("{deletions}, {additions}"), true), Separately(LONG_DELETION_RUN - 1));
    }
}
