//! Runs a connection's commands on the store concurrently.

use super::execute;
use crate::catalogue::table::{Id, Plan};
use crate::clients::admission::{Permits, Turn};
use crate::state::clients::Client;
use crate::state::command::Command;
use crate::state::server::Server;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::VecDeque;
use std::task::{Context, Poll};
use tokio::time::Instant;

/// Maximum number of GETs in a batch. Their values can be large, and count towards the memory limit only when the whole batch
/// is complete, so a larger batch could exceed that limit by too much.
const GETS_MAX: usize = 16;

/// Commands that start together: a single command, several GETs, or commands that execute as one program.
pub(super) struct Batch {
    pub(super) started: Instant,
    pub(super) commands: Vec<Command>,
}

/// The batches that are executing for one connection.
pub(super) struct RunningBatches<'a> {
    server: &'a Server,
    client: &'a Client,
    /// Batches that are about to start, GETs first.
    scheduled: VecDeque<Batch>,
    /// Set while the scheduled batches wait for [permits](crate::clients::admission).
    turn: Option<Turn>,
    /// Whether the client disconnected, or the connection was stopped, while batches were waiting for permits.
    ///
    /// Once the current wait ends, the remaining batches start without permits. If they waited again, they could
    /// overwrite what the client writes much later on another connection. They could also fail to execute before a
    /// shutdown ends.
    pub(super) is_abandoned: bool,
    /// A batch that started while no other was running. It is polled directly with the connection's waker. This is the common
    /// case, because most clients wait for each reply before sending the next request.
    single: Option<BoxFuture<'a, Batch>>,
    /// The batches that started while another was running, as in a pipeline. Each has its own waker.
    others: FuturesUnordered<BoxFuture<'a, Batch>>,
}

impl<'a> RunningBatches<'a> {
    pub(super) fn new(server: &'a Server, client: &'a Client) -> Self {
        Self {
            server,
            client,
            scheduled: VecDeque::new(),
            turn: None,
            is_abandoned: false,
            single: None,
            others: FuturesUnordered::new(),
        }
    }

    /// Schedules commands for the next `poll_next`. GETs join the first scheduled batch if that batch is not full and consists of GETs
    /// with the same `scope` (connection settings, such as the database). Otherwise the commands form a new batch.
    pub(super) fn start(&mut self, mut commands: Vec<Command>, started: Instant) {
        // A blocking command mostly waits. If it also waited for a permit, it could pop an element after its client has disconnected.
        if commands[0].plan == Plan::Blocking {
            return self.run(Batch { started, commands }, None);
        }
        let is_get = commands[0].spec.id == Id::Get;
        match self.scheduled.front_mut().filter(|gets| is_get && gets.commands[0].spec.id == Id::Get) {
            Some(gets) if gets.commands[0].scope == commands[0].scope && gets.commands.len() < GETS_MAX => {
                gets.commands.reserve(GETS_MAX - gets.commands.len());
                gets.commands.append(&mut commands);
            }
            _ if is_get => self.scheduled.push_front(Batch { started, commands }),
            _ => self.scheduled.push_back(Batch { started, commands }),
        }
    }

    /// Starts the scheduled batches as needed. Returns the next finished batch, or `None` if no batch has finished.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Batch> {
        loop {
            if let Some(Poll::Ready(batch)) = self.single.as_mut().map(|single| single.as_mut().poll(cx)) {
                self.single = None;
                return Some(batch);
            }
            if !self.others.is_empty()
                && let Poll::Ready(Some(batch)) = self.others.poll_next_unpin(cx)
            {
                return Some(batch);
            }
            if self.scheduled.is_empty() {
                return None;
            }
            if self.turn.is_some() || !self.is_abandoned {
                let permits = self.poll_permits(cx)?;
                for _ in 0..permits.count {
                    let batch = self.scheduled.pop_front()?;
                    self.run(batch, Some(permits));
                }
            }
            while let Some(batch) = self.scheduled.pop_front_if(|_| self.is_abandoned) {
                self.run(batch, None);
            }
        }
    }

    pub(super) fn is_waiting_for_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Returns permits for the first scheduled batches, or `None` if they have to wait.
    fn poll_permits(&mut self, cx: &mut Context<'_>) -> Option<Permits> {
        if self.turn.is_none() {
            match self.server.metrics.admission.acquire(self.scheduled.len()) {
                Ok(permits) => return Some(permits),
                Err(turn) => self.turn = Some(turn),
            }
        }
        let Poll::Ready(permits) = self.turn.as_mut()?.poll_unpin(cx) else { return None };
        self.turn = None;
        permits.ok()
    }

    fn run(&mut self, mut batch: Batch, permits: Option<Permits>) {
        let server = self.server;
        let client = self.client;
        let future = Box::pin(async move {
            execute::run(server, client, &mut batch.commands).await;
            permits.into_iter().for_each(|permits| server.metrics.admission.release(permits));
            batch
        });
        match self.single.is_none() && self.others.is_empty() {
            true => self.single = Some(future),
            false => self.others.push(future),
        }
    }
}
