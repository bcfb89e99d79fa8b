//! Checks the table of errors in `docs/redis.md`: after an error that promises that nothing was written, no disk ever has the write.
//!
//! The client of this module sends commands with several keys, which can fail for only some of them. Each command has new keys, so
//! every value or tombstone of those keys on any disk comes from that command.

use crate::check::describe;
use crate::history::Outcome;
use crate::host::KEY_BYTES_MAX;
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::scripted::{Harness, SETTLE_TIME};
use crate::shared::{Phase, Shared};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::sync::Arc;
use tokio::time::sleep;

const CHECKER: &str = "refused-writes-absent";
const RNG_STREAM: u64 = 6000;
const KEY_PREFIX: &str = "refusable:";
const KEYS_PER_COMMAND: usize = 3;
/// The client waits this many times as long as the others, because each of its commands adds keys that all later checks visit.
const THINK_TIME_FACTOR: u32 = 4;
/// The prefixes of the errors that promise that nothing was written, unless their message ends with [`TOOK_EFFECT`].
const PREFIXES: [&str; 9] =
    ["LOADING", "OVERLOADED", "TRYAGAIN", "DISKFULL", "READONLY", "CROSSSLOT", "WRONGTYPE", "EXECABORT", "ERR"];
const TOOK_EFFECT: &str = "took effect";
/// A script that sets its keys. With an argument N, it fails after it has set N keys.
const SCRIPT: &str = "for index, key in ipairs(KEYS) do \
                        if index - 1 == tonumber(ARGV[1]) then error('deliberately') end \
                        redis.call('SET', key, 1) \
                      end";

/// A key that a refused command would have written, and a description of the command and its error.
pub type Refusal = (Bytes, String);

/// Whether an error reply promises that its command has written nothing.
#[must_use]
pub fn promises_nothing_written(error: &str) -> bool {
    error.split(' ').next().is_some_and(|prefix| PREFIXES.contains(&prefix)) && !error.ends_with(TOOK_EFFECT)
}

/// A client that sends commands with several keys.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
    sent_commands: u64,
}

impl Client {
    /// Creates the client.
    #[must_use]
    pub fn new(shared: &Arc<Shared>) -> Self {
        let rng = rng_stream(shared.scenario.seed, RNG_STREAM);
        Self { shared: shared.clone(), rng, connections: Connections::new(shared), sent_commands: 0 }
    }

    /// Sends commands until the chaos phase ends.
    pub async fn run(mut self) {
        while self.shared.phase() == Phase::Chaos {
            self.send_command().await;
            sleep(self.shared.scenario.think_time_max * THINK_TIME_FACTOR).await;
        }
    }

    async fn send_command(&mut self) {
        let keys = self.new_keys();
        let (names, pairs) = (keys.join(" "), keys.join(" 1 ") + " 1");
        let words = |line: String| Vec::from_iter(line.split(' ').map(str::to_owned));
        let commands = match self.rng.random_range(0..6) {
            0 => vec![words(format!("MSET {pairs}"))],
            1 => vec![words(format!("MSETEX {KEYS_PER_COMMAND} {pairs} KEEPTTL"))],
            2 => vec![words(format!("MSETNX {pairs}"))],
            // A deletion stores a tombstone even if it finds no key.
            3 => vec![words(format!("DEL {names}"))],
            4 => {
                let failing_index = self.rng.random_range(0..2 * KEYS_PER_COMMAND);
                let arguments = words(format!("{KEYS_PER_COMMAND} {names} {failing_index}"));
                vec![[vec![String::from("EVAL"), SCRIPT.to_owned()], arguments].concat()]
            }
            _ => {
                let sets = keys.iter().map(|key| format!("SET {key} 1"));
                [String::from("MULTI")].into_iter().chain(sets).chain([String::from("EXEC")]).map(words).collect()
            }
        };
        let node = *pick(&mut self.rng, &self.shared.desired_nodes());
        let reply = self.connections.pipeline(node, &commands).await.and_then(|mut replies| replies.pop());
        // The reply of an `EXEC` has an element for each key.
        let replies = match reply {
            Some(error @ Reply::Error(_)) => vec![error; keys.len()],
            reply => reply.map(Reply::into_elements).unwrap_or_default(),
        };
        for (key, reply) in keys.into_iter().zip(replies) {
            if let Reply::Error(error) = reply
                && promises_nothing_written(&error)
            {
                let description = format!("{} failed with {error:?}", commands[0][0]);
                self.shared.trace.log(|| format!("{key:.20}: {description}"));
                self.shared.refusals.lock().push((key.into(), description));
            }
        }
    }

    /// Returns keys that have not been used. Sometimes the last is too long.
    fn new_keys(&mut self) -> Vec<String> {
        self.sent_commands += 1;
        let key = |index| format!("{KEY_PREFIX}{}:{index}", self.sent_commands);
        let mut keys = Vec::from_iter((0..KEYS_PER_COMMAND).map(key));
        if self.rng.random_ratio(1, 8) {
            keys[KEYS_PER_COMMAND - 1] += &"_".repeat(KEY_BYTES_MAX);
        }
        keys
    }
}

impl Harness {
    /// The scripted scenario `partial-writes`.
    pub(crate) async fn partial_writes(&self) -> anyhow::Result<()> {
        const COMMANDS: usize = 100;
        let set_free_bytes = |bytes| (0..3).for_each(|node| self.shared.volume(node).disk.set_free_bytes(bytes));
        set_free_bytes(0);
        sleep(SETTLE_TIME).await;
        let mut client = Client::new(&self.shared);
        for _ in 0..COMMANDS {
            client.send_command().await;
        }
        set_free_bytes(1 << 40);
        let is_disk_full = |(_, description): &Refusal| description.contains("DISKFULL");
        anyhow::ensure!(self.shared.refusals.lock().iter().any(is_disk_full), "no command found a full disk");
        Ok(())
    }
}

/// Checks that no disk has stored a refused write, as an object or as a hint, at any time during the run.
pub fn check_final_state(shared: &Shared) {
    let (history, oracle) = (shared.history.lock(), shared.oracle.lock());
    for (key, description) in shared.refusals.lock().iter() {
        if oracle.events_of(key).next().is_some() {
            shared.report_violation(CHECKER, format!("{description}, but has written {key:?}"));
        }
    }
    for op in history.iter().filter(|op| matches!(op.outcome, Outcome::Refused(_))) {
        if !oracle.dots_of(op.id).is_empty() {
            shared.report_violation(CHECKER, format!("{} was refused, but is stored", describe(op)));
        }
    }
}
