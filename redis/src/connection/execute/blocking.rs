//! Commands that wait until there is something to take: BLPOP, BRPOP, BLMOVE, BZPOPMIN and the like.
//!
//! Who waits stands in line, with clients of all nodes, and is called when it is its turn. It looks for itself now and then, too, since a
//! call can be lost; and ever less often, but again and again, while nodes serve that keep no lines.
//!
//! What is taken for a client that has left is lost, so its end is looked for right before. Nothing else of its connection is
//! under way while a command waits: what it has sent behind it begins afterwards, or never if it leaves.

use super::run_without_blocking;
use crate::catalogue::table::{Id, Spec};
use crate::clients::memory::{Held, REPLY_COPIES};
use crate::commands::entry_id::EntryId;
use crate::commands::lists::{End, Take};
use crate::commands::store::{Scope, Store};
use crate::commands::{awaited, sorted_sets, stream_groups, streams};
use crate::protocol::error::CommandError;
use crate::protocol::parse::timeout_of_seconds;
use crate::protocol::reply::Reply;
use crate::state::clients::{Client, Unblock};
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{Awaited, Consistency, KeyValue, PlaceInLine};
use bytes::Bytes;
use dynamo::object::Kind;
use dynamo::token::slot;
use futures::future::BoxFuture;
use std::slice::from_mut;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// First pause between two looks, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Pause between two looks in line. Shorter than a place in line lasts.
const IN_LINE: Duration = Duration::from_secs(2);
/// A client that has waited for a while is looked for something at the nearest replica, and each time after so many looks at as many as a
/// read asks: that one may have missed a write.
const LOOKS_NEARBY: u32 = 9;

/// Carries out a command as soon as it finds something, or answers that it found nothing when its time is over.
pub(super) async fn wait(server: &Server, client: &Client, command: &mut Command) -> Result<Reply, CommandError> {
    let Command { spec, arguments, scope, .. } = &*command;
    let (spec, scope) = (*spec, *scope);
    if matches!(spec.id, Id::Xread | Id::Xreadgroup) {
        return wait_for_entries(server, client, command).await;
    }
    let timeout = timeout_of_seconds(match spec.id {
        Id::Blmpop | Id::Bzmpop => &arguments[1],
        _ => &arguments[arguments.len() - 1],
    })?;
    check_options(spec, arguments)?;
    // What is moved comes from the first key; what the other holds is no reason to begin.
    let keys_max = if matches!(spec.id, Id::Blmove | Id::Brpoplpush) { 1 } else { usize::MAX };
    let keys: Vec<Bytes> = spec.keys_of(arguments).take(keys_max).cloned().collect();
    let awaited = keys.iter().map(|key| Awaited { key: scope.database.stored(key), what: Bytes::new() });
    let awaited: Vec<Awaited> = awaited.collect();
    // A pop from one of several slots is a transaction on that slot only, and does not lock the empty ones.
    let pops_from_one =
        awaited.iter().any(|other| slot(&other.key) != slot(&awaited[0].key)) && !server.refuses_cross_slot();
    let mut schedule = PollSchedule::new(timeout, Line::new(server, client, awaited));
    loop {
        let store = Store::new(&*server.store, schedule.scope_of_look(scope));
        let key = match schedule.is_called && !pops_from_one {
            true => keys.first(),
            false => first_holding(&store, &keys, None).await?,
        };
        if let Some(key) = key {
            if !schedule.may_take(client) {
                return schedule.over(client);
            }
            let narrowed = pops_from_one.then(|| with_only_key(spec, &command.arguments, keys.len(), key));
            let all = narrowed.map(|narrowed| std::mem::replace(&mut command.arguments, narrowed));
            let reply = look(server, command, schedule.turn()).await;
            if let Some(all) = all {
                command.arguments = all;
            }
            if let Some(reply) = taken(reply)? {
                // While it waits, a key may come to hold something else. Or what it waits for does not fit where it is moved to.
                let is_of_another_kind = matches!(&reply, Reply::Error(text) if text.starts_with("WRONGTYPE"));
                if !(is_of_another_kind && schedule.has_waited())
                    || first_holding(&store, &keys, Some(awaited_kind(spec))).await?.is_some()
                {
                    return Ok(reply);
                }
            }
        }
        if !schedule.again(client).await? {
            return schedule.over(client);
        }
    }
}

/// The first of some keys that holds a value, of this kind if there is one.
async fn first_holding<'k>(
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

/// The arguments of a blocking pop that names `count` keys, with one key in their place.
fn with_only_key(spec: &Spec, arguments: &[Bytes], count: usize, key: &Bytes) -> Vec<Bytes> {
    match spec.id {
        Id::Blmpop | Id::Bzmpop => {
            [&arguments[..2], &[Bytes::from_static(b"1"), key.clone()], &arguments[3 + count..]].concat()
        }
        _ => [&arguments[..1], std::slice::from_ref(key), &arguments[1 + count..]].concat(),
    }
}

async fn look(server: &Server, command: &mut Command, turn: Option<PlaceInLine>) -> Result<Reply, CommandError> {
    command.scope.consistency.place = turn;
    run_without_blocking(server, from_mut(command)).await;
    command.outcome.take().unwrap_or(Ok(Reply::Null))
}

fn awaited_kind(spec: &Spec) -> Kind {
    if matches!(spec.id, Id::Bzpopmin | Id::Bzpopmax | Id::Bzmpop) { Kind::SortedSet } else { Kind::List }
}

/// What a command has found; `None`: nothing. Others may have been quicker again and again, so that it has taken nothing.
fn taken(reply: Result<Reply, CommandError>) -> Result<Option<Reply>, CommandError> {
    match reply {
        Err(CommandError::Contended | CommandError::MissingPages) => Ok(None),
        reply => reply.map(|reply| Some(reply).filter(|reply| !reply.is_null())),
    }
}

/// Says at once what is wrong with a command that would wait first and fail then.
fn check_options(spec: &Spec, arguments: &[Bytes]) -> Result<(), CommandError> {
    match spec.id {
        Id::Blmpop => Take::parse(&arguments[2..], End::parse).map(drop),
        Id::Bzmpop => Take::parse(&arguments[2..], sorted_sets::highest).map(drop),
        Id::Blmove => End::parse(&arguments[3]).and_then(|_| End::parse(&arguments[4])).map(drop),
        _ => Ok(()),
    }
}

/// `XREAD` and `XREADGROUP`, which looks once if it is not asked to wait.
async fn wait_for_entries(server: &Server, client: &Client, command: &mut Command) -> Result<Reply, CommandError> {
    let (in_group, scope) = (command.spec.id == Id::Xreadgroup, command.scope);
    let timeout = streams::wanted(&command.arguments, in_group)?.timeout;
    if !in_group {
        let store = Store::new(&*server.store, scope);
        command.arguments = streams::from_now_on(&store, command.arguments.clone()).await?;
    }
    let wanted = streams::wanted(&command.arguments, in_group)?;
    let awaited = wanted.streams.iter().zip(wanted.ids).map(|(key, id)| {
        let what = match in_group {
            true => wanted.group.map_or_else(Bytes::new, |(name, _)| awaited::of_group(name)),
            false => awaited::behind(EntryId::parse(id, 0)?),
        };
        Ok(Awaited { key: scope.database.stored(key), what })
    });
    let line = Line::new(server, client, awaited.collect::<Result<_, CommandError>>()?);
    let mut schedule = PollSchedule::new(timeout.unwrap_or_default(), line);
    loop {
        let store = Store::new(&*server.store, schedule.scope_of_look(scope));
        let reply = match in_group {
            true if !has_new(&store, &command.arguments, schedule.has_waited()).await? => None,
            true if !schedule.may_take(client) => return schedule.over(client),
            true => match look(server, command, schedule.turn()).await {
                reply if timeout.is_none() => return reply,
                reply => taken(reply)?,
            },
            false => match room(server) {
                Some(_held) => match look(server, command, None).await {
                    Err(CommandError::WrongType) if schedule.has_waited() => None,
                    reply => taken(reply)?,
                },
                None => None,
            },
        };
        if let Some(reply) = reply {
            return Ok(reply);
        }
        if timeout.is_none() {
            return Ok(Reply::NullArray);
        }
        if !schedule.again(client).await? {
            return schedule.over(client);
        }
    }
}

/// Room for what a read may bring while it is under way; `None`: others hold it. None is kept while there is nothing to read, since
/// any number of clients may wait.
fn room(server: &Server) -> Option<Held> {
    let expected = server.memory.expected_bytes() * REPLY_COPIES;
    Held::alone(&server.memory, expected)
}

async fn has_new(store: &Store<'_>, arguments: &[Bytes], has_waited: bool) -> Result<bool, CommandError> {
    match stream_groups::has_new(store, arguments, has_waited).await {
        // Something has been added just now.
        Err(CommandError::MissingPages) => Ok(true),
        has_new => has_new,
    }
}

/// A client's place in the lines for what it waits for; given up when dropped.
struct Line<'a> {
    store: &'a dyn KeyValue,
    awaited: Vec<Awaited>,
    place: PlaceInLine,
    has_entered: bool,
}

impl<'a> Line<'a> {
    fn new(server: &'a Server, client: &Client, awaited: Vec<Awaited>) -> Self {
        let place = PlaceInLine { since_ms: server.store.now_ms(), number: client.id };
        Self { store: &*server.store, awaited, place, has_entered: false }
    }

    /// What ends when the client is called.
    fn enter(&mut self) -> Option<BoxFuture<'static, ()>> {
        self.has_entered = true;
        self.store.join_wait_queues(&self.awaited, self.place)
    }
}

impl Drop for Line<'_> {
    fn drop(&mut self) {
        if self.has_entered {
            self.store.leave_wait_queues(&self.awaited, self.place);
        }
    }
}

/// When to look again.
struct PollSchedule<'a> {
    began: Instant,
    /// Zero: for ever.
    timeout: Duration,
    pause: Duration,
    looks: u32,
    line: Line<'a>,
    /// Whether it is the client's turn to take something.
    is_called: bool,
    /// Tells when CLIENT UNBLOCK ends it.
    unblocked: Option<oneshot::Receiver<Unblock>>,
}

impl<'a> PollSchedule<'a> {
    fn new(timeout: Duration, line: Line<'a>) -> Self {
        let (began, pause) = (Instant::now(), PAUSE_MIN);
        Self { began, timeout, pause, looks: 0, line, is_called: false, unblocked: None }
    }

    /// How the next look is done. Whatever it finds is taken by a transaction.
    fn scope_of_look(&mut self, mut scope: Scope) -> Scope {
        self.looks += 1;
        if !self.is_called && self.pause == PAUSE_MAX && !self.looks.is_multiple_of(LOOKS_NEARBY + 1) {
            scope.consistency = Consistency { read: Some(1), ..Consistency::default() };
        }
        scope
    }

    /// Whether it found nothing at the first look.
    fn has_waited(&self) -> bool {
        self.unblocked.is_some()
    }

    /// The client's place in line, if it is its turn.
    fn turn(&self) -> Option<PlaceInLine> {
        self.is_called.then_some(self.line.place)
    }

    /// Whether there is a client to take something for. What is found at the first look is taken in any case, as in Redis: a
    /// client that closes its half only may still read.
    fn may_take(&self, client: &Client) -> bool {
        !self.has_waited() || !client.is_gone()
    }

    /// What a command answers that has waited for nothing. One that would wait for ever has no answer at a node that stops: the client asks
    /// the next one. A sidecar does so, too, while there is time left.
    fn over(&self, client: &Client) -> Result<Reply, CommandError> {
        let has_time = self.began.elapsed() < self.timeout && client.goes_on_elsewhere();
        match has_time || (self.timeout.is_zero() && client.is_stopped()) {
            true => Err(CommandError::Unanswered),
            false => Ok(Reply::NullArray),
        }
    }

    /// Returns when it is time for the next look. `false`: there is none, since time is over or the client is gone.
    async fn again(&mut self, client: &Client) -> Result<bool, CommandError> {
        // First of all, so that no end of the client is missed.
        let unblocked = self.unblocked.get_or_insert_with(|| client.block());
        let left = self.timeout.saturating_sub(self.began.elapsed());
        if (left.is_zero() && !self.timeout.is_zero()) || client.is_gone() {
            return Ok(false);
        }
        let called = self.line.enter();
        let pause = if called.is_some() { IN_LINE } else { self.pause };
        let pause = if self.timeout.is_zero() { pause } else { pause.min(left) };
        self.pause = (self.pause * 3 / 2).min(PAUSE_MAX);
        let called = async {
            match called {
                Some(called) => tokio::time::timeout(pause, called).await.is_ok(),
                None => {
                    tokio::time::sleep(pause).await;
                    false
                }
            }
        };
        tokio::select! {
            biased;
            told = unblocked => match told {
                Ok(Unblock::Error) => Err(CommandError::Fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
                _ => Ok(false),
            },
            is_called = called => {
                self.is_called = is_called;
                Ok(!client.is_gone())
            }
        }
    }
}
