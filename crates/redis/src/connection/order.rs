//! Orders the commands that one connection has in flight.
//!
//! The commands execute concurrently, but must take effect as if they ran sequentially. So a read waits for earlier writes to its
//! keys, and a write waits for earlier reads and writes. Each key has a first-in, first-out read-write lock, and a command starts
//! once it holds the locks of all its keys. Commands on other keys proceed meanwhile. An [ordered](super::sequence) write also waits
//! for its *turn*, which comes when all earlier commands have finished.
//!
//! A command's *footprint* is the set of keys that it touches, as hashes. A script has the footprint `Declared`: the keys that it
//! names, although it may touch others. A command is *in flight* from `admit` until `release`.

use super::sequence::{MERGED_BYTES_MAX, MERGED_COMMANDS_MAX, Step};
use crate::catalogue::sort_options::reads_other_keys;
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::state::command::{Command, KeyFootprint};
use crate::store::Consistency;
use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use std::collections::hash_map::{Entry, RandomState};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasher;

/// The commands in flight on a connection, both running and waiting for keys.
#[derive(Debug, Default)]
pub(super) struct KeyScheduler {
    hasher: RandomState,
    /// The lock of each key that is in use, by the key's hash.
    keys: HashMap<u64, KeyLock, FxBuildHasher>,
    /// The sequence numbers of the commands in flight.
    in_flight: BTreeSet<u64>,
    /// Commands that wait for keys or for their turn, by sequence number.
    waiting: HashMap<u64, Waiting, FxBuildHasher>,
    /// Commands that wait for nothing, and have not started yet.
    ready: VecDeque<Command>,
    /// Number of commands in flight, running or waiting.
    pub(super) commands: usize,
    /// Number of commands in flight that [return data](Command::returns_data).
    pub(super) data_commands: usize,
    /// Number of commands in flight that write keys.
    writes: usize,
    /// Number of commands in flight that run scripts, and so may touch keys that they do not name.
    scripts: usize,
    /// The hash of the channel of the last message.
    last_channel: u64,
    /// Whether a command that touches all keys is in flight. No other command is then in flight.
    pub(super) is_exclusive: bool,
    /// Whether that command is a blocking one, such as `BLPOP`.
    pub(super) is_blocking: bool,
    /// Whether a command that [changes the session](Command::changes_session) is in flight. Later requests are not parsed until
    /// it finishes.
    pub(super) changes_session: bool,
    /// Total size of the requests in flight, in bytes.
    pub(super) request_bytes: usize,
}

#[derive(Debug)]
struct Waiting {
    command: Command,
    /// Number of keys that the command has not locked yet.
    awaited_keys: usize,
    awaits_turn: bool,
}

#[derive(Debug, Default)]
struct KeyLock {
    readers: usize,
    writer: bool,
    /// Sequence numbers of the waiting commands, in request order.
    queue: VecDeque<(u64, Access)>,
}

impl KeyLock {
    /// Tries to lock the key for one more command: shared for a read, exclusive for a write.
    fn try_lock(&mut self, access: Access) -> bool {
        let writes = access == Access::Write;
        if self.writer || (writes && self.readers > 0) {
            return false;
        }
        self.writer = writes;
        self.readers += usize::from(!writes);
        true
    }
}

impl KeyScheduler {
    /// Returns the keys that a command touches.
    pub(super) fn footprint(&self, spec: &Spec, arguments: &[Bytes]) -> KeyFootprint {
        if matches!(spec.id, Id::Publish | Id::Spublish) {
            // Messages on the same channel must stay in order.
            return KeyFootprint::Channel(self.hasher.hash_one(&arguments[1]));
        }
        if matches!(spec.id, Id::Sort | Id::SortRo) && reads_other_keys(arguments) {
            return KeyFootprint::All;
        }
        let mut keys = spec.keys_of(arguments).map(|key| self.hasher.hash_one(key));
        match (spec.access, keys.next(), keys.next()) {
            (_, Some(key), next) if spec.group == "scripting" => {
                KeyFootprint::Declared(deduplicated([key].into_iter().chain(next).chain(keys).collect()))
            }
            (Access::Read | Access::Write, Some(key), None) => KeyFootprint::One(key),
            (Access::Read | Access::Write, Some(first), Some(second)) => {
                KeyFootprint::Many(deduplicated([first, second].into_iter().chain(keys).collect()))
            }
            _ => KeyFootprint::All,
        }
    }

    /// Returns the keys that a transaction touches: the keys of its commands, and the watched keys.
    pub(super) fn transaction_footprint<'a>(
        &self,
        commands: impl Iterator<Item = &'a Command>,
        watched_keys: impl Iterator<Item = &'a Bytes>,
    ) -> KeyFootprint {
        let mut hashes: Vec<u64> = watched_keys.map(|key| self.hasher.hash_one(key)).collect();
        let mut knows_all_keys = true;
        for Command { spec, arguments, .. } in commands {
            match self.footprint(spec, arguments) {
                KeyFootprint::All => return KeyFootprint::All,
                footprint => {
                    knows_all_keys &= !matches!(footprint, KeyFootprint::Declared(_));
                    hashes.extend(footprint.hashes());
                }
            }
        }
        let hashes = deduplicated(hashes);
        if knows_all_keys { KeyFootprint::Many(hashes) } else { KeyFootprint::Declared(hashes) }
    }

    /// Whether a command can be admitted now.
    ///
    /// * A command that touches all keys runs alone.
    /// * `PUBLISH` waits for all earlier writes, so that a subscriber that receives the message can read what was written. It does
    ///   not overtake a message that is waiting for another channel.
    /// * Scripts run concurrently with other scripts, but not with other commands on keys, because a script may touch undeclared
    ///   keys. Among scripts, the declared keys are trusted: job queue workers pipeline many scripts on one connection, and those
    ///   scripts declare the keys that they depend on.
    pub(super) fn can_admit(&self, command: &Command) -> bool {
        match command.footprint {
            KeyFootprint::All => self.commands == 0,
            KeyFootprint::Channel(channel) => {
                self.writes == 0 && !self.is_exclusive && (self.waiting.is_empty() || channel == self.last_channel)
            }
            KeyFootprint::Declared(_) => self.commands == self.scripts && !self.is_exclusive,
            _ => self.scripts == 0 && !self.is_exclusive,
        }
    }

    /// Whether no command in flight touches the keys that this command names.
    pub(super) fn has_no_conflict(&self, command: &Command) -> bool {
        command.footprint.hashes().iter().all(|hash| !self.keys.contains_key(hash))
    }

    /// Queues an [admissible](Self::can_admit) command behind the commands that it conflicts with, or behind all commands if it
    /// `is_ordered`.
    pub(super) fn admit(&mut self, command: Command, is_ordered: bool) {
        self.in_flight.insert(command.number);
        let access = command.access();
        if let KeyFootprint::Channel(channel) = command.footprint {
            self.last_channel = channel;
        }
        self.commands += 1;
        self.data_commands += usize::from(command.returns_data());
        self.request_bytes += command.bytes;
        self.writes += usize::from(writes_keys(&command));
        self.scripts += usize::from(matches!(command.footprint, KeyFootprint::Declared(_)));
        self.is_exclusive |= command.footprint == KeyFootprint::All;
        self.is_blocking |= command.plan == Plan::Blocking;
        self.changes_session |= command.changes_session();
        let mut awaited_keys = 0;
        for hash in command.footprint.hashes() {
            let lock = self.keys.entry(*hash).or_default();
            if !lock.queue.is_empty() || !lock.try_lock(access) {
                lock.queue.push_back((command.number, access));
                awaited_keys += 1;
            }
        }
        if awaited_keys == 0 && !is_ordered {
            return self.ready.push_back(command);
        }
        self.waiting.insert(command.number, Waiting { command, awaited_keys, awaits_turn: is_ordered });
    }

    /// Releases the keys of a finished command. The commands of a batch must be released in order: each gets its locks from the
    /// previous ones.
    pub(super) fn release(&mut self, command: &Command) {
        self.in_flight.remove(&command.number);
        let access = command.access();
        self.commands -= 1;
        self.data_commands -= usize::from(command.returns_data());
        self.request_bytes -= command.bytes;
        self.writes -= usize::from(writes_keys(command));
        self.scripts -= usize::from(matches!(command.footprint, KeyFootprint::Declared(_)));
        self.is_exclusive = false;
        self.is_blocking = false;
        self.changes_session &= !command.changes_session();
        for hash in command.footprint.hashes() {
            let Some(lock) = self.keys.get_mut(hash) else { continue };
            match access {
                Access::Write => lock.writer = false,
                _ => lock.readers -= 1,
            }
            while let Some(&(number, access)) = lock.queue.front() {
                if !lock.try_lock(access) {
                    break;
                }
                lock.queue.pop_front();
                let Entry::Occupied(mut waiting) = self.waiting.entry(number) else { continue };
                waiting.get_mut().awaited_keys -= 1;
                if waiting.get().awaited_keys == 0 && !waiting.get().awaits_turn {
                    self.ready.push_back(waiting.remove().command);
                }
            }
            if lock.readers == 0 && !lock.writer {
                self.keys.remove(hash);
            }
        }
    }

    /// Returns the next *batch* that can start: one command, or several that execute as one program. `next_step`
    /// [chooses](super::sequence::next_step) among the commands that wait for their turn.
    pub(super) fn next_batch(&mut self, next_step: impl FnOnce(&[&Command]) -> Step) -> Option<Vec<Command>> {
        if self.ready.is_empty() {
            // If the oldest command in flight has not started, it can only be waiting for its turn.
            let waiting = self.in_flight.iter().map_while(|number| self.waiting.get(number));
            let waiting: Vec<_> = waiting.take(MERGED_COMMANDS_MAX).map(|waiting| &waiting.command).collect();
            if waiting.is_empty() {
                return None;
            }
            match next_step(&waiting) {
                Step::Merged(count) => {
                    let merged =
                        self.in_flight.iter().take(count).filter_map(|number| self.waiting.remove(number));
                    return Some(merged.map(|waiting| waiting.command).collect());
                }
                Step::Separately(count) => self.give_turn(count),
            }
        }
        let mut batch = vec![self.ready.pop_front()?];
        self.extend_batch(&mut batch);
        Some(batch)
    }

    /// Lets the oldest `count` commands start as soon as they have their keys.
    fn give_turn(&mut self, count: usize) {
        for &number in self.in_flight.iter().take(count) {
            let Entry::Occupied(mut waiting) = self.waiting.entry(number) else { continue };
            waiting.get_mut().awaits_turn = false;
            if waiting.get().awaited_keys == 0 {
                self.ready.push_back(waiting.remove().command);
            }
        }
    }

    /// Extends a batch of one command with the next commands in its key's queue. A command joins the batch only if
    /// it waits for nothing but this key, and has the same scope (connection settings, such as the database).
    fn extend_batch(&mut self, commands: &mut Vec<Command>) {
        let Command { spec, scope, footprint: KeyFootprint::One(key), .. } = commands[0] else { return };
        if !spec.is_batchable() || scope.consistency != Consistency::default() {
            return;
        }
        let mut bytes = 0;
        for &(number, _) in
            self.keys.get(&key).into_iter().flat_map(|lock| &lock.queue).take(MERGED_COMMANDS_MAX - 1)
        {
            let Entry::Occupied(waiting) = self.waiting.entry(number) else { return };
            let Waiting { command: next, awaits_turn, .. } = waiting.get();
            bytes += next.bytes;
            let is_similar =
                next.spec.is_batchable() && (next.scope, &next.footprint) == (scope, &KeyFootprint::One(key));
            if *awaits_turn || !is_similar || bytes > MERGED_BYTES_MAX {
                return;
            }
            commands.push(waiting.remove().command);
        }
    }
}

fn writes_keys(command: &Command) -> bool {
    command.access() == Access::Write && !matches!(command.footprint, KeyFootprint::Channel(_))
}

fn deduplicated(mut hashes: Vec<u64>) -> Vec<u64> {
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PipelineOrder;
    use crate::connection::sequence::{is_ordered, next_step};
    use Start::{Later, Now};
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Eq)]
    enum Start {
        Now,
        Later,
    }

    #[derive(Default)]
    struct Connection {
        scheduler: KeyScheduler,
        /// Whether writes are ordered across keys.
        is_ordered: bool,
        next_number: u64,
        running: BTreeMap<u64, Command>,
    }

    impl Connection {
        /// Returns `None` if the command is not admitted. Admitted commands are numbered from 0.
        fn submit(&mut self, line: &str) -> Option<Start> {
            let mut command = Command { number: self.next_number, ..Command::parse(line) };
            command.footprint = self.scheduler.footprint(command.spec, &command.arguments);
            if !self.scheduler.can_admit(&command) {
                return None;
            }
            self.next_number += 1;
            let is_ordered = self.is_ordered && is_ordered(&command, PipelineOrder::Connection);
            self.scheduler.admit(command, is_ordered);
            Some(if self.start().is_empty() { Later } else { Now })
        }

        /// Starts all commands that can start, and returns their numbers.
        fn start(&mut self) -> Vec<u64> {
            let step = |waiting: &[&Command]| next_step(waiting, PipelineOrder::Connection, true);
            let started: Vec<Command> = std::iter::from_fn(|| self.scheduler.next_batch(step)).flatten().collect();
            let numbers = started.iter().map(|command| command.number).collect();
            self.running.extend(started.into_iter().map(|command| (command.number, command)));
            numbers
        }

        /// Finishes a command, and returns the numbers of the commands that start as a result.
        fn finish(&mut self, number: u64) -> Vec<u64> {
            self.scheduler.release(&self.running.remove(&number).unwrap());
            self.start()
        }
    }

    #[test]
    fn command_waits_only_for_earlier_commands_on_its_keys() {
        let mut connection = Connection::default();
        assert_eq!(connection.submit("get a"), Some(Now));
        assert_eq!(connection.submit("mget a b a"), Some(Now), "reads do not wait for reads");
        assert_eq!(connection.submit("set a 1"), Some(Later), "a write waits for reads before it");
        assert_eq!(connection.submit("set c 1"), Some(Now), "other keys do not wait");
        assert_eq!(connection.submit("get a"), Some(Later), "a waiting command is not overtaken");
        assert_eq!(connection.submit("mget a c"), Some(Later));
        assert_eq!(connection.submit("mset a 1 b 2 c 3"), Some(Later));
        assert_eq!(connection.submit("dbsize"), None, "a command on all keys waits for all others");
        assert!(connection.finish(0).is_empty());
        assert_eq!(connection.finish(1), [2], "the last of the reads has ended");
        assert_eq!(connection.finish(2), [4], "MGET still waits for the write to c");
        assert_eq!(connection.finish(3), [5]);
        assert!(connection.finish(4).is_empty());
        assert_eq!(connection.finish(5), [6]);
        assert!(connection.finish(6).is_empty());
        assert!(
            connection.scheduler.keys.is_empty() && connection.scheduler.waiting.is_empty(),
            "nothing is left behind"
        );
        assert_eq!(connection.submit("scan 0"), Some(Now));
        assert_eq!(connection.submit("get a"), None);
        assert!(connection.finish(7).is_empty());
        assert_eq!(connection.submit("get a"), Some(Now));
    }

    #[test]
    fn commands_that_may_touch_undeclared_keys_are_not_reordered() {
        let scripts = ["eval x 1 a", "evalsha_ro x 1 a", "fcall f 1 a"];
        let on_all_keys = ["eval x 0", "script load x", "function load x", "sort a by w_*", "sort_ro a get w_*"];
        for line in scripts.into_iter().chain(on_all_keys) {
            let mut connection = Connection::default();
            assert_eq!(connection.submit("get b"), Some(Now));
            assert_eq!(connection.submit(line), None, "{line}");
            assert!(connection.finish(0).is_empty());
            assert_eq!(connection.submit(line), Some(Now), "{line}");
            assert_eq!(connection.submit("get b"), None, "{line}");
            let concurrent = scripts.contains(&line).then_some(Now);
            assert_eq!(connection.submit("eval x 1 c"), concurrent, "{line}");
            assert_eq!(connection.submit("eval x 2 c d"), concurrent.map(|_| Later), "{line}");
        }
        let mut connection = Connection::default();
        assert_eq!(connection.submit("sort a"), Some(Now));
        assert_eq!(connection.submit("set b 1"), Some(Now), "a plain SORT touches no other key");
    }

    #[test]
    fn publish_waits_for_earlier_writes() {
        let mut connection = Connection::default();
        assert_eq!(connection.submit("set a 1"), Some(Now));
        assert_eq!(connection.submit("publish changed a"), None);
        assert!(connection.finish(0).is_empty());
        assert_eq!(connection.submit("publish changed a"), Some(Now));
        assert_eq!(connection.submit("publish other a"), Some(Now), "messages do not wait for each other");
        assert_eq!(connection.submit("publish changed b"), Some(Later), "except on the same channel");
        assert_eq!(connection.submit("set a 2"), Some(Now));
    }

    #[test]
    fn waiting_changes_to_one_key_are_batched() {
        let mut connection = Connection::default();
        assert_eq!(connection.submit("incr a"), Some(Now));
        for line in ["incr a", "incr a", "append a 1", "incr a", "get a", "incr b"] {
            let expected = if line == "incr b" { Now } else { Later };
            assert_eq!(connection.submit(line), Some(expected));
        }
        assert_eq!(connection.finish(0), [1, 2, 3, 4]);
        assert!((1..4).all(|number| connection.finish(number).is_empty()), "the batch holds the key");
        assert_eq!(connection.finish(4), [5]);
    }

    #[test]
    fn ordered_write_waits_for_all_earlier_commands() {
        let mut connection = Connection { is_ordered: true, ..Connection::default() };
        assert_eq!(connection.submit("hset a f 1"), Some(Now));
        assert_eq!(connection.submit("get b"), Some(Now));
        assert_eq!(connection.submit("hdel a f"), Some(Later));
        assert_eq!(connection.submit("set c 1"), Some(Now), "other writes do not wait for ordered ones");
        for line in ["lpush queue 1", "llen queue", "lpush queue 2", "del d", "del d", "del e", "del lock"] {
            assert_eq!(connection.submit(line), Some(Later), "{line}");
        }
        assert!(connection.finish(0).is_empty(), "the read is still running");
        assert_eq!(connection.finish(1), [2]);
        assert!(connection.finish(2).is_empty(), "the SET is still running");
        assert_eq!(connection.finish(3), [4, 5, 6]);
        assert!(connection.finish(4).is_empty() && connection.finish(5).is_empty());
        assert_eq!(connection.finish(6), [7, 9]);
        assert_eq!(connection.finish(7), [8]);
        assert!(connection.finish(8).is_empty());
        assert_eq!(connection.finish(9), [10]);
        assert!(connection.finish(10).is_empty());
        assert!(connection.scheduler.keys.is_empty() && connection.scheduler.in_flight.is_empty());
    }
}
