//! Orders the commands that one connection has in flight.
//!
//! The commands execute concurrently, but must take effect as if they ran sequentially. So a read waits for earlier writes to its
//! keys, and a write waits for earlier reads and writes. Each key has a first-in, first-out read-write lock, and a command starts
//! once it holds the locks of all its keys. Commands on other keys proceed meanwhile.
//!
//! A command's *footprint* is the set of keys that it touches, as hashes. A script has the footprint `Declared`: the keys that it
//! names, although it may touch others. A command is *in flight* from `admit` until `release`.

use crate::catalogue::sort_options::reads_other_keys;
use crate::catalogue::table::{Access, Id, Spec};
use crate::state::command::{Command, KeyFootprint};
use crate::store::Consistency;
use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;

/// Maximum number of commands in a *batch*: consecutive commands with the same name and key, which run as one transaction.
const BATCH_COMMANDS_MAX: usize = 256;
/// Maximum total size of the requests in a batch, not counting the first request.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The commands in flight on a connection, both running and waiting for keys.
#[derive(Debug, Default)]
pub(super) struct KeyScheduler {
    hasher: RandomState,
    /// The lock of each key that is in use, by the key's hash.
    keys: HashMap<u64, KeyLock, FxBuildHasher>,
    /// Commands that wait for keys, by sequence number, each with the count of keys that it still waits for.
    waiting: HashMap<u64, (usize, Command), FxBuildHasher>,
    /// Number of commands in flight, running or waiting.
    pub(super) commands: usize,
    /// Number of commands in flight that [return data](Command::returns_data).
    pub(super) data_commands: usize,
    /// Number of commands in flight that write keys.
    writes: usize,
    /// Number of commands in flight that run scripts, and so may touch keys that they do not name.
    scripts: usize,
    /// Whether a command that touches all keys is in flight. No other command is then in flight.
    pub(super) is_exclusive: bool,
    /// Whether a command that [changes the session](Command::changes_session) is in flight. Later requests are not parsed until
    /// it finishes.
    pub(super) changes_session: bool,
    /// Total size of the requests in flight, in bytes.
    pub(super) request_bytes: usize,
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
    /// * `PUBLISH` waits for all earlier writes, so that a subscriber that receives the message can read what was written.
    /// * Scripts run concurrently with other scripts, but not with other commands on keys, because a script may touch undeclared
    ///   keys. Among scripts, the declared keys are trusted: job queue workers pipeline many scripts on one connection, and those
    ///   scripts declare the keys that they depend on.
    pub(super) fn can_admit(&self, command: &Command) -> bool {
        match command.footprint {
            KeyFootprint::All => self.commands == 0,
            KeyFootprint::Channel(_) => self.writes == 0 && !self.is_exclusive,
            KeyFootprint::Declared(_) => self.commands == self.scripts && !self.is_exclusive,
            _ => self.scripts == 0 && !self.is_exclusive,
        }
    }

    /// Whether no command in flight touches the keys that this command names.
    pub(super) fn has_no_conflict(&self, command: &Command) -> bool {
        command.footprint.hashes().iter().all(|hash| !self.keys.contains_key(hash))
    }

    /// Queues an [admissible](Self::can_admit) command behind the commands that it conflicts with. If there are none, returns the
    /// command so that it can start.
    pub(super) fn admit(&mut self, command: Command) -> Option<Command> {
        let access = command.access();
        self.commands += 1;
        self.data_commands += usize::from(command.returns_data());
        self.request_bytes += command.bytes;
        self.writes += usize::from(writes_keys(&command));
        self.scripts += usize::from(matches!(command.footprint, KeyFootprint::Declared(_)));
        self.is_exclusive |= command.footprint == KeyFootprint::All;
        self.changes_session |= command.changes_session();
        let mut awaited_keys = 0;
        for hash in command.footprint.hashes() {
            let lock = self.keys.entry(*hash).or_default();
            if !lock.queue.is_empty() || !lock.try_lock(access) {
                lock.queue.push_back((command.number, access));
                awaited_keys += 1;
            }
        }
        if awaited_keys == 0 {
            return Some(command);
        }
        self.waiting.insert(command.number, (awaited_keys, command));
        None
    }

    /// Releases the keys of a finished command. Returns the [batches](Self::extend_batch) that can now start. A command that
    /// is not batched with others is a batch of one.
    pub(super) fn release(&mut self, command: &Command) -> Vec<Vec<Command>> {
        let access = command.access();
        self.commands -= 1;
        self.data_commands -= usize::from(command.returns_data());
        self.request_bytes -= command.bytes;
        self.writes -= usize::from(writes_keys(command));
        self.scripts -= usize::from(matches!(command.footprint, KeyFootprint::Declared(_)));
        self.is_exclusive = false;
        self.changes_session &= !command.changes_session();
        let mut runnable = Vec::new();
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
                waiting.get_mut().0 -= 1;
                if waiting.get().0 == 0 {
                    runnable.push(vec![waiting.remove().1]);
                }
            }
            if lock.readers == 0 && !lock.writer {
                self.keys.remove(hash);
            }
        }
        runnable.iter_mut().for_each(|commands| self.extend_batch(commands));
        runnable
    }

    /// Extends a batch of one command with the commands that wait next for the same key. They must have the same name and the same
    /// scope (connection settings, such as the database). The batch runs as one transaction, which takes about as long as one command.
    fn extend_batch(&mut self, commands: &mut Vec<Command>) {
        let Command { spec, scope, footprint: KeyFootprint::One(key), .. } = commands[0] else { return };
        if !spec.is_batchable() || scope.consistency != Consistency::default() {
            return;
        }
        let mut bytes = 0;
        while commands.len() < BATCH_COMMANDS_MAX
            && let Some(lock) = self.keys.get_mut(&key)
            && let Some(&(number, _)) = lock.queue.front()
            && let Entry::Occupied(waiting) = self.waiting.entry(number)
        {
            let next = &waiting.get().1;
            bytes += next.bytes;
            if (next.spec.id, next.scope, &next.footprint) != (spec.id, scope, &KeyFootprint::One(key))
                || bytes > BATCH_BYTES_MAX
            {
                return;
            }
            lock.queue.pop_front();
            // The first command holds the key for the whole batch.
            commands.push(Command { footprint: KeyFootprint::Empty, ..waiting.remove().1 });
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
    use crate::keyspace::Scope;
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
        next_number: u64,
        running: BTreeMap<u64, Command>,
    }

    impl Connection {
        /// Returns `None` if the command is not admitted. Admitted commands are numbered from 0.
        fn submit(&mut self, line: &str) -> Option<Start> {
            let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            let spec = Spec::find(&arguments[0]).unwrap();
            let footprint = self.scheduler.footprint(spec, &arguments);
            let command = Command {
                number: self.next_number,
                spec,
                arguments,
                bytes: 10,
                plan: spec.plan,
                scope: Scope::default(),
                user: None,
                transaction: None,
                footprint,
                outcome: None,
            };
            if !self.scheduler.can_admit(&command) {
                return None;
            }
            self.next_number += 1;
            let started = self.scheduler.admit(command);
            Some(started.map_or(Later, |command| self.run(command)))
        }

        fn run(&mut self, command: Command) -> Start {
            self.running.insert(command.number, command);
            Now
        }

        /// Finishes a command, and returns the numbers of the commands that start as a result.
        fn finish(&mut self, number: u64) -> Vec<u64> {
            let started = self.scheduler.release(&self.running.remove(&number).unwrap());
            let started: Vec<Command> = started.into_iter().flatten().collect();
            let numbers = started.iter().map(|command| command.number).collect();
            for command in started {
                self.run(command);
            }
            numbers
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
        assert_eq!(connection.finish(0), [1, 2], "APPEND is not batched with INCR");
        assert!(connection.finish(2).is_empty(), "the first command holds the key for the batch");
        assert_eq!(connection.finish(1), [3]);
        assert_eq!(connection.finish(3), [4]);
        assert_eq!(connection.finish(4), [5]);
    }
}
