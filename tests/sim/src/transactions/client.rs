//! Clients that execute transactions over several hash slots, in each way that Redis offers.
//!
//! A transaction is a list of `Step`s, and its `Form` says how it is sent. It appends its ID to lists, or moves an amount between
//! *accounts* (integer keys). All its keys belong to one *group* of `LISTS` lists and `ACCOUNTS` accounts.

use super::{ACCOUNTS, Form, Id, LISTS, Outcome, Step, Transaction, check_all};
use crate::host;
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use crate::updates::Outcome as UpdateOutcome;
use bytes::Bytes;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long clients use the same group of keys. They change groups so that they keep reaching hash slots in which Paxos has not run.
const GROUP_TIME: Duration = Duration::from_secs(4);
/// Maximum number of attempts for a transaction after the faults have ended.
const ATTEMPTS_MAX: usize = 10;
/// Delay between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Size of the elements of a group's last list. They are large, so that the list is split over several internal keys.
const LARGE_ELEMENT_BYTES: usize = 700;
/// A client's number is added to this to select its random number stream.
const RNG_STREAM_BASE: u64 = 3000;
/// The letter that identifies a committed transaction in the simulation's trace.
const COMMIT_EVENT: u8 = b'x';
/// Executes the commands in its arguments, each preceded by its number of words, and returns their replies.
const SCRIPT: &str = "
    local replies, at = {}, 1
    while at <= #ARGV do
        local last = at + tonumber(ARGV[at])
        replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, last))
        at = last + 1
    end
    return replies";

/// The name of a command and its arguments.
type Command = Vec<String>;

/// One client, with its connections.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        let rng = rng_stream(shared.scenario.seed, RNG_STREAM_BASE + number);
        Self { rng, connections: Connections::new(shared), shared: shared.clone() }
    }

    /// Sends transactions until the simulation stops injecting faults.
    pub async fn run(mut self) {
        while self.shared.phase() == Phase::Chaos {
            let node = *pick(&mut self.rng, &self.shared.desired_nodes());
            let (form, steps) = self.choose_transaction();
            let group = trace::now().as_secs() / GROUP_TIME.as_secs();
            self.execute(node, group, form, steps).await;
            let think_time = self.shared.scenario.think_time_max.mul_f64(2.0 * self.rng.random::<f64>());
            tokio::time::sleep(think_time).await;
        }
    }

    fn choose_transaction(&mut self) -> (Form, Vec<Step>) {
        // Scripts that declare the keys of their first command, of their first two, or of all.
        let [one, two, all] = [1, 2, usize::MAX].map(|declared| Form::Script { declared });
        let form = *pick(&mut self.rng, &[Form::Exec, Form::Watch, one, two, all]);
        let (lists, accounts) = (self.shuffled_keys(LISTS), self.shuffled_keys(ACCOUNTS));
        let chosen_lists = &lists[..self.rng.random_range(2..=4)];
        match self.rng.random_range(0..100) {
            0..35 => {
                let accesses = |&list: &usize| match self.rng.random_range(0..8) {
                    0..3 => vec![read(list)],
                    3..6 => vec![append(list)],
                    6 => vec![read(list), append(list)],
                    _ => vec![append(list), read(list)],
                };
                (form, chosen_lists.iter().flat_map(accesses).collect())
            }
            35..55 => {
                let amount = self.rng.random_range(1..1 << 30);
                let add = |account, amount| Step::Add { account, amount };
                (form, vec![add(accounts[0], -amount), add(accounts[1], amount), append(lists[0])])
            }
            55..70 => (form, chosen_lists.iter().copied().map(read).collect()),
            70..77 => (form, accounts.into_iter().map(balance).collect()),
            77..80 => (form, read_all_keys()),
            80..92 if self.shared.scenario.reads_are_fresh() => (Form::Command, vec![read(lists[0])]),
            _ => (Form::Command, vec![append(lists[0])]),
        }
    }

    /// Returns the key indexes `0..count` in random order. Transactions use the first few, so index 0 is often moved to the first or
    /// second position to make it a *hot* key.
    fn shuffled_keys(&mut self, count: usize) -> Vec<usize> {
        let mut keys: Vec<usize> = (0..count).collect();
        keys.shuffle(&mut self.rng);
        if self.rng.random_bool(0.4) {
            keys.retain(|key| *key != 0);
            keys.insert(self.rng.random_range(0..2), 0);
        }
        keys
    }

    /// Sends a transaction to a node, and adds it to the history.
    pub(super) async fn execute(&mut self, node: usize, group: u64, form: Form, steps: Vec<Step>) -> Outcome {
        let (start, outcome) = (trace::now(), Outcome::Uncertain);
        let mut transaction = {
            let mut history = self.shared.transactions.lock();
            let transaction = Transaction { id: history.len(), group, form, steps, start, end: start, outcome };
            history.push(transaction.clone());
            transaction
        };
        let reply = match form {
            Form::Exec => self.exec(node, self.commands(&transaction)).await,
            Form::Watch => self.watch_and_exec(node, &mut transaction).await,
            Form::Script { declared } => {
                self.call(node, eval_command(self.commands(&transaction), declared)).await
            }
            Form::Command => {
                self.call(node, self.commands(&transaction).concat()).await.map(|reply| match reply {
                    Reply::Error(_) => reply,
                    _ => Reply::Mixed(vec![reply]),
                })
            }
        };
        transaction.end = trace::now();
        transaction.outcome = self.record_results(&mut transaction, reply.clone());
        let (id, outcome) = (transaction.id, transaction.outcome);
        if outcome == Outcome::Committed {
            self.shared.trace.record_event(COMMIT_EVENT, id as u64, format!("{transaction:?}").as_bytes());
        } else {
            self.shared.trace.log(|| format!("transaction {id} ({form:?}) at {}: {reply:?}", host::name(node)));
        }
        self.shared.transactions.lock()[id] = transaction;
        outcome
    }

    /// Records the results of the steps, and returns the outcome. Errors are classified as in `docs/redis.md`.
    fn record_results(&self, transaction: &mut Transaction, reply: Option<Reply>) -> Outcome {
        let replies = match reply {
            Some(Reply::Bulk(None)) if transaction.form == Form::Watch => return Outcome::Aborted,
            Some(Reply::Error(error)) if error.starts_with("ERR ") || error.starts_with("EXECABORT") => {
                return Outcome::Aborted;
            }
            // Other errors that guarantee that nothing was written.
            None | Some(Reply::Error(_))
                if UpdateOutcome::from_reply(reply.clone()) == UpdateOutcome::NotExecuted =>
            {
                return Outcome::Aborted;
            }
            None | Some(Reply::Error(_)) => return Outcome::Uncertain,
            Some(reply) => reply.into_elements(),
        };
        let steps = transaction.steps.iter().zip(&replies).map(|(step, reply)| with_result(step, reply));
        match steps.collect::<Option<Vec<Step>>>() {
            Some(steps) if replies.len() == transaction.steps.len() => transaction.steps = steps,
            _ => self
                .shared
                .report_violation("replies-match-lists", format!("{transaction:?} was answered {replies:?}")),
        }
        Outcome::Committed
    }

    async fn call(&mut self, node: usize, command: Command) -> Option<Reply> {
        self.connections.pipeline(node, &[command]).await?.pop()
    }

    async fn exec(&mut self, node: usize, commands: Vec<Command>) -> Option<Reply> {
        let commands = [vec![to_command(["MULTI"])], commands, vec![to_command(["EXEC"])]].concat();
        self.connections.pipeline(node, &commands).await?.pop()
    }

    /// Watches and reads keys, and then executes the writes between `MULTI` and `EXEC`. Each `INCRBY` becomes a watched `GET` and a
    /// `SET` of the new balance. Returns the reply that an `EXEC` of all steps would have.
    async fn watch_and_exec(&mut self, node: usize, transaction: &mut Transaction) -> Option<Reply> {
        let is_read = |step: &Step| matches!(step, Step::Read { .. } | Step::Balance { .. });
        transaction.steps.sort_by_key(|step| !is_read(step));
        let read_count = transaction.steps.iter().filter(|step| is_read(step)).count();
        let mut commands = self.commands(transaction);
        let mut writes = commands.split_off(read_count);
        let increments = writes.iter().filter(|write| write[0] == "INCRBY");
        commands.extend(increments.map(|write| to_command(["GET", &write[1]])));
        let Some(mut replies) = self.watch_and_read(node, commands).await else {
            self.connections.close(node);
            // Nothing was written, so return the reply of an aborted `EXEC`.
            return Some(Reply::Bulk(None));
        };
        let balances = replies.split_off(read_count);
        for (write, balance) in writes.iter_mut().filter(|write| write[0] == "INCRBY").zip(&balances) {
            let balance = parse_balance(balance)? + write[2].parse::<i64>().ok()?;
            *write = to_command(["SET", &write[1], &balance.to_string()]);
        }
        // Record the transaction as starting after its reads. `WATCH` guarantees that the values read are still current at the commit.
        transaction.start = trace::now();
        Some(match self.exec(node, writes).await? {
            reply @ (Reply::Array(_) | Reply::Mixed(_)) => Reply::Mixed([replies, reply.into_elements()].concat()),
            reply => reply,
        })
    }

    /// Watches the keys of `reads`, and executes the reads one by one. Returns `None` if a command fails.
    async fn watch_and_read(&mut self, node: usize, reads: Vec<Command>) -> Option<Vec<Reply>> {
        if reads.is_empty() {
            return Some(Vec::new());
        }
        let keys = reads.iter().map(|read| read[1].clone());
        let mut commands = vec![to_command(["WATCH"]).into_iter().chain(keys).collect()];
        // If plain reads may be stale in this scenario, wrap each read in a script, which runs as a transaction.
        let is_fresh = self.shared.scenario.reads_are_fresh();
        let declared = 1;
        commands.extend(
            reads.into_iter().map(|read| if is_fresh { read } else { eval_command(vec![read], declared) }),
        );
        let replies = self.connections.pipeline(node, &commands).await?;
        if replies.iter().any(|reply| matches!(reply, Reply::Error(_))) {
            return None;
        }
        replies
            .into_iter()
            .skip(1)
            .map(|reply| if is_fresh { Some(reply) } else { reply.into_elements().pop() })
            .collect()
    }

    fn commands(&self, transaction: &Transaction) -> Vec<Command> {
        let key = |kind, index| key(self.shared.scenario.seed, transaction.group, kind, index);
        let command = |step: &Step| match step {
            Step::Append { list, .. } => {
                let width = if *list == LISTS - 1 { LARGE_ELEMENT_BYTES } else { 0 };
                to_command(["RPUSH", &key("list", *list), &format!("{:<width$}", transaction.id)])
            }
            Step::Read { list, .. } => to_command(["LRANGE", &key("list", *list), "0", "-1"]),
            Step::Add { account, amount } => {
                to_command(["INCRBY", &key("account", *account), &amount.to_string()])
            }
            Step::Balance { account, .. } => to_command(["GET", &key("account", *account)]),
        };
        transaction.steps.iter().map(command).collect()
    }

    /// Sends a transaction until it commits.
    async fn commit(&mut self, node: usize, group: u64, steps: Vec<Step>) {
        for _ in 0..ATTEMPTS_MAX {
            if self.execute(node, group, Form::Exec, steps.clone()).await == Outcome::Committed {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let message = format!("{} does not commit {steps:?} in group {group}", host::name(node));
        self.shared.report_violation("transactions-make-progress", message);
    }
}

/// Runs the final checks, after the ring has settled. For each group, two clients write all keys concurrently, in opposite orders,
/// and then one client reads all keys. Finally, the history is checked.
pub async fn finish(shared: &Arc<Shared>) {
    let groups: BTreeSet<u64> = shared.transactions.lock().iter().map(|txn| txn.group).collect();
    let nodes = shared.desired_nodes();
    let client_numbers = [100, 101];
    let mut clients = client_numbers.map(|number| Client::new(shared, number));
    let mut steps: Vec<Step> = (0..ACCOUNTS).map(|account| Step::Add { account, amount: 0 }).collect();
    steps.extend((0..LISTS).map(append));
    for group in groups {
        let writes = clients.iter_mut().map(|client| {
            steps.reverse();
            let node = *pick(&mut client.rng, &nodes);
            client.commit(node, group, steps.clone())
        });
        join_all(writes).await;
        clients[0].commit(nodes[0], group, read_all_keys()).await;
    }
    check_all(shared);
}

/// The name of a `list` or an `account` of a group.
pub(super) fn key(seed: u64, group: u64, kind: &str, index: usize) -> String {
    match index {
        // List 0, the hot list, is in the same slot in all groups.
        0 if kind == "list" => format!("{{hot.{seed}}}{seed}.{group}"),
        // List 1 and account 1 of a group share a slot.
        1 => format!("{{{seed}.{group}}}{kind}"),
        // The pseudo-random suffix scatters the keys over the slots. The slot hash is a CRC, which is linear, so without the suffix
        // the slots of all groups would follow the same pattern.
        _ => format!("{kind}.{seed}.{group}.{index}.{}", (seed + group) * 7919 * index as u64 % 10_007),
    }
}

pub(super) fn append(list: usize) -> Step {
    Step::Append { list, length: None }
}

pub(super) fn read(list: usize) -> Step {
    Step::Read { list, elements: None }
}

fn balance(account: usize) -> Step {
    Step::Balance { account, balance: None }
}

/// Returns the steps that read all keys of a group.
fn read_all_keys() -> Vec<Step> {
    (0..ACCOUNTS).map(balance).chain((0..LISTS).map(read)).collect()
}

fn to_command<const N: usize>(words: [&str; N]) -> Command {
    words.map(String::from).into()
}

/// Returns an `EVAL` that executes `commands`. It declares only the keys of the first `declared` commands.
fn eval_command(commands: Vec<Command>, declared: usize) -> Command {
    let keys: BTreeSet<String> = commands.iter().take(declared).map(|command| command[1].clone()).collect();
    let mut eval = to_command(["EVAL", SCRIPT, &keys.len().to_string()]);
    eval.extend(keys);
    for command in commands {
        eval.push(command.len().to_string());
        eval.extend(command);
    }
    eval
}

/// Returns the step with its result, or `None` if the reply is invalid for its command.
fn with_result(step: &Step, reply: &Reply) -> Option<Step> {
    let id = |element: &Bytes| std::str::from_utf8(element).ok()?.trim_end().parse::<Id>().ok();
    Some(match (step, reply) {
        (&Step::Append { list, .. }, Reply::Simple(length)) => {
            Step::Append { list, length: Some(length.parse().ok()?) }
        }
        (&Step::Read { list, .. }, Reply::Array(elements)) => {
            Step::Read { list, elements: Some(elements.iter().map(id).collect::<Option<_>>()?) }
        }
        (Step::Add { .. }, Reply::Simple(_)) => step.clone(),
        (&Step::Balance { account, .. }, _) => Step::Balance { account, balance: Some(parse_balance(reply)?) },
        _ => return None,
    })
}

/// The balance in a reply to `GET`.
fn parse_balance(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Bulk(None) => Some(0),
        Reply::Bulk(Some(text)) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}
