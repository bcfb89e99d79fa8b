//! Tests the order in which clients that are blocked on different nodes, for example in `BLPOP`, are served.
//!
//! `VirtualRing` runs the nodes on tokio's paused clock. In real time, a busy machine could delay a woken client until it loses
//! its place in the queue.

#[path = "../../../tests/src/redis_server.rs"]
#[allow(dead_code, reason = "only other tests restart the Redis server")]
mod redis_server;

use super::virtual_time::{VirtualRing, command, query};
use crate::front_ends::server::open_connection;
use redis::Value;
use redis::aio::MultiplexedConnection;
use redis_server::RedisServer;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const NODES: usize = 3;
/// Long enough for a woken client to pop its element, but much shorter than the interval at which blocked clients poll
/// their keys. A client that is served within this time was therefore woken by the write, not by its own poll.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// Each scenario is a pair: the blocking commands, which separate clients send in this order, and the writes that follow them.
const SCENARIOS: &[(&[&str], &[&str])] = &[
    (&["BLPOP {q}1 0"; 5], &["RPUSH {q}1 a b c d e"]),
    (&["BRPOP {q}1 0", "BLPOP {q}1 0", "BRPOP {q}1 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a b c"]),
    (&["BLMPOP 0 1 {q}1 LEFT COUNT 2", "BLPOP {q}1 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a b c"]),
    (&["BLMOVE {q}1 {q}2 LEFT RIGHT 0", "BLPOP {q}1 0", "BLMOVE {q}1 {q}2 RIGHT LEFT 0"], &["RPUSH {q}1 a b c d"]),
    (&["BLMOVE {q}1 {q}2 LEFT RIGHT 0", "BLPOP {q}2 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a"]),
    (&["BZPOPMIN {q}1 0", "BZPOPMAX {q}1 0", "BZPOPMIN {q}1 0"], &["ZADD {q}1 1 a 2 b 3 c 4 d"]),
    // Scenarios with several keys.
    (&["BLPOP {q}1 {q}2 0", "BLPOP {q}2 0", "BLPOP {q}1 0"], &["RPUSH {q}2 a", "RPUSH {q}2 b", "RPUSH {q}1 c"]),
    (&["BLPOP {q}2 0", "BLPOP {q}1 {q}2 0", "BLPOP {q}2 {q}1 0"], &["RPUSH {q}2 a b", "RPUSH {q}1 c"]),
    (&["BLPOP {q}1 {q}2 0"], &["MULTI", "RPUSH {q}1 a", "RPUSH {q}2 b", "EXEC"]),
];

/// Opens a connection to the node with this index.
type Connect<'a> = &'a dyn Fn(usize) -> futures::future::LocalBoxFuture<'a, MultiplexedConnection>;

struct BlockedClient {
    /// The result of `CLIENT ID`.
    id: u64,
    reply: JoinHandle<Value>,
}

/// Sends a command to a node, and returns once it blocks.
async fn block(connect: Connect<'_>, node: usize, line: &str) -> BlockedClient {
    let (mut client, mut watcher, command) = (connect(node).await, connect(node).await, command(line));
    let id = query(&mut client, "CLIENT ID").await;
    let reply = tokio::spawn(async move { command.query_async(&mut client).await.unwrap() });
    while !query::<String>(&mut watcher, &format!("CLIENT LIST ID {id}")).await.contains("flags=b") {
        assert!(!reply.is_finished(), "{line} does not block");
        sleep(Duration::from_millis(1)).await;
    }
    // Clients are ordered by the millisecond in which they blocked, so make sure that the next client blocks in a later one.
    sleep(Duration::from_millis(1)).await;
    BlockedClient { id, reply }
}

/// Sends each blocking command from a new client, choosing the nodes round-robin, and then runs the writes. Returns the reply of
/// each client, which is nil if the client was still blocked after the writes.
async fn run_scenario(
    connect: Connect<'_>,
    commands: &[impl AsRef<str>],
    writes: &[impl AsRef<str>],
) -> Vec<Value> {
    let (mut writer, mut clients, mut replies) = (connect(1).await, Vec::new(), Vec::new());
    for (node, line) in (0..NODES).cycle().zip(commands) {
        clients.push((node, block(connect, node, line.as_ref()).await));
    }
    for line in writes {
        let () = query(&mut writer, line.as_ref()).await;
        sleep(SETTLE_TIME).await;
    }
    for (node, BlockedClient { id, reply }) in clients {
        let () = query(&mut connect(node).await, &format!("CLIENT UNBLOCK {id}")).await;
        replies.push(reply.await.unwrap());
    }
    replies
}

async fn start_ring() -> VirtualRing {
    let mut ring = VirtualRing::new();
    ring.start().await;
    ring
}

#[tokio::test(start_paused = true)]
async fn the_client_that_has_blocked_longest_is_served_first() {
    let mut ring = start_ring().await;
    for (number, key) in ["a", "b", "c", "d", "e", "f", "g", "h"].into_iter().enumerate() {
        let elements = ["0", "1", "2", "3", "4", "5"];
        let is_pushed_one_by_one = number < 4;
        let pushes = match is_pushed_one_by_one {
            true => elements.map(|element| format!("RPUSH {key} {element}")).to_vec(),
            false => vec![format!("RPUSH {key} {}", elements.join(" "))],
        };
        let commands = elements.map(|_| format!("BLPOP {key} 0"));
        let replies = run_scenario(&|node| Box::pin(ring.client(node)), &commands, &pushes).await;
        let popped =
            |element: &str| Value::Array([key, element].map(|text| Value::BulkString(text.into())).into());
        assert_eq!(replies, elements.map(popped));
    }
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stream_entry_goes_to_one_group_consumer_and_to_every_xread_client() {
    let mut ring = start_ring().await;
    for key in ["a", "b", "c"] {
        let () = query(&mut ring.client(0).await, &format!("XGROUP CREATE {key} group $ MKSTREAM")).await;
        let consumers = (0..NODES).map(|name| format!("XREADGROUP GROUP group {name} BLOCK 0 STREAMS {key} >"));
        let readers = (0..NODES).map(|_| format!("XREAD BLOCK 0 STREAMS {key} $"));
        let commands: Vec<String> = consumers.chain(readers).collect();
        let writes = [1, 2, 3].map(|id| format!("XADD {key} {id}-0 field value"));
        let replies = run_scenario(&|node| Box::pin(ring.client(node)), &commands, &writes).await;
        let ids = |reply| {
            let [(_, entries)]: [(String, Vec<(String, Value)>); 1] = redis::from_redis_value(reply).unwrap();
            entries.into_iter().map(|(id, _)| id).collect::<String>()
        };
        assert_eq!(replies.into_iter().map(ids).collect::<Vec<_>>(), ["1-0", "2-0", "3-0", "1-0", "1-0", "1-0"]);
    }
    ring.stop().await;
}

/// Returns, for each scenario, the replies to the blocked clients and the remaining elements.
async fn run_scenarios(connect: Connect<'_>) -> Vec<Vec<Value>> {
    let (mut client, mut outcomes) = (connect(0).await, Vec::new());
    for (commands, writes) in SCENARIOS {
        let () = query(&mut client, "FLUSHALL").await;
        let mut outcome = run_scenario(connect, commands, writes).await;
        for key in ["{q}1", "{q}2"] {
            let type_letter =
                if query::<String>(&mut client, &format!("TYPE {key}")).await == "zset" { "Z" } else { "L" };
            outcome.push(query(&mut client, &format!("{type_letter}RANGE {key} 0 -1")).await);
        }
        outcomes.push(outcome);
    }
    outcomes
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn blocked_clients_are_served_in_the_same_order_as_by_redis() {
    let runtime = |paused| Builder::new_current_thread().enable_all().start_paused(paused).build().unwrap();
    let (real_clock, paused_clock) = (false, true);
    let server = RedisServer::start(&[]).unwrap();
    let redis = redis::Client::open(server.url()).unwrap();
    let expected = runtime(real_clock).block_on(run_scenarios(&|_| Box::pin(open_connection(&redis))));
    let outcomes = runtime(paused_clock).block_on(async {
        let mut ring = start_ring().await;
        let outcomes = run_scenarios(&|node| Box::pin(ring.client(node))).await;
        ring.stop().await;
        outcomes
    });
    for ((scenario, outcome), expected) in SCENARIOS.iter().zip(outcomes).zip(expected) {
        assert_eq!(outcome, expected, "{scenario:?}");
    }
}
