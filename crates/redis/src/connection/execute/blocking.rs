//! Blocking commands: BLPOP, BRPOP, BLMOVE, BZPOPMIN and the like.
//!
//! Each key has a wait queue, which the clients of all nodes share. A blocked client joins the queues of all its keys. When data
//! arrives, clients are woken in queue order. A client also polls occasionally, because a wakeup can be lost. Nodes of earlier
//! releases have no wait queues; while the cluster has such nodes, the client only polls, with backoff.
//!
//! An element that is popped for a disconnected client is lost, so the connection is checked right before each pop. While a
//! command blocks, no other command of its connection is in flight. Commands that are pipelined behind it start when it finishes.
//! They never start if the client disconnects.

use super::run_without_blocking;
use crate::catalogue::table::{Id, Spec};
use crate::clients::memory::{MemoryReservation, REPLY_COPIES};
use crate::commands::arguments::parse_pop_timeout;
use crate::commands::lists::MultiPop;
use crate::commands::{sorted_sets, stream_groups, streams, wait_condition};
use crate::keyspace::{Scope, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::clients::{Client, Unblock};
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{AwaitedKey, Consistency, KeyValue, WaitPosition};
use crate::types::entry_id::EntryId;
use crate::types::list::End;
use bytes::Bytes;
use dynamo::object::Kind;
use dynamo::token::slot;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Initial interval between polls without a wait queue.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// The interval between polls without a wait queue grows up to this limit.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Interval between polls while in a wait queue. Each poll renews the client's queue entry before the entry expires.
const QUEUED_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Once its backoff has reached [`POLL_INTERVAL_MAX`], a client polls only the nearest replica. That replica may have missed a
/// write, so after this many polls the client does one quorum read.
const SINGLE_REPLICA_POLLS: u32 = 9;
/// Makes [`first_existing_key`] accept a value of any data type.
const ANY_KIND: Option<Kind> = None;

/// Executes a blocking command as soon as data is available, or returns a null reply when it times out.
pub(super) async fn wait(server: &Server, client: &Client, command: &mut Command) -> Result<Reply, CommandError> {
    let Command { spec, arguments, scope, .. } = &*command;
    let spec = *spec;
    let scope = *scope;
    if matches!(spec.id, Id::Xread | Id::Xreadgroup) {
        return wait_for_entries(server, client, command).await;
    }
    let timeout = parse_pop_timeout(spec.id, arguments)?;
    check_options(spec, arguments)?;
    // `BLMOVE` and `BRPOPLPUSH` wait only for their first key, the source. Data in the destination must not trigger a pop.
    let keys_max = if matches!(spec.id, Id::Blmove | Id::Brpoplpush) { 1 } else { usize::MAX };
    let keys: Vec<Bytes> = spec.keys_of(arguments).take(keys_max).cloned().collect();
    // `stored_key` combines a key with its database number. The empty `condition` means that any element will do.
    let awaited =
        keys.iter().map(|key| AwaitedKey { key: scope.database.stored_key(key), condition: Bytes::new() });
    let awaited: Vec<AwaitedKey> = awaited.collect();
    // If the keys span several hash slots, narrow the command to the first key that has data. The pop is then a transaction on
    // that key's slot only, and does not lock the slots of the empty keys.
    let narrows_to_one_key =
        awaited.iter().any(|other| slot(&other.key) != slot(&awaited[0].key)) && !server.refuses_cross_slot();
    let mut schedule = PollSchedule::new(timeout, QueueMembership::new(server, client, awaited));
    loop {
        let store = Store::new(&*server.store, schedule.next_poll_scope(scope));
        let key = match schedule.is_woken && !narrows_to_one_key {
            // A wakeup means that there is data, so skip the read.
            true => keys.first(),
            false => first_existing_key(&store, &keys, ANY_KIND).await?,
        };
        if let Some(key) = key {
            if !schedule.may_pop(client) {
                return schedule.result_without_data(client);
            }
            let narrowed = narrows_to_one_key.then(|| with_only_key(spec, &command.arguments, keys.len(), key));
            let original = narrowed.map(|narrowed| std::mem::replace(&mut command.arguments, narrowed));
            let reply = try_execute(server, command, schedule.queue_position()).await;
            if let Some(original) = original {
                command.arguments = original;
            }
            if let Some(reply) = reply_with_data(reply)? {
                // If a key changed to another type while the client was blocked, ignore `WRONGTYPE` and keep waiting. But if a key
                // has the awaited type, the error is about the destination of `BLMOVE` or `BRPOPLPUSH`, so return it.
                let is_wrong_type = matches!(&reply, Reply::Error(text) if text.starts_with("WRONGTYPE"));
                if !(is_wrong_type && schedule.has_waited())
                    || first_existing_key(&store, &keys, Some(awaited_kind(spec))).await?.is_some()
                {
                    return Ok(reply);
                }
            }
        }
        if !schedule.wait_for_next_poll(client).await? {
            return schedule.result_without_data(client);
        }
    }
}

/// Returns the first key that has a value. If `kind` is given, the value must be of that type.
async fn first_existing_key<'k>(
    store: &Store<'_>,
    keys: &'k [Bytes],
    kind: Option<Kind>,
) -> Result<Option<&'k Bytes>, CommandError> {
    for key in keys {
        let found = store.read(key).await?;
        if found.visible().is_some_and(|visible| kind.is_none_or(|kind| visible.kind == kind)) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Returns the arguments of a blocking pop, with its `key_count` keys replaced by the single `key`.
fn with_only_key(spec: &Spec, arguments: &[Bytes], key_count: usize, key: &Bytes) -> Vec<Bytes> {
    match spec.id {
        Id::Blmpop | Id::Bzmpop => {
            [&arguments[..2], &[Bytes::from_static(b"1"), key.clone()], &arguments[3 + key_count..]].concat()
        }
        _ => [&arguments[..1], std::slice::from_ref(key), &arguments[1 + key_count..]].concat(),
    }
}

/// Executes the command once, without blocking. `position` is set for a woken client: woken clients pop in queue order.
async fn try_execute(
    server: &Server,
    command: &mut Command,
    position: Option<WaitPosition>,
) -> Result<Reply, CommandError> {
    command.scope.consistency.wait_position = position;
    run_without_blocking(server, command).await;
    command.outcome.take().unwrap_or(Ok(Reply::Null))
}

fn awaited_kind(spec: &Spec) -> Kind {
    if matches!(spec.id, Id::Bzpopmin | Id::Bzpopmax | Id::Bzmpop) { Kind::SortedSet } else { Kind::List }
}

/// Returns the reply of [`try_execute`], or `None` if the command got no data. Two errors also count as no data: other clients kept
/// writing the key (`Contended`), or a large collection changed while its parts were being read (`MissingPages`).
fn reply_with_data(reply: Result<Reply, CommandError>) -> Result<Option<Reply>, CommandError> {
    match reply {
        Err(CommandError::Contended | CommandError::MissingPages) => Ok(None),
        reply => reply.map(|reply| Some(reply).filter(|reply| !reply.is_null())),
    }
}

/// Validates the options up front, so that an invalid command does not block first and fail afterwards.
fn check_options(spec: &Spec, arguments: &[Bytes]) -> Result<(), CommandError> {
    match spec.id {
        Id::Blmpop => MultiPop::parse(&arguments[2..], End::parse).map(drop),
        Id::Bzmpop => MultiPop::parse(&arguments[2..], sorted_sets::Extreme::parse).map(drop),
        Id::Blmove => End::parse(&arguments[3]).and_then(|_| End::parse(&arguments[4])).map(drop),
        _ => Ok(()),
    }
}

/// Executes `XREAD` and `XREADGROUP`. Without `BLOCK`, the command does not wait.
async fn wait_for_entries(server: &Server, client: &Client, command: &mut Command) -> Result<Reply, CommandError> {
    let in_group = command.spec.id == Id::Xreadgroup;
    let scope = command.scope;
    let timeout = streams::parse_read(&command.arguments, command.spec.id)?.timeout;
    if !in_group {
        let store = Store::new(&*server.store, scope);
        command.arguments = streams::resolve_relative_ids(&store, command.arguments.clone()).await?;
    }
    let wanted = streams::parse_read(&command.arguments, command.spec.id)?;
    let awaited = wanted.streams.iter().zip(wanted.ids).map(|(key, id)| {
        let condition = match in_group {
            true => wanted.group.map_or_else(Bytes::new, |(name, _)| wait_condition::for_group(name)),
            // An ID without a sequence number gets the sequence number 0.
            false => wait_condition::after_id(EntryId::parse(id, 0)?),
        };
        Ok(AwaitedKey { key: scope.database.stored_key(key), condition })
    });
    let membership = QueueMembership::new(server, client, awaited.collect::<Result<_, CommandError>>()?);
    let mut schedule = PollSchedule::new(timeout.unwrap_or_default(), membership);
    loop {
        let store = Store::new(&*server.store, schedule.next_poll_scope(scope));
        let reply = match in_group {
            true if !group_has_work(&store, &command.arguments, schedule.has_waited()).await? => None,
            true if !schedule.may_pop(client) => return schedule.result_without_data(client),
            true => match try_execute(server, command, schedule.queue_position()).await {
                reply if timeout.is_none() => return reply,
                reply => reply_with_data(reply)?,
            },
            false => match reserve_reply_memory(server) {
                // `XREAD` consumes nothing, so it needs no queue position.
                Some(_reservation) => match try_execute(server, command, None).await {
                    Err(CommandError::WrongType) if schedule.has_waited() => None,
                    reply => reply_with_data(reply)?,
                },
                // There is no memory for a reply, so try again at the next poll.
                None => None,
            },
        };
        if let Some(reply) = reply {
            return Ok(reply);
        }
        if timeout.is_none() {
            return Ok(Reply::NullArray);
        }
        if !schedule.wait_for_next_poll(client).await? {
            return schedule.result_without_data(client);
        }
    }
}

/// Reserves memory for the reply of one read. Returns `None` if other clients hold too much memory. No memory is reserved between reads,
/// because any number of clients may be blocked.
fn reserve_reply_memory(server: &Server) -> Option<MemoryReservation> {
    let expected = server.memory.expected_reply_bytes() * REPLY_COPIES;
    MemoryReservation::try_new(&server.memory, expected)
}

/// Whether `XREADGROUP` would now return entries, create its consumer, or fail.
async fn group_has_work(store: &Store<'_>, arguments: &[Bytes], has_waited: bool) -> Result<bool, CommandError> {
    match stream_groups::has_work(store, arguments, has_waited).await {
        // The stream changed while it was being read, so it may have new entries.
        Err(CommandError::MissingPages) => Ok(true),
        result => result,
    }
}

/// A client's membership in the wait queues of its keys. Dropping it leaves the queues.
struct QueueMembership<'a> {
    store: &'a dyn KeyValue,
    awaited: Vec<AwaitedKey>,
    position: WaitPosition,
    has_joined: bool,
}

impl<'a> QueueMembership<'a> {
    fn new(server: &'a Server, client: &Client, awaited: Vec<AwaitedKey>) -> Self {
        let position = WaitPosition { since_ms: server.store.now_ms(), number: client.id };
        Self { store: &*server.store, awaited, position, has_joined: false }
    }

    /// Joins the wait queues. Returns a future that completes when the client is woken, or `None` if there are no queues.
    fn join(&mut self) -> Option<BoxFuture<'static, ()>> {
        self.has_joined = true;
        self.store.join_wait_queues(&self.awaited, self.position)
    }
}

impl Drop for QueueMembership<'_> {
    fn drop(&mut self) {
        if self.has_joined {
            self.store.leave_wait_queues(&self.awaited, self.position);
        }
    }
}

/// Decides when a blocked command polls again.
struct PollSchedule<'a> {
    started: Instant,
    /// Zero means no timeout.
    timeout: Duration,
    interval: Duration,
    polls: u32,
    membership: QueueMembership<'a>,
    /// Whether a wait queue has woken the client, which may then pop.
    is_woken: bool,
    /// Receives the signal from `CLIENT UNBLOCK`. `None` until the command first blocks.
    unblocked: Option<oneshot::Receiver<Unblock>>,
}

impl<'a> PollSchedule<'a> {
    fn new(timeout: Duration, membership: QueueMembership<'a>) -> Self {
        let started = Instant::now();
        let interval = POLL_INTERVAL_MIN;
        Self { started, timeout, interval, polls: 0, membership, is_woken: false, unblocked: None }
    }

    /// Returns the connection's settings (`scope`) for the next poll, which may lower the read quorum to one replica. A stale read
    /// is harmless, because the pop itself is a transaction.
    fn next_poll_scope(&mut self, mut scope: Scope) -> Scope {
        self.polls += 1;
        if !self.is_woken
            && self.interval == POLL_INTERVAL_MAX
            && !self.polls.is_multiple_of(SINGLE_REPLICA_POLLS + 1)
        {
            scope.consistency = Consistency { read: Some(1), ..Consistency::default() };
        }
        scope
    }

    /// Whether the command has blocked, because its first poll found nothing.
    fn has_waited(&self) -> bool {
        self.unblocked.is_some()
    }

    /// Returns the client's position in the wait queue, if it has been woken.
    fn queue_position(&self) -> Option<WaitPosition> {
        self.is_woken.then_some(self.membership.position)
    }

    /// Whether the client is still there to receive a popped element. Data found by the first poll is always popped, as in Redis,
    /// because a client that has only half-closed its connection can still read.
    fn may_pop(&self, client: &Client) -> bool {
        !self.has_waited() || !client.is_gone()
    }

    /// Returns the result of a command that stops waiting without data, which is normally a null reply.
    ///
    /// At shutdown, some commands get no reply (`Unanswered`), so that they are retried on another node. This
    /// applies to a command without a timeout. It also applies to a command that came through a sidecar
    /// (`will_fail_over`) and still has time left.
    fn result_without_data(&self, client: &Client) -> Result<Reply, CommandError> {
        let has_time_left = self.started.elapsed() < self.timeout && client.will_fail_over();
        match has_time_left || (self.timeout.is_zero() && client.is_stopped()) {
            true => Err(CommandError::Unanswered),
            false => Ok(Reply::NullArray),
        }
    }

    /// Waits until the next poll is due. Returns `false` if the command has timed out, the client is gone, or `CLIENT UNBLOCK` has
    /// ended the wait without an error.
    async fn wait_for_next_poll(&mut self, client: &Client) -> Result<bool, CommandError> {
        // Mark the client as blocked before checking `is_gone`, so that a disconnect cannot be missed.
        let unblocked = self.unblocked.get_or_insert_with(|| client.block());
        let remaining = self.timeout.saturating_sub(self.started.elapsed());
        if (remaining.is_zero() && !self.timeout.is_zero()) || client.is_gone() {
            return Ok(false);
        }
        let wakeup = self.membership.join();
        let interval = if wakeup.is_some() { QUEUED_POLL_INTERVAL } else { self.interval };
        let interval = if self.timeout.is_zero() { interval } else { interval.min(remaining) };
        self.interval = (self.interval * 3 / 2).min(POLL_INTERVAL_MAX);
        let wakeup = async {
            match wakeup {
                Some(wakeup) => tokio::time::timeout(interval, wakeup).await.is_ok(),
                None => {
                    tokio::time::sleep(interval).await;
                    false
                }
            }
        };
        tokio::select! {
            biased;
            signal = unblocked => match signal {
                Ok(Unblock::Error) => Err(CommandError::Fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
                _ => Ok(false),
            },
            is_woken = wakeup => {
                self.is_woken = is_woken;
                Ok(!client.is_gone())
            }
        }
    }
}
