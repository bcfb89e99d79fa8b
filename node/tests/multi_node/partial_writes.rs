//! Some error prefixes promise that nothing was written. If a part of the request has nevertheless taken effect,
//! the error message must say so.

use super::calls::{self, Route, create_sample, send, to_text, words};
use super::siblings::cut_off;
use super::virtual_time::{VirtualRing, command, query};
use annulus_replication::storage::DiskSpace;
use dynamo::ring::Quorums;
use futures::StreamExt;
use redis::aio::MultiplexedConnection;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The end of the message of such an error.
const TOOK_EFFECT: &str = "took effect";
/// The hash tag of the keys whose replicas get full disks.
const FULL: &str = "full";

/// Six nodes, so that two preference lists can be disjoint.
fn new_ring() -> VirtualRing {
    let mut ring = VirtualRing::with_quorums(6, 64, Quorums { sloppy: false, ..Quorums::default() });
    ring.limits.disk_reserve_bytes = 1 << 20;
    // A node checks a disk with ample space less often.
    ring.engines
        .iter()
        .for_each(|engine| engine.set_disk(DiskSpace { bytes_free: 64 << 20, bytes_total: 1 << 30 }));
    ring
}

async fn start() -> VirtualRing {
    let mut ring = new_ring();
    ring.start().await;
    ring
}

/// Returns a hash tag that has no replica in common with `other`.
fn tag_apart_from(ring: &VirtualRing, other: &str) -> String {
    let is_apart = |tag: &String| ring.replicas(tag).iter().all(|node| !ring.replicas(other).contains(node));
    (0..).map(|number| format!("tag{number}")).find(is_apart).unwrap()
}

async fn fill_disks(ring: &VirtualRing, tag: &str) {
    for node in ring.replicas(tag) {
        ring.engines[node].set_disk(DiskSpace { bytes_free: 0, bytes_total: 1 << 30 });
    }
    sleep(Duration::from_secs(3)).await;
    // A node finds out that its disk is full when it next commits.
    run(&mut ring.client(ring.replicas(tag)[0]).await, &format!("SET {{{tag}}}probe 1")).await;
    sleep(Duration::from_secs(3)).await;
}

async fn run(client: &mut MultiplexedConnection, line: &str) -> String {
    send(client, Route::Alone, words(line)).await
}

#[tokio::test(start_paused = true)]
async fn every_command_with_several_keys_says_whether_it_has_written_some() {
    let ring = start().await;
    let (free, mut client) = (tag_apart_from(&ring, FULL), ring.client(ring.outsider(FULL)).await);
    let mut calls = calls::load(&mut client).await;
    calls.retain(|call| call.keys().len() > 1);
    // In each case, the replicas of one of the call's keys are full.
    let cases =
        Vec::from_iter(calls.iter().flat_map(|call| call.keys().into_iter().map(move |full| (call, full))));
    let cases = cases.iter().flat_map(|&(call, full)| call.routes().iter().map(move |&route| (call, full, route)));
    let cases = Vec::from_iter(cases.filter(|(.., route)| *route != Route::Pipeline).enumerate());
    let key_for =
        |number, full: &str, key: &str| format!("{{{}}}{number}{key}", if key == full { FULL } else { &free });
    for &(number, (call, full, _)) in &cases {
        for key in call.keys() {
            create_sample(&mut client, key, &key_for(number, full, key)).await;
        }
    }
    fill_disks(&ring, FULL).await;
    let mut partial = Vec::new();
    for &(number, (call, full, route)) in &cases {
        let dump = async |client: &mut MultiplexedConnection| {
            let mut dumps = Vec::new();
            for key in call.keys() {
                dumps.push(run(client, &format!("DUMP {}", key_for(number, full, key))).await);
            }
            dumps
        };
        let before = dump(&mut client).await;
        let reply = send(&mut client, route, call.arguments(|key| key_for(number, full, key))).await;
        if reply.ends_with(TOOK_EFFECT) {
            assert!(reply.starts_with("-DISKFULL") && route == Route::Alone, "{}, {route:?}: {reply}", call.line);
            partial.push(call.name());
        } else if reply.starts_with("-DISKFULL") {
            assert_eq!(dump(&mut client).await, before, "{}, {full}, {route:?}: {reply}", call.line);
        }
    }
    partial.dedup();
    assert_eq!(partial, ["del", "unlink", "mset", "msetex"]);

    let reply = run(&mut client, &format!("MSETEX 2 {{{free}}}a 1 {{full}}b 1 KEEPTTL")).await;
    assert!(reply.starts_with("-DISKFULL") && reply.ends_with(TOOK_EFFECT), "{reply}");
    let reply = run(&mut client, "MSET {full}a 1 {full}b 1").await;
    assert!(reply.starts_with("-DISKFULL") && !reply.ends_with(TOOK_EFFECT), "{reply}");
}

#[tokio::test(start_paused = true)]
async fn refusal_of_some_keys_does_not_hide_the_unknown_outcome_of_another() {
    let ring = start().await;
    let other = tag_apart_from(&ring, FULL);
    let [reachable, unreachable @ ..] = ring.replicas(&other);
    fill_disks(&ring, FULL).await;
    cut_off(&ring, &unreachable).await;
    let refused = String::from_iter((0..50).map(|number| format!(" {{full}}{number} 1")));
    let reply = run(&mut ring.client(reachable).await, &format!("MSET {other} 1{refused}")).await;
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
}

#[tokio::test(start_paused = true)]
async fn subscriber_does_not_silently_miss_the_events_of_a_partial_mset() {
    let ring = start().await;
    let (free, node) = (tag_apart_from(&ring, FULL), ring.outsider(FULL));
    let (mut client, mut subscriber) = (ring.client(node).await, ring.subscriber(node).await);
    query::<()>(&mut client, "CONFIG SET notify-keyspace-events E$").await;
    fill_disks(&ring, FULL).await;
    subscriber.subscribe("__keyevent@0__:set").await.unwrap();
    let reply = run(&mut client, &format!("MSET {free} 1 {FULL} 1")).await;
    assert!(reply.starts_with("-DISKFULL"), "{reply}");
    let event_or_disconnection = timeout(Duration::from_secs(10), subscriber.on_message().next()).await;
    assert!(event_or_disconnection.is_ok());
}

/// Returns two hash tags whose replicas together are all nodes.
fn halves() -> [String; 2] {
    [FULL.to_owned(), tag_apart_from(&new_ring(), FULL)]
}

#[tokio::test(start_paused = true)]
async fn script_flush_says_that_it_has_deleted_some_scripts() {
    let mut script_flushes = Vec::new();
    for full in halves() {
        let mut ring = new_ring();
        ring.start().await;
        let mut client = ring.client(ring.outsider(&full)).await;
        for number in 0..20 {
            query::<()>(&mut client, &format!("SCRIPT LOAD return({number})")).await;
        }
        fill_disks(&ring, &full).await;
        script_flushes.push(run(&mut client, "SCRIPT FLUSH").await);
    }
    // The first deletion succeeds if the other half of the nodes is full.
    assert_eq!(
        script_flushes.iter().filter(|reply| reply.ends_with(TOOK_EFFECT)).count(),
        1,
        "{script_flushes:?}"
    );
}

/// Executes `first` and a write to a full disk in a transaction, and returns the reply of `EXEC`.
async fn exec_with_full_disk(ring: &VirtualRing, full: &str, first: &redis::Cmd) -> String {
    let mut pipeline = redis::pipe();
    pipeline.cmd("MULTI").add_command(first.clone()).cmd("INCR").arg(full).cmd("EXEC");
    to_text(&ring.client(ring.outsider(full)).await.send_packed_commands(&pipeline, 0, 4).await.unwrap()[3])
}

#[tokio::test(start_paused = true)]
async fn failed_exec_says_whether_it_has_written() {
    const LIBRARY: &str = "#!lua name=loaded\nredis.register_function('one', function() return 1 end)";
    let mut loads = 0;
    for full in halves() {
        let ring = start().await;
        fill_disks(&ring, &full).await;
        // `DBSIZE` splits the `EXEC` into parts.
        for first in ["PING", "DBSIZE", "SCRIPT HELP", "CONFIG SET slowlog-max-len 5"] {
            let reply = exec_with_full_disk(&ring, &full, &command(first)).await;
            assert!(reply.contains("-DISKFULL") && !reply.contains(TOOK_EFFECT), "{first}: {reply}");
        }
        // A library is loaded before the transaction, unless its own replicas are full.
        let reply = exec_with_full_disk(&ring, &full, command("FUNCTION LOAD").arg(LIBRARY)).await;
        let is_loaded = run(&mut ring.client(0).await, "FUNCTION LIST").await.contains("loaded");
        assert!(reply.starts_with("-DISKFULL") && (reply.ends_with(TOOK_EFFECT) || !is_loaded), "{reply}");
        loads += usize::from(is_loaded);
        let reply = exec_with_full_disk(&ring, &full, &command("CONFIG SET notify-keyspace-events Kg")).await;
        let is_set = run(&mut ring.client(0).await, "CONFIG GET notify-keyspace-events").await.contains('g');
        assert!(reply.starts_with("-DISKFULL") && (reply.ends_with(TOOK_EFFECT) || !is_set), "{reply}");
    }
    assert!(loads > 0);
}

#[tokio::test(start_paused = true)]
async fn failed_script_says_whether_it_has_written() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.value_bytes_max = 20_000;
    ring.start().await;
    let mut client = ring.client(0).await;
    let write = "redis.call('incr', 'counter')";
    for (number, (body, has_note, is_written)) in [
        (format!("{write} error('failed')"), true, true),
        (format!("{write} redis.call('lpush', 'counter', 1)"), true, true),
        (format!("{write} redis.call('set', 'k', string.rep('x', 20001))"), true, true),
        // Outside a script, the error of this command says that nothing was written.
        (format!("{write} redis.call('xgroup', 'create', 's', string.rep('x', 2^23), 0, 'mkstream')"), true, true),
        (String::from("redis.call('get', 'counter') redis.call('del', 'missing') error('failed')"), false, false),
        // The failed command's own writes are undone.
        (String::from("redis.call('mset', 'counter', 0, 'k', string.rep('x', 20001))"), false, false),
        // An error that the script returns is its result, which its callers may compare.
        (format!("{write} return redis.error_reply('LOCKED')"), false, true),
    ]
    .into_iter()
    .enumerate()
    {
        let library = format!("#!lua name=l{number}\nredis.register_function('f{number}', function() {body} end)");
        command("FUNCTION LOAD").arg(library).exec_async(&mut client).await.unwrap();
        let eval = vec![b"EVAL".to_vec(), body.clone().into_bytes(), b"0".to_vec()];
        for arguments in [eval, words(&format!("FCALL f{number} 0"))] {
            for route in [Route::Alone, Route::Pipeline, Route::Multi] {
                let before = run(&mut client, "GET counter").await;
                let reply = send(&mut client, route, arguments.clone()).await;
                assert!(reply.starts_with('-') && !reply.contains("nothing was written"), "{body}: {reply}");
                assert_eq!(reply.ends_with(TOOK_EFFECT), has_note, "{body}: {reply}");
                assert_eq!(run(&mut client, "GET counter").await != before, is_written, "{body}");
            }
        }
    }
}
