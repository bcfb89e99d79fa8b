//! A command does the same alone, in a pipeline, in `MULTI` and in a script, whatever siblings its keys have.

use super::calls::{self, Call, Route, create_sample, send, to_text, words};
use super::siblings::values;
use super::virtual_time::{VirtualRing, query};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use redis::aio::MultiplexedConnection;
use redis::{Value, from_redis_value};
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::sleep;

const ROUTES: [Route; 4] = [Route::Alone, Route::Pipeline, Route::Multi, Route::Script];
const TIME_TO_LIVE_MS: u64 = 20;

/// A step in the history of a key.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Writes a value of the type that the command expects.
    Sample,
    /// Adds a live sibling.
    Put,
    /// Adds a sibling, and waits until it has expired.
    PutExpiring,
    /// Adds a sibling, and replaces it with a deletion.
    PutAndDelete,
    /// Claims the key, so that its plain writes become transactions.
    Watch,
}

/// The state of the keys before a command.
#[derive(Clone, Debug)]
struct Case {
    /// The histories of the command's first and second key before a flush, if there is one.
    flushed: Option<[Vec<Step>; 2]>,
    /// Their histories since.
    histories: [Vec<Step>; 2],
    is_one_slot: bool,
    node: usize,
}

fn cases() -> impl Strategy<Value = Case> {
    use Step::{Put, PutAndDelete, PutExpiring, Sample, Watch};
    let step = prop::sample::select(&[Sample, Put, Put, PutExpiring, PutAndDelete, Watch][..]);
    let histories = prop::array::uniform2(prop::collection::vec(step, 0..4));
    (prop::option::weighted(0.25, histories.clone()), histories, any::<bool>(), 0..4_usize)
        .prop_map(|(flushed, histories, is_one_slot, node)| Case { flushed, histories, is_one_slot, node })
}

async fn start() -> VirtualRing {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.limits.gc_interval = Duration::from_secs(3600);
    ring.start().await;
    ring
}

async fn apply(client: &mut MultiplexedConnection, step: Step, placeholder: &str, key: &str) {
    let mut run = async |line: String| send(client, Route::Alone, words(&line)).await;
    // A put fails on a collection, which is the same on every route.
    match step {
        Step::Sample => create_sample(client, placeholder, key).await,
        Step::Put => _ = run(format!("ANNULUS PUT {key} 1")).await,
        Step::PutExpiring => {
            run(format!("ANNULUS PUT {key} 2 PX {TIME_TO_LIVE_MS}")).await;
            sleep(Duration::from_millis(TIME_TO_LIVE_MS)).await;
        }
        Step::PutAndDelete => {
            let context = run(format!("ANNULUS PUT {key} 3")).await;
            run(format!("ANNULUS DEL {key} {}", context.trim_matches('\'').replace(' ', ""))).await;
        }
        Step::Watch => {
            run(format!("WATCH {key}")).await;
            run(String::from("UNWATCH")).await;
        }
    }
}

/// Returns what clients can read of a key: its live siblings, and its value and expiry.
async fn state(client: &mut MultiplexedConnection, key: &str) -> String {
    let mut reply: HashMap<String, Value> = query(client, &format!("ANNULUS GET {key}")).await;
    let siblings: Vec<HashMap<String, Value>> = from_redis_value(reply.remove("siblings").unwrap()).unwrap();
    let live = siblings.iter().filter(|sibling| sibling["value"] != Value::Nil);
    let siblings = live.map(|sibling| (to_text(&sibling["value"]), sibling["expires-at-ms"] != Value::Nil));
    let kind = to_text(&reply["type"]);
    // The dumps of streams and hashes contain times.
    let reads: &[&str] = match kind.as_str() {
        "'stream'" => &["XRANGE {} - +", "XINFO GROUPS {}"],
        "'hash'" => &["HGETALL {}", "HPERSIST {} FIELDS 1 0"],
        _ => &["DUMP {}"],
    };
    let mut value = String::new();
    for read in reads {
        value += &send(client, Route::Alone, words(&read.replace("{}", key))).await;
    }
    let expires = query::<i64>(client, &format!("TTL {key}")).await >= 0;
    format!("{kind} {:?} {value} {expires}", Vec::from_iter(siblings))
}

/// Executes a call on each route, each time on new keys with the case's histories. Returns the replies and the resulting keys.
async fn outcomes(ring: &VirtualRing, call: &Call, case: &Case, number: usize) -> Vec<(Route, String)> {
    let mut client = ring.client(case.node).await;
    let prefix = |route: Route| format!("{}{number}.{}", if case.is_one_slot { "{tag}" } else { "" }, route as u8);
    let apply_all = async |client: &mut MultiplexedConnection, histories: &[Vec<Step>; 2]| {
        for &route in call.routes() {
            for (key, history) in call.keys().into_iter().zip(histories) {
                for &step in history {
                    apply(client, step, key, &(prefix(route) + key)).await;
                }
            }
        }
    };
    if let Some(histories) = &case.flushed {
        apply_all(&mut client, histories).await;
        query::<()>(&mut client, "FLUSHDB").await;
    }
    apply_all(&mut client, &case.histories).await;
    let mut outcomes = Vec::new();
    for &route in call.routes() {
        let mut outcome = send(&mut client, route, call.arguments(|key| prefix(route) + key)).await;
        // These replies contain timestamps, or the size of version vectors.
        if ["annulus", "memory"].contains(&call.name()) && !outcome.starts_with('-') {
            outcome.truncate(1);
        }
        for key in call.keys() {
            outcome += &format!(", {}", state(&mut client, &(prefix(route) + key)).await);
        }
        outcomes.push((route, outcome.replace(&prefix(route), "")));
    }
    outcomes
}

#[test]
#[ignore = "slow: make unit-system"]
fn every_command_does_the_same_on_every_route() {
    let cases_per_call = std::env::var("ANNULUS_RUNS").map_or(6, |runs| runs.parse().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let ring = runtime.block_on(start());
    let next_number = Cell::new(0);
    for call in runtime.block_on(async { calls::load(&mut ring.client(0).await).await }) {
        let config = Config { cases: cases_per_call, failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&cases(), |case| {
            let outcomes =
                runtime.block_on(outcomes(&ring, &call, &case, next_number.replace(next_number.get() + 1)));
            prop_assert!(outcomes.iter().all(|(_, outcome)| *outcome == outcomes[0].1), "{outcomes:#?}");
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{}: {error}", call.line));
    }
}

#[tokio::test(start_paused = true)]
async fn del_removes_a_sibling_that_a_later_deletion_or_expiry_hides() {
    let ring = start().await;
    let (mut client, grpc) = (ring.client(0).await, ring.grpc(0).await);
    let mut subscriber = ring.subscriber(0).await;
    query::<()>(&mut client, "CONFIG SET notify-keyspace-events Eg").await;
    subscriber.subscribe("__keyevent@0__:del").await.unwrap();
    let (mut keys, mut survivors) = (Vec::new(), Vec::new());
    for route in ROUTES {
        for hiding in [Step::PutAndDelete, Step::PutExpiring] {
            let key = format!("{{tag}}{route:?}{hiding:?}");
            apply(&mut client, Step::Put, "", &key).await;
            apply(&mut client, hiding, "", &key).await;
            assert_eq!(send(&mut client, route, words(&format!("DEL {key}"))).await, "int(0)");
            survivors.extend(values(&grpc, &key).await.first().map(|_| key.clone()));
            keys.extend(matches!(hiding, Step::PutAndDelete).then_some(key));
        }
    }
    assert_eq!(survivors, [""; 0]);
    // Only `ANNULUS DEL` has found a key to delete.
    let mut messages = subscriber.on_message();
    let mut deleted = Vec::new();
    while let Ok(message) =
        tokio::time::timeout(Duration::from_secs(1), futures::StreamExt::next(&mut messages)).await
    {
        deleted.push(message.unwrap().get_payload::<String>().unwrap());
    }
    assert_eq!(deleted, keys);
}

/// Redis commands treat a key with only a hidden sibling as missing. A command that does nothing on a missing key
/// must not erase the sibling.
#[tokio::test(start_paused = true)]
async fn only_deletions_and_overwrites_remove_a_hidden_sibling() {
    let ring = start().await;
    let (mut client, grpc) = (ring.client(0).await, ring.grpc(0).await);
    let mut deleting = BTreeSet::new();
    for (number, call) in calls::load(&mut client).await.iter().enumerate() {
        let key_for = |key: &str| format!("{{tag}}{number}{key}");
        for key in call.keys() {
            apply(&mut client, Step::Put, key, &key_for(key)).await;
            apply(&mut client, Step::PutAndDelete, key, &key_for(key)).await;
        }
        send(&mut client, Route::Alone, call.arguments(key_for)).await;
        for key in call.keys().into_iter().map(key_for) {
            if !query::<bool>(&mut client, &format!("EXISTS {key}")).await && values(&grpc, &key).await.is_empty()
            {
                deleting.insert(call.name().to_owned());
            }
        }
    }
    // These commands store their empty result.
    deleting.retain(|name| !name.ends_with("store"));
    assert_eq!(
        Vec::from_iter(deleting),
        ["bitop", "del", "delex", "georadius", "georadiusbymember", "sort", "unlink"]
    );
}
