//! The cluster's busiest keys and most expensive requests, for the ring page and `kubectl annulus top`.

use crate::services::printable;
use annulus_redis::User;
use annulus_redis::database::Database;
use annulus_redis::hot_keys::{Busiest, ExpensiveRequests, KeyUsage, Usage};
use annulus_redis::store::{Overview, Viewer};
use bytes::Bytes;
use dynamo::ring::RingView;
use serde::Serialize;

const KEYS_MAX: usize = 20;

/// All rates are estimates for one second.
#[derive(Debug, Serialize)]
pub(super) struct Top {
    /// Number of nodes whose clients' requests are included.
    reporting: usize,
    members: usize,
    requests: u64,
    keys: Vec<Row>,
    expensive: Vec<ExpensiveRow>,
}

/// The large or long requests with one command from one client, in the last 30 to 60 seconds.
#[derive(Debug, Serialize)]
struct ExpensiveRow {
    command: String,
    /// Its name, address and user.
    client: String,
    /// One of their keys, if the user may see it.
    key: Option<String>,
    database: u8,
    count: u64,
    mean_bytes: u64,
    mean_micros: u64,
    /// The highest number of hash slots that one of them has locked.
    slots: u64,
}

#[derive(Debug, Serialize)]
struct Row {
    key: String,
    database: u8,
    reads: u64,
    writes: u64,
    bytes: u64,
    /// The key's first reachable replica, which does most of the work.
    node: Option<String>,
}

impl Top {
    /// Lists the busiest keys that the user may list and read, and the expensive requests of the clients that it may see.
    pub(super) fn new(busiest: &Busiest, user: &User, view: Option<&RingView>, overview: &Overview) -> Self {
        let row = |KeyUsage { key: stored_key, usage: Usage { reads, writes, bytes, .. } }: KeyUsage| {
            let (database, key) = Database::decode_key(&stored_key);
            let node = view.and_then(|view| first_replica(view, overview, &stored_key));
            Row { key: printable(&key), database: database.number(), reads, writes, bytes, node }
        };
        let readable = busiest.keys.iter().filter(|found| user.may_list_stored(&found.key));
        let visible = busiest.expensive.iter().filter(|requests| user.may_see_clients_of(&requests.sender.user));
        Self {
            reporting: busiest.nodes,
            members: view.map_or(0, |view| view.ring().members.len()),
            requests: busiest.total.requests(),
            keys: readable.take(KEYS_MAX).cloned().map(row).collect(),
            expensive: visible.map(|requests| ExpensiveRow::new(requests, user)).collect(),
        }
    }
}

impl ExpensiveRow {
    fn new(requests: &ExpensiveRequests, user: &User) -> Self {
        let ExpensiveRequests { command, sender, key, count, bytes, micros, slots, .. } = requests;
        let (database, key) = key.as_ref().filter(|key| user.may_see_key(key)).map(Database::decode_key).unzip();
        let client =
            [&sender.name, &sender.address, &format!("({})", sender.user)].map(|part| printable(part.as_bytes()));
        Self {
            command: command.clone(),
            client: Vec::from_iter(client.into_iter().filter(|part| !part.is_empty())).join(" "),
            key: key.map(|key| printable(&key)),
            database: database.unwrap_or_default().number(),
            count: *count,
            mean_bytes: bytes / count.max(&1),
            mean_micros: micros / count.max(&1),
            slots: *slots,
        }
    }
}

fn first_replica(view: &RingView, overview: &Overview, stored_key: &Bytes) -> Option<String> {
    let placement = view.placement(view.partition(view.token(stored_key)))?;
    let is_up = |index| view.member(index).is_some_and(|member| !overview.unreachable.contains(&member.name));
    Some(view.member(overview.ranking.first(&placement.preference, is_up)?)?.name.clone())
}
