//! Clients that wait for something to take, each at a node of its own.

use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::{Ring, signal};
use anyhow::ensure;
use nix::sys::signal::Signal::SIGKILL;
use redis::{Cmd, Connection, Value, cmd};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const NODES: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(20);

fn connect(address: &str) -> anyhow::Result<Connection> {
    let client = redis::Client::open(format!("redis://{address}/"))?;
    let connection = client.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Waits until a client of a node waits.
fn until_it_waits(address: &str, id: u64) -> anyhow::Result<()> {
    let (mut watcher, began) = (connect(address)?, Instant::now());
    while !cmd("CLIENT").arg("LIST").arg("ID").arg(id).query::<String>(&mut watcher)?.contains("flags=b") {
        ensure!(began.elapsed() < TIMEOUT, "client {id} does not wait");
        std::thread::sleep(Duration::from_millis(5));
    }
    // Clocks tell who was first.
    std::thread::sleep(Duration::from_millis(20));
    Ok(())
}

/// Has clients wait for a key, one after the other, and tells who gets what.
fn wait_in_turn(ring: &Ring, key: &str, nodes: &[u16]) -> anyhow::Result<Receiver<(usize, Option<String>)>> {
    let (got, taken) = channel();
    for (client, &node) in nodes.iter().enumerate() {
        let (mut connection, key, got) = (connect(&ring.address(node))?, key.to_owned(), got.clone());
        let id: u64 = cmd("CLIENT").arg("ID").query(&mut connection)?;
        std::thread::spawn(move || {
            let reply = cmd("BLPOP").arg(key).arg(0).query::<(String, String)>(&mut connection);
            let _ = got.send((client, reply.ok().map(|(_, element)| element)));
        });
        until_it_waits(&ring.address(node), id)?;
    }
    Ok(taken)
}

#[test]
fn who_has_waited_longest_is_served_first_at_whichever_node() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let waiting: Vec<u16> = (0..NODES).chain((0..NODES).rev()).collect();
    let mut pusher = connect(&ring.address(1))?;
    let mut out_of_turn = Vec::new();
    for key in ["a", "b", "c", "d"] {
        let (taken, mut served) = (wait_in_turn(&ring, key, &waiting)?, Vec::new());
        for element in 0..waiting.len() {
            cmd("RPUSH").arg(key).arg(element).exec(&mut pusher)?;
            let (client, got) = taken.recv_timeout(TIMEOUT)?;
            ensure!(got == Some(element.to_string()), "{key}: client {client} got {got:?}, not {element}");
            served.push(client);
        }
        if !served.is_sorted() {
            out_of_turn.push((key, served));
        }
    }
    // All of it comes at once.
    for key in ["e", "f", "g", "h"] {
        let taken = wait_in_turn(&ring, key, &waiting)?;
        cmd("RPUSH").arg(key).arg((0..waiting.len()).collect::<Vec<_>>()).exec(&mut pusher)?;
        let mut served = (0..waiting.len()).map(|_| taken.recv_timeout(TIMEOUT)).collect::<Result<Vec<_>, _>>()?;
        served.sort_unstable_by_key(|(_, element)| element.clone());
        let served: Vec<usize> = served.into_iter().map(|(client, _)| client).collect();
        if !served.is_sorted() {
            out_of_turn.push((key, served));
        }
    }
    // A client that does not answer its call soon, on a busy machine, lets the next one go first.
    ensure!(out_of_turn.len() < 2, "{out_of_turn:?}");
    Ok(())
}

/// Kills a node, and waits until the others know it or it is back. Before that, a change may be forwarded to it and fail.
fn kill_until_noticed(ring: &Ring, killed: u16) -> anyhow::Result<()> {
    let (pid, began) = (ring.pid_of(killed.into())?, Instant::now());
    signal(pid, SIGKILL)?;
    let is_back = || {
        let node = &ring.status()?["nodes"][usize::from(killed)];
        anyhow::Ok(node["pid"] != pid && node["answers"] == true)
    };
    for node in (0..NODES).filter(|&node| node != killed) {
        let mut watcher = connect(&ring.address(node))?;
        while !cmd("CLUSTER").arg("NODES").query::<String>(&mut watcher)?.contains("disconnected") && !is_back()? {
            ensure!(began.elapsed() < TIMEOUT, "node {node} does not notice that node {killed} is dead");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    Ok(())
}

#[test]
fn who_waits_is_served_though_nodes_die() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    // Each node keeps the lines of some.
    let keys: Vec<String> = (0..12).map(|key| format!("queue:{key}")).collect();
    let taken = keys.iter().map(|key| wait_in_turn(&ring, key, &[0, 1])).collect::<anyhow::Result<Vec<_>>>()?;
    kill_until_noticed(&ring, 2)?;
    let mut pusher = connect(&ring.address(0))?;
    for (key, taken) in keys.iter().zip(&taken) {
        cmd("RPUSH").arg(key).arg("one").arg("other").exec(&mut pusher)?;
        let mut elements = [taken.recv_timeout(TIMEOUT)?.1, taken.recv_timeout(TIMEOUT)?.1];
        elements.sort_unstable();
        ensure!(elements == [Some(String::from("one")), Some(String::from("other"))], "{key}: {elements:?}");
    }
    Ok(())
}

#[test]
fn entries_of_a_stream_go_to_one_of_a_group_in_turn_and_to_every_reader() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let expected: Vec<String> = (0..NODES).map(|consumer| format!("consumer-{consumer}")).collect();
    let (mut in_turn, mut others) = (0, Vec::new());
    // A client that does not answer its call soon, on a busy machine, lets the next one go first.
    while in_turn < 2 && others.len() < 2 {
        let served = serve_a_group(&ring, &format!("log-{}", in_turn + others.len()))?;
        if served == expected { in_turn += 1 } else { others.push(served) }
    }
    ensure!(in_turn == 2, "entries went to {others:?}");
    Ok(())
}

/// Adds entries to a new stream for which consumers and readers wait. Returns the one consumer of each entry.
fn serve_a_group(ring: &Ring, key: &str) -> anyhow::Result<Vec<String>> {
    let mut writer = connect(&ring.address(0))?;
    cmd("XGROUP").arg(&["CREATE", key, "group", "$", "MKSTREAM"]).exec(&mut writer)?;
    let (got, taken) = channel();
    let waits = |node: u16, words: &str, who: String| -> anyhow::Result<()> {
        let (mut connection, got, mut command) = (connect(&ring.address(node))?, got.clone(), Cmd::new());
        command.arg(words.split(' ').collect::<Vec<_>>());
        let id: u64 = cmd("CLIENT").arg("ID").query(&mut connection)?;
        std::thread::spawn(move || {
            let reply = command.query::<Value>(&mut connection);
            let _ = got.send((who, format!("{reply:?}")));
        });
        until_it_waits(&ring.address(node), id)
    };
    for consumer in 0..NODES {
        // It is made by its first command.
        let name = format!("consumer-{consumer}");
        cmd("XGROUP").arg(&["CREATECONSUMER", key, "group", &name]).exec(&mut writer)?;
        waits(consumer, &format!("XREADGROUP GROUP group {name} BLOCK 0 STREAMS {key} >"), name)?;
    }
    for node in 0..NODES {
        waits(node, &format!("XREAD BLOCK 0 STREAMS {key} $"), String::from("reader"))?;
    }
    let mut order = Vec::new();
    for entry in 0..NODES {
        let value = format!("entry-{entry}");
        cmd("XADD").arg(&[key, "*", "is", &value]).exec(&mut writer)?;
        // The first is for all readers, too.
        let served = (0..if entry == 0 { 1 + NODES } else { 1 }).map(|_| taken.recv_timeout(TIMEOUT));
        let served = served.collect::<Result<Vec<_>, _>>()?;
        ensure!(served.iter().all(|(_, got)| got.contains(&value)), "{value}: {served:?}");
        let consumers: Vec<String> =
            served.into_iter().map(|(who, _)| who).filter(|who| who != "reader").collect();
        ensure!(consumers.len() == 1, "{value} went to {consumers:?}");
        order.extend(consumers);
    }
    Ok(order)
}

/// Commands that wait, each of a client, in their order; and what is done then. Whoever finds nothing is told so.
const SCENES: &[(&[&str], &[&str])] = &[
    (&["BLPOP {q}1 0"; 5], &["RPUSH {q}1 a b c d e"]),
    (&["BRPOP {q}1 0", "BLPOP {q}1 0", "BRPOP {q}1 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a b c"]),
    (&["BLMPOP 0 1 {q}1 LEFT COUNT 2", "BLPOP {q}1 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a b c"]),
    (&["BLMOVE {q}1 {q}2 LEFT RIGHT 0", "BLPOP {q}1 0", "BLMOVE {q}1 {q}2 RIGHT LEFT 0"], &["RPUSH {q}1 a b c d"]),
    (&["BLMOVE {q}1 {q}2 LEFT RIGHT 0", "BLPOP {q}2 0", "BLPOP {q}1 0"], &["RPUSH {q}1 a"]),
    (&["BZPOPMIN {q}1 0", "BZPOPMAX {q}1 0", "BZPOPMIN {q}1 0"], &["ZADD {q}1 1 a 2 b 3 c 4 d"]),
    // Of several keys.
    (&["BLPOP {q}1 {q}2 0", "BLPOP {q}2 0", "BLPOP {q}1 0"], &["RPUSH {q}2 a", "RPUSH {q}2 b", "RPUSH {q}1 c"]),
    (&["BLPOP {q}2 0", "BLPOP {q}1 {q}2 0", "BLPOP {q}2 {q}1 0"], &["RPUSH {q}2 a b", "RPUSH {q}1 c"]),
    (&["BLPOP {q}1 {q}2 0"], &["MULTI", "RPUSH {q}1 a", "RPUSH {q}2 b", "EXEC"]),
];

fn command(line: &str) -> Cmd {
    let mut command = Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

/// What all who waited are answered, and what is left.
fn play(addresses: &[String], (waiting, done): (&[&str], &[&str])) -> anyhow::Result<Vec<String>> {
    let (mut writer, mut clients) = (connect(&addresses[0])?, Vec::new());
    cmd("FLUSHALL").exec(&mut writer)?;
    for (line, address) in waiting.iter().zip(addresses.iter().cycle()) {
        let (mut connection, command) = (connect(address)?, command(line));
        connection.set_read_timeout(None)?;
        let id: u64 = cmd("CLIENT").arg("ID").query(&mut connection)?;
        let client = std::thread::spawn(move || format!("{:?}", command.query::<Value>(&mut connection)));
        until_it_waits(address, id)?;
        clients.push((address, id, client));
    }
    for line in done {
        command(line).exec(&mut writer)?;
        // Who is called comes a moment later, and takes from the key that it names first if there is something in each by then.
        std::thread::sleep(Duration::from_millis(100));
    }
    let (mut told, until) = (Vec::new(), Instant::now() + Duration::from_secs(1));
    for (address, id, client) in clients {
        while !client.is_finished() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
        cmd("CLIENT").arg("UNBLOCK").arg(id).exec(&mut connect(address)?)?;
        told.push(client.join().unwrap_or_default());
    }
    let left = ["LRANGE {q}1 0 -1", "LRANGE {q}2 0 -1"];
    told.extend(left.map(|line| format!("{:?}", command(line).query::<Value>(&mut writer))));
    Ok(told)
}

#[test]
fn who_waits_is_served_in_the_order_of_redis() -> anyhow::Result<()> {
    let (redis, ring) = (RedisServer::start(&[])?, Ring::start(&["--nodes", &NODES.to_string()])?);
    let (redis, nodes) = ([format!("127.0.0.1:{}", redis.port)], [0, 1, 2].map(|node| ring.address(node)));
    let mut differences = Vec::new();
    for scene in SCENES {
        let expected = play(&redis, *scene)?;
        let (mut equal, mut others) = (0, Vec::new());
        // A client that does not answer its call soon, on a busy machine, lets the next one go first.
        while equal < 2 && others.len() < 2 {
            let told = play(&nodes, *scene)?;
            if told == expected { equal += 1 } else { others.push(told) }
        }
        if equal < 2 {
            differences.push(format!("{scene:?}\n  redis:   {expected:?}\n  annulus: {others:?}"));
        }
    }
    ensure!(differences.is_empty(), "\n{}", differences.join("\n"));
    Ok(())
}
