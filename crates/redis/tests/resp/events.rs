//! Keyspace events cost nothing while no client is subscribed to them.
//!
//! A single-key write such as `INCR` normally takes a fast path. To produce events, it must run as a *program*: a general
//! transaction, which `MemoryStore` counts in `transactions`. `exchange` sends a request and asserts how the reply starts.

use crate::memory::MemoryStore;
use crate::server::{acl_file, exchange, serve};
use crate::transcript::Client;
use annulus_redis::config::Limits;
use std::sync::atomic::Ordering::SeqCst;
use tokio::net::TcpStream;

#[tokio::test]
async fn change_runs_as_a_program_only_if_events_have_subscribers() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let connect = async || TcpStream::connect(server.address).await.unwrap();
    let (mut client, mut expiry_subscriber, mut subscriber) = (connect().await, connect().await, connect().await);
    let programs = || server.store.transactions.load(SeqCst);
    exchange(&mut client, b"CONFIG SET notify-keyspace-events KEA\r\nINCR a\r\n", "+OK\r\n:1\r\n").await;
    let confirmation =
        |kind: &str, name: &str| format!("*3\r\n${}\r\n{kind}\r\n${}\r\n{name}\r\n:1\r\n", kind.len(), name.len());
    // Commands never cause `expired` events, so this subscription does not turn writes into programs.
    let name = "__keyevent@*__:expired";
    exchange(
        &mut expiry_subscriber,
        format!("PSUBSCRIBE {name}\r\n").as_bytes(),
        &confirmation("psubscribe", name),
    )
    .await;
    exchange(&mut client, b"INCR a\r\nSET b 1\r\n", ":2\r\n+OK\r\n").await;
    assert_eq!(programs(), 0);
    let name = "__keyspace@0__:a";
    exchange(&mut subscriber, format!("SUBSCRIBE {name}\r\n").as_bytes(), &confirmation("subscribe", name)).await;
    exchange(&mut client, b"INCR a\r\nSET b 1\r\n", ":3\r\n+OK\r\n").await;
    assert_eq!(programs(), 1);
    let event = "*3\r\n$7\r\nmessage\r\n$16\r\n__keyspace@0__:a\r\n$6\r\nincrby\r\n";
    exchange(&mut subscriber, b"", event).await;
}

#[tokio::test]
async fn notify_keyspace_events_is_configured_as_in_redis() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    let get = b"CONFIG GET notify-keyspace-events\r\n";
    let config_reply =
        |flags: &str| format!("*2\r\n$22\r\nnotify-keyspace-events\r\n${}\r\n{flags}\r\n", flags.len());
    exchange(&mut client, get, &config_reply("")).await;
    exchange(&mut client, b"CONFIG SET notify-keyspace-events KEA\r\n", "+OK\r\n").await;
    exchange(&mut client, get, &config_reply("AKE")).await;
    exchange(&mut client, b"CONFIG SET notify-keyspace-events KEq\r\n", "-ERR CONFIG SET failed").await;
}

#[tokio::test]
async fn changed_fields_are_published_to_users_that_may_read_the_key() {
    let (_directory, limits) =
        acl_file("user default on nopass ~* &* +@all\nuser reader on >secret ~h ~*a &* +@all\n");
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    let mut subscriber = TcpStream::connect(client.server.address).await.unwrap();
    let confirmation = "+OK\r\n*3\r\n$10\r\npsubscribe\r\n$6\r\n__sub*\r\n:1\r\n";
    exchange(&mut subscriber, b"AUTH reader secret\r\nPSUBSCRIBE __sub*\r\n", confirmation).await;
    let transcript = "
        HSET h unreported 1 => :1
        CONFIG SET notify-keyspace-events Th => OK
        HSET hidden a 1 => :1
        HSET h a 1 bb 2 => :2
        HINCRBY h a 1 => :2
        HEXPIRE h 100 FIELDS 2 missing a => (:-2 :1)
        HPERSIST h FIELDS 2 a bb => (:1 :-1)
        HDEL h missing bb => :1";
    client.check(transcript).await;
    for (event, fields) in
        [("hset", "1:a,2:bb"), ("hincrby", "1:a"), ("hexpire", "1:a"), ("hpersist", "1:a"), ("hdel", "2:bb")]
    {
        let words = ["pmessage", "__sub*", &format!("__subkeyevent@0__:{event}"), &format!("1:h|{fields}")];
        let words = words.map(|word| format!("${}\r\n{word}\r\n", word.len()));
        exchange(&mut subscriber, b"", &format!("*4\r\n{}", words.concat())).await;
    }
}
