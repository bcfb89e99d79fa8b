//! When a node restarts, the sidecar moves its connections to another node. Everything that a connection has done
//! stays in effect.

use super::{Sidecar, WAIT_TIMEOUT, eventually, node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::{Ring, signal};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Shuts a node down, and waits until its supervisor has started it again.
fn restart(ring: &Ring, node: usize) -> anyhow::Result<()> {
    let (pid, started) = (ring.pid_of(node)?, Instant::now());
    signal(pid, Signal::SIGTERM)?;
    while !ring.pid_of(node).is_ok_and(|new| new != pid) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "node {node} has not restarted");
        std::thread::sleep(Duration::from_millis(50));
    }
    std::thread::sleep(Duration::from_secs(3));
    Ok(())
}

/// Receives the messages of two publishers, and returns how many each has sent. Fails if one is missing or repeated.
fn receive_all(
    connection: &mut redis::Connection,
    is_pattern: bool,
    ready: &std::sync::Barrier,
) -> anyhow::Result<[u64; 2]> {
    let (mut subscription, mut next, mut ended) = (connection.as_pubsub(), [0; 2], 0);
    let subscribed =
        if is_pattern { subscription.psubscribe("news.*") } else { subscription.subscribe(&["news.0", "news.1"]) };
    ready.wait();
    subscribed?;
    subscription.set_read_timeout(Some(WAIT_TIMEOUT))?;
    while ended < next.len() {
        let message = subscription.get_message()?;
        let publisher = usize::from(message.get_channel_name() == "news.1");
        match message.get_payload::<String>()?.trim_end().parse::<u64>() {
            Ok(number) => ensure!(
                number == std::mem::replace(&mut next[publisher], number + 1),
                "{number} is out of sequence"
            ),
            Err(_) => ended += 1,
        }
        // Requests are in flight during some of the moves.
        if next[publisher] % 5 == 0 {
            subscription.subscribe("other")?;
        }
    }
    Ok(next)
}

#[test]
#[ignore = "slow: make unit-system"]
fn subscribers_get_every_message_exactly_once_during_a_rolling_restart() -> anyhow::Result<()> {
    const SUBSCRIBERS: usize = 6;
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let (is_done, ready) = (AtomicBool::new(false), std::sync::Barrier::new(SUBSCRIBERS + 1));
    let mut connections = (0..SUBSCRIBERS).map(|_| sidecar.connect()).collect::<Result<Vec<_>, _>>()?;
    let publish = |channel: &str| {
        let (mut connection, mut count) = (sidecar.connect()?, 0);
        while !is_done.load(Relaxed) {
            // Large messages are first offered to the other nodes.
            let payload = format!("{count}{}", " ".repeat(if count % 3 == 0 { 2000 } else { 0 }));
            redis::cmd("PUBLISH").arg(channel).arg(payload).exec(&mut connection)?;
            count += 1;
            std::thread::sleep(Duration::from_millis(2));
        }
        redis::cmd("PUBLISH").arg(channel).arg("end").exec(&mut connection)?;
        anyhow::Ok(count)
    };
    std::thread::scope(|scope| {
        let ready = &ready;
        let subscribe = |(index, connection)| scope.spawn(move || receive_all(connection, index % 2 == 0, ready));
        let subscribers = Vec::from_iter(connections.iter_mut().enumerate().map(subscribe));
        ready.wait();
        let publishers = ["news.0", "news.1"].map(|channel| scope.spawn(move || publish(channel)));
        let restarted = (0..3).try_for_each(|node| restart(&ring, node));
        is_done.store(true, Relaxed);
        let [first, second] = publishers.map(|publisher| publisher.join().ok().context("a publisher panicked")?);
        let published = [first?, second?];
        for subscriber in subscribers {
            ensure!(subscriber.join().ok().context("a subscriber panicked")?? == published);
        }
        restarted
    })
}

/// Subscribes in RESP3, and returns the connection with the number of its node.
fn subscribe(sidecar: &Sidecar, channels: &[String]) -> anyhow::Result<(redis::Connection, usize)> {
    let mut connection =
        redis::Client::open(format!("redis://localhost:{}/?protocol=resp3", sidecar.port))?.get_connection()?;
    let (node, _) = node_and_client_id(&mut connection)?;
    connection.subscribe_resp3(channels)?;
    Ok((connection, node.into()))
}

#[test]
#[ignore = "slow: make unit-system"]
fn subscriber_moves_with_thousands_of_channels() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let channels = Vec::from_iter((0..6000).map(|number| format!("socket.io#/#room:{number:036}#")));
    let (mut subscriber, node) = subscribe(&sidecar, &channels)?;
    redis::cmd("PING").exec(&mut subscriber)?;
    restart(&ring, node)?;
    let client: String = redis::cmd("CLIENT").arg("INFO").query(&mut subscriber)?;
    ensure!(client.contains(" sub=6000 "), "{client}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn subscriber_keeps_the_settings_that_it_changes_after_subscribing() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let (mut subscriber, mut node) = subscribe(&sidecar, &[String::from("news")])?;
    for (name, database) in [("first", 1), ("second", 2)] {
        redis::cmd("CLIENT").arg("SETNAME").arg(name).exec(&mut subscriber)?;
        redis::cmd("SELECT").arg(database).exec(&mut subscriber)?;
        ensure!(redis::cmd("SELECT").arg(99).exec(&mut subscriber).is_err());
        restart(&ring, node)?;
        let client: String = redis::cmd("CLIENT").arg("INFO").query(&mut subscriber)?;
        let fields = [format!("name={name}"), format!("db={database}"), String::from("sub=1")];
        ensure!(fields.iter().all(|field| client.split(' ').any(|found| found == field)), "{client}");
        node = node_and_client_id(&mut subscriber)?.0.into();
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn blocked_read_gets_the_first_entry_that_is_added_while_it_moves() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let (mut reader, mut writer) = (sidecar.connect()?, sidecar.connect()?);
    let node = node_and_client_id(&mut reader)?.0;
    ensure!(node_and_client_id(&mut writer)?.0 != node);
    let blocked = std::thread::spawn(move || {
        redis::cmd("XREAD")
            .arg(&["BLOCK", "10000", "COUNT", "1", "STREAMS", "stream", "$"])
            .query::<redis::Value>(&mut reader)
    });
    let is_blocked = |writer: &mut redis::Connection| {
        redis::cmd("CLIENT").arg("LIST").query::<String>(writer).map(|list| list.contains("cmd=xread"))
    };
    while !eventually("cannot list the clients", || is_blocked(&mut writer))? {}
    std::thread::sleep(Duration::from_millis(500));
    // Pause the sidecar, so that it cannot replay the read until the entry exists.
    let sidecar_pid = sidecar.process.id().cast_signed();
    let other_sidecar = Sidecar::start(&ring)?;
    signal(sidecar_pid, Signal::SIGSTOP)?;
    let added = restart(&ring, node.into()).and_then(|()| {
        Ok(redis::cmd("XADD").arg(&["stream", "7-0", "a", "b"]).exec(&mut other_sidecar.connect()?)?)
    });
    signal(sidecar_pid, Signal::SIGCONT)?;
    added?;
    let reply = format!("{:?}", blocked.join().ok().context("the reader panicked")??);
    ensure!(reply.contains("7-0"), "{reply}");
    Ok(())
}
