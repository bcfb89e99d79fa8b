//! Runs a connection's commands on the store concurrently.

use super::execute;
use crate::catalogue::table::Id;
use crate::state::clients::Client;
use crate::state::command::Command;
use crate::state::server::Server;
use futures::future::BoxFuture;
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
    /// A batch that started while no other was running. It is polled directly with the connection's waker. This is the common
    /// case, because most clients wait for each reply before sending the next request.
    single: Option<BoxFuture<'a, Batch>>,
    /// The batches that started while another was running, as in a pipeline. Each has its own waker.
    others: FuturesUnordered<BoxFuture<'a, Batch>>,
}

impl<'a> RunningBatches<'a> {
    pub(super) fn new(server: &'a Server, client: &'a Client) -> Self {
        Self { server, client, scheduled: VecDeque::new(), single: None, others: FuturesUnordered::new() }
    }

    /// Schedules commands for the next `poll_next`. GETs join the first scheduled batch if that batch is not full and consists of GETs
    /// with the same `scope` (connection settings, such as the database). Otherwise the commands form a new batch.
    pub(super) fn start(&mut self, mut commands: Vec<Command>, started: Instant) {
        let is_get = commands[0].spec.id == Id::Get;
        match self.scheduled.front_mut().filter(|gets| is_get && gets.commands[0].spec.id == Id::Get) {
            Some(gets) if gets.commands[0].scope == commands[0].scope && gets.commands.len() < GETS_MAX => {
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
            while let Some(batch) = self.scheduled.pop_front() {
                self.run(batch);
            }
        }
    }

    fn run(&mut self, mut batch: Batch) {
        let (server, client) = (self.server, self.client);
        let future = Box::pin(async move {
            execute::run(server, client, &mut batch.commands).await;
            batch
        });
        match self.single.is_none() && self.others.is_empty() {
            true => self.single = Some(future),
            false => self.others.push(future),
        }
    }
}
