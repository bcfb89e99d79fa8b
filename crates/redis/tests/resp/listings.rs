//! Tests `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY` and flushes in transactions and scripts.

use crate::transcript::Client;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;

/// Executes commands, which are separated by commas, as one transaction, and returns the reply to `EXEC`.
async fn exec(client: &mut Client, commands: &str) -> String {
    client.query("MULTI").await;
    for command in commands.split(", ") {
        assert_eq!(client.query(command).await, "QUEUED", "{command}");
    }
    let transactions = client.server.store.transactions.load(SeqCst);
    let reply = client.query("EXEC").await;
    assert!(client.server.store.transactions.load(SeqCst) - transactions <= 2, "{commands}");
    assert_eq!(client.server.front_metrics.non_atomic_execs.load(SeqCst), 0, "{commands}");
    reply
}

#[tokio::test]
async fn listings_of_a_transaction_include_its_writes_and_deletions() {
    let mut client = Client::new().await;
    client.query("SET old 1").await;
    for (commands, expected) in [
        ("DBSIZE, KEYS *, RANDOMKEY, SCAN 0", "(:1 (old) old (0 (old)))"),
        ("SET old 2, DBSIZE, KEYS *, SCAN x", "(OK :1 (old) -ERR invalid cursor)"),
        ("SET new 1, DBSIZE, KEYS n*, KEYS x*, SCAN 0 MATCH n*", "(OK :2 (new) () (0 (new)))"),
        ("DEL new, RPUSH new 1, SCAN 0 TYPE list, SCAN 0 TYPE string", "(:1 :1 (0 (new)) (0 (old)))"),
        ("SELECT 1, SET other 1, DBSIZE, KEYS *, SELECT 0, DBSIZE", "(OK OK :1 (other) OK :2)"),
        // Whichever key the node has chosen in advance, one of these deletes it.
        ("DEL new, RANDOMKEY, SET new 1, DEL old, RANDOMKEY", "(:1 old OK :1 new)"),
        ("DEL new, RANDOMKEY, DBSIZE, KEYS *", "(:1 nil :0 ())"),
    ] {
        assert_eq!(exec(&mut client, commands).await, expected, "{commands}");
    }
}

#[tokio::test]
async fn each_randomkey_of_a_transaction_chooses_again() {
    let mut client = Client::new().await;
    client.query(&format!("MSET{}", String::from_iter((0..200).map(|key| format!(" {key} 1"))))).await;
    let reply = exec(&mut client, &["RANDOMKEY"; 20].join(", ")).await;
    assert!(BTreeSet::from_iter(reply.trim_matches(['(', ')']).split(' ')).len() > 5, "{reply}");
}

#[tokio::test]
async fn listings_of_a_script_include_its_writes_and_deletions() {
    let transcript = r#"
        SET old 1 => OK
        EVAL "redis.call('SET', 'new', 1) return {redis.call('KEYS', 'n*'), redis.call('DBSIZE')}" 0 => ((new) :2)
        EVAL "redis.call('DEL', 'old', 'new') redis.call('SET', 'a', 1) return redis.call('SCAN', 0)" 0 => (0 (a))
        EVAL "return redis.call('FLUSHDB')" 0 => -ERR This Redis command is not allowed from script…"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn scan_returns_each_key_that_its_script_has_created() {
    let mut client = Client::new().await;
    let script = "for i = 1, 100 do redis.call('SET', ARGV[1] .. i, 1) end
        local cursor, count = 0, 0
        repeat
            local page = redis.call('SCAN', cursor)
            cursor, count = tonumber(page[1]), count + #page[2]
        until cursor == 0
        return count";
    assert_eq!(client.query(&format!("EVAL \"{script}\" 0 first:")).await, ":100");
    assert_eq!(client.query(&format!("EVAL \"{script}\" 0 second:")).await, ":200");
}

#[tokio::test]
async fn flush_in_a_transaction_removes_the_earlier_values_of_its_databases() {
    let mut client = Client::new().await;
    exec(&mut client, "SET read 1, SET unread 1, SELECT 1, SET other 1, SELECT 0").await;
    for (commands, expected) in [
        ("FLUSHDB now, DBSIZE", "(-ERR syntax error :2)"),
        (
            "GET read, SET written 1, FLUSHDB, MGET read unread written, DBSIZE, INCR unread, KEYS *, DBSIZE",
            "(1 OK OK (nil nil nil) :0 :1 (unread) :1)",
        ),
        ("KEYS *, SELECT 1, KEYS *, SELECT 0", "((unread) OK (other) OK)"),
        ("FLUSHALL ASYNC, RANDOMKEY", "(OK nil)"),
        ("DBSIZE, SELECT 1, DBSIZE", "(:0 OK :0)"),
    ] {
        assert_eq!(exec(&mut client, commands).await, expected, "{commands}");
    }
}
