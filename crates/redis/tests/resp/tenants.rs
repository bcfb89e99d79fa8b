//! Tests the isolation of ACL users that are limited to a key prefix or to some databases. They must not even see the names of other
//! users' keys and channels.
//!
//! `connect` starts a server with an in-memory store, and opens a raw TCP connection to it. `exchange` sends a request on such a
//! connection, and asserts the next bytes received.

use crate::server::{TestServer, acl_file, connect, exchange, is_closed, open_connection};
use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, RedisResult, Value};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// `shop` and `ads` have the ACL rules that the operator adds for a namespace with a `keyPrefix`.
const USERS: &str = "user admin on >secret ~* &* +@all\n\
    user shop on >secret ~shop:* &shop:* +@all -@admin -flushall -flushdb -function -script|flush\n\
    user ads on >secret ~ads:* &ads:* +@all -@admin -flushall -flushdb -function -script|flush\n";

async fn login(server: &TestServer, user: &str) -> MultiplexedConnection {
    open_connection(&redis::Client::open(format!("redis://{user}:secret@{}", server.address)).unwrap()).await
}

async fn query<T: FromRedisValue>(client: &mut MultiplexedConnection, words: &[&str]) -> RedisResult<T> {
    redis::cmd(words[0]).arg(&words[1..]).query_async(client).await
}

async fn query_strings(client: &mut MultiplexedConnection, words: &[&str]) -> Vec<String> {
    query(client, words).await.unwrap()
}

#[tokio::test]
async fn listings_have_only_keys_that_the_user_may_read() {
    let (_directory, config) = acl_file(USERS);
    let (server, mut raw) = connect(config).await;
    let sets: String = (0..200).map(|number| format!("SET session:{{s}}{number} 1\r\n")).collect();
    let request = format!("AUTH admin secret\r\nSET shop:{{s}} 1\r\n{sets}");
    exchange(&mut raw, request.as_bytes(), &"+OK\r\n".repeat(202)).await;
    let (mut shop, own_keys) = (login(&server, "shop").await, ["shop:{s}"]);

    assert_eq!(query_strings(&mut shop, &["KEYS", "*"]).await, own_keys);
    let (mut cursor, mut scanned) = (String::from("0"), Vec::new());
    loop {
        let (next, keys): (String, Vec<String>) = query(&mut shop, &["SCAN", &cursor]).await.unwrap();
        scanned.extend(keys);
        cursor = next;
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(scanned, own_keys);
    for _ in 0..5 {
        assert_eq!(query_strings(&mut shop, &["RANDOMKEY"]).await, own_keys);
    }
    let slot = dynamo::token::slot(b"s").to_string();
    assert_eq!(query_strings(&mut shop, &["CLUSTER", "GETKEYSINSLOT", &slot, "10"]).await, own_keys);
    for script in ["return redis.call('keys', '*')", "return redis.call('scan', 0)[2]"] {
        assert_eq!(query_strings(&mut shop, &["EVAL", script, "0"]).await, own_keys);
    }
    let (listed,): (Vec<String>,) =
        redis::pipe().atomic().cmd("KEYS").arg("*").query_async(&mut shop).await.unwrap();
    assert_eq!(listed, own_keys);

    assert_eq!(query(&mut login(&server, "ads").await, &["RANDOMKEY"]).await, Ok(Value::Nil));
    assert_eq!(query_strings(&mut login(&server, "admin").await, &["KEYS", "*"]).await.len(), 201);
}

#[tokio::test]
async fn pubsub_reports_only_channels_that_the_user_may_use() {
    let (_directory, config) = acl_file(USERS);
    let (server, mut subscriber) = connect(config).await;
    let subscribe = |command| format!("{command} shop:a ads:a\r\n");
    let request = ["SUBSCRIBE", "SSUBSCRIBE", "PSUBSCRIBE"].map(subscribe).concat();
    subscriber.write_all(format!("AUTH admin secret\r\n{request}PING\r\n").as_bytes()).await.unwrap();
    let mut lines = BufReader::new(&mut subscriber).lines();
    while lines.next_line().await.unwrap().unwrap() != "pong" {}

    let mut shop = login(&server, "shop").await;
    for (list_command, count_command) in [("CHANNELS", "NUMSUB"), ("SHARDCHANNELS", "SHARDNUMSUB")] {
        assert_eq!(query_strings(&mut shop, &["PUBSUB", list_command]).await, ["shop:a"]);
        let counts = query_strings(&mut shop, &["PUBSUB", count_command, "shop:a", "ads:a"]).await;
        assert_eq!(counts, ["shop:a", "1", "ads:a", "0"]);
    }
    assert_eq!(query(&mut shop, &["PUBSUB", "NUMPAT"]).await, Ok(1));
    assert_eq!(query(&mut login(&server, "admin").await, &["PUBSUB", "NUMPAT"]).await, Ok(2));
}

#[tokio::test]
async fn commands_about_other_clients_are_refused() {
    let (_directory, config) = acl_file(USERS);
    let (server, _) = connect(config).await;
    let mut shop = login(&server, "shop").await;
    for line in [
        "CLIENT LIST",
        "CLIENT KILL ID 1",
        "CLIENT UNBLOCK 1",
        "SLOWLOG GET",
        "HOTKEYS GET",
        "ACL LIST",
        "ACL USERS",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        assert_eq!(query::<Value>(&mut shop, &words).await.unwrap_err().code(), Some("NOPERM"), "{line}");
    }
}

/// With such redirects, one tenant could flood another tenant's connection with invalidations until the server closes that connection.
#[tokio::test]
async fn invalidations_are_not_redirected_to_a_user_that_may_not_read_the_key() {
    let (_directory, config) = acl_file(USERS);
    let (server, mut ads) = connect(config).await;
    ads.write_all(b"HELLO 3 AUTH ads secret\r\nPING\r\n").await.unwrap();
    let mut lines = BufReader::new(&mut ads).lines();
    while lines.next_line().await.unwrap().unwrap() != "+PONG" {}
    let mut shop = TcpStream::connect(server.address).await.unwrap();
    // `ads` connected first, so its client ID is 1.
    let request = b"AUTH shop secret\r\nCLIENT TRACKING ON REDIRECT 1\r\nGET shop:a\r\nSET shop:a 1\r\n";
    exchange(&mut shop, request, "+OK\r\n+OK\r\n$-1\r\n+OK\r\n").await;
    // These exchanges fail if an invalidation arrives before either reply.
    for _ in 0..2 {
        exchange(&mut ads, b"PING\r\n", "+PONG\r\n").await;
    }
}

/// `app` may use only databases 1 and 2, because its second `db=` rule replaces the first.
const DATABASE_USERS: &str = "user admin on >secret ~* &* +@all\nuser app on >secret ~* &* +@all db=5 db=1,2\n";

/// The `db=` rule behaves as in Valkey 9.1. `app` starts in database 0.
#[tokio::test]
async fn a_user_is_limited_to_its_databases() {
    let (_directory, config) = acl_file(DATABASE_USERS);
    let (server, _) = connect(config).await;
    let (mut admin, mut app) = (login(&server, "admin").await, login(&server, "app").await);
    query::<()>(&mut admin, &["SET", "k", "of database 0"]).await.unwrap();
    for (line, is_allowed) in [
        ("PING", true),
        ("PUBLISH news x", true),
        ("GET k", false),
        ("KEYS *", false),
        ("DBSIZE", false),
        ("FLUSHDB", false),
        ("WATCH k", false),
        ("ANNULUS GET k", false),
        ("ANNULUS PUT k v", false),
        ("ANNULUS DEL k context", false),
        ("CLUSTER GETKEYSINSLOT 1 1", false),
        ("EVAL return 0", false),
        ("SELECT 5", false),
        ("SELECT 1", true),
        ("SET k 1", true),
        ("COPY k j DB 0", false),
        ("COPY k j DB 2", true),
        ("MOVE k 0", false),
        ("MOVE k 2", true),
        ("EVAL redis.call('select',0) 0", false),
        ("EVAL redis.call('select',2)redis.call('get','k') 0", true),
        ("EVAL redis.call('get','x')redis.call('select',0) 2 a b", false),
        ("EVAL redis.call('copy','a','b','db',0) 2 a b", false),
        ("MONITOR", false),
        ("FLUSHALL", false),
        ("FLUSHDB", true),
    ] {
        let reply = query::<Value>(&mut app, &line.split(' ').collect::<Vec<_>>()).await;
        let is_refused = reply.as_ref().is_err_and(|error| error.to_string().contains("database"));
        assert!(if is_allowed { reply.is_ok() } else { is_refused }, "{line}: {reply:?}");
    }
    assert_eq!(query(&mut admin, &["DBSIZE"]).await, Ok(1));
    assert!(query_strings(&mut admin, &["ACL", "LIST"]).await[1].contains(" db=1,2 "));

    let mut raw = TcpStream::connect(server.address).await.unwrap();
    let request = b"AUTH app secret\r\nMULTI\r\nSELECT 2\r\nGET k\r\nEXEC\r\n";
    exchange(&mut raw, request, "+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n$1\r\n1\r\n").await;
    let request = b"RESET\r\nAUTH app secret\r\nMULTI\r\nSELECT 99\r\nGET k\r\n";
    exchange(&mut raw, request, "+RESET\r\n+OK\r\n+OK\r\n+QUEUED\r\n-NOPERM").await;
}

#[tokio::test]
async fn keyspace_notifications_are_limited_to_the_databases_of_the_user() {
    let (_directory, config) = acl_file(DATABASE_USERS);
    let (server, mut app) = connect(config).await;
    let subscribed = "+OK\r\n*3\r\n$10\r\npsubscribe\r\n$11\r\n__keyevent*\r\n:1\r\n";
    exchange(&mut app, b"AUTH app secret\r\nPSUBSCRIBE __keyevent*\r\n", subscribed).await;
    let mut admin = login(&server, "admin").await;
    for line in ["SET hidden 1", "DEL hidden", "SELECT 1", "SET own 1", "DEL own"] {
        query::<Value>(&mut admin, &line.split(' ').collect::<Vec<_>>()).await.unwrap();
    }
    let event = "*4\r\n$8\r\npmessage\r\n$11\r\n__keyevent*\r\n$18\r\n__keyevent@1__:del\r\n$3\r\nown\r\n";
    exchange(&mut app, b"", event).await;
}

#[tokio::test]
async fn loss_of_a_database_closes_only_the_connections_that_use_it() {
    let (directory, config) = acl_file("user app on >secret ~* &* +@all\n");
    let (server, _) = connect(config).await;
    let open = async |request: &str, reply: &str| {
        let mut connection = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut connection, format!("AUTH app secret\r\n{request}").as_bytes(), &format!("+OK\r\n{reply}"))
            .await;
        connection
    };
    let mut idle = open("SELECT 3\r\n", "+OK\r\n").await;
    let mut blocked = open("BLPOP jobs 0\r\nMOVE k 4\r\n", "").await;
    let mut queueing = open("MULTI\r\nSET k 1\r\n", "+OK\r\n+QUEUED\r\n").await;
    let mut subscriber = open("SUBSCRIBE news\r\n", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    let affected = [
        open("SELECT 4\r\nBLPOP jobs 0\r\n", "+OK\r\n").await,
        open("SELECT 4\r\nBLPOP jobs 0\r\nRESET\r\nAUTH app secret\r\n", "+OK\r\n").await,
        open("SELECT 4\r\nWATCH k\r\nSELECT 0\r\n", "+OK\r\n+OK\r\n+OK\r\n").await,
        open("MULTI\r\nMOVE k 4\r\n", "+OK\r\n+QUEUED\r\n").await,
        open("MULTI\r\nSELECT 4\r\n", "+OK\r\n+QUEUED\r\n").await,
    ];

    std::fs::write(directory.path().join("users.acl"), "user app on >secret ~* &* +@all db=0,1,2,3\n").unwrap();
    for mut connection in affected {
        assert!(is_closed(&mut connection).await);
    }
    exchange(&mut idle, b"SELECT 4\r\n", "-NOPERM No permissions to access database\r\n").await;
    exchange(&mut idle, b"SELECT 0\r\nLPUSH jobs 1\r\nPUBLISH news x\r\n", "+OK\r\n:1\r\n:1\r\n").await;
    exchange(&mut blocked, b"", "*2\r\n$4\r\njobs\r\n$1\r\n1\r\n-NOPERM").await;
    exchange(&mut queueing, b"EXEC\r\n", "*1\r\n+OK\r\n").await;
    exchange(&mut subscriber, b"", "*3\r\n$7\r\nmessage\r\n").await;
}
