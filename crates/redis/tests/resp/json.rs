//! The `JSON.*` commands. `tests/compat` also runs the JSON tests of other projects.

use crate::memory::MemoryStore;
use crate::server::{acl_file, exchange};
use crate::transcript::{Client, command};
use annulus_redis::config::Limits;
use tokio::net::TcpStream;

#[tokio::test]
async fn nodes_are_set_read_and_deleted() {
    let transcript = r#"
        JSON.SET k $.a 1 => -ERR new objects must be created at the root
        JSON.SET k $ 1 XX => nil
        JSON.SET k $ {"b":2.0,"a":{"b":[1]}} NX => OK
        JSON.SET k . 1 NX => nil
        JSON.SET k $ {"a":} => -ERR expected value at line 1 column 6
        JSON.SET k $ [1] FORMAT JSON => -ERR ANNULUS unsupported: 'json.set format'…
        JSON.GET k $ => [{"b":2.0,"a":{"b":[1]}}]
        JSON.GET k b .a.b b => {"b":2.0,".a.b":[1]}
        JSON.GET k $..b c => {"$..b":[2.0,[1]],"c":[]}
        JSON.GET k b c => -ERR Path 'c' does not exist
        JSON.GET k INDENT - NEWLINE | SPACE _ a => {|-"b":_[|--1|-]|}
        JSON.SET k $.x.y 1 => nil
        JSON.SET k $..x 1 => -ERR wrong static path
        JSON.SET k $.a.b[1] 1 => -ERR array index out of range
        JSON.SET k $.c "é" => OK
        JSON.MERGE k $ {"b":null,"a":{"n":{"x":null}}} => OK
        JSON.GET k => {"a":{"b":[1],"n":{}},"c":"é"}
        JSON.RESP k a => ({ b ([ :1) n ({))
        JSON.OBJKEYS k $.* => ((b n) nil)
        JSON.STRLEN k $.* => (nil :2)
        JSON.ARRLEN k c => -WRONGTYPE wrong type of path value - expected array but found string
        JSON.DEBUG MEMORY k a.b => :3
        JSON.MSET k $ [[0,1,0],0,[0],2] other $ 1 => OK
        JSON.MSET other $ 2 missing $.a 1 => -ERR new objects…
        JSON.DEL k $..[?@==0] => :4
        JSON.MGET k missing other . => ([[1],[],2] nil 1)
        JSON.CLEAR k $..* => :2
        JSON.DEL k $[0,0,1] => :2
        JSON.GET k => [0]
        JSON.FORGET k => :1
        EXISTS k => :0"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn removing_the_last_child_of_the_root_deletes_the_key() {
    let transcript = r#"
        JSON.SET d $ {"a":1} => OK
        JSON.DEL d $.a => :1
        EXISTS d => :0
        JSON.SET d $ [[1],2] => OK
        JSON.DEL d $[0][0] => :1
        JSON.GET d => [[],2]
        JSON.FORGET d $[*] => :2
        EXISTS d => :0
        JSON.SET d $ [1] => OK
        JSON.ARRPOP d => 1
        JSON.DEL d $[0] => :0
        JSON.GET d => []"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn mset_skips_a_path_that_it_has_removed_itself() {
    let transcript = r#"
        JSON.SET cart $ {"items":[1,2]} => OK
        JSON.MSET cart $.total 3 cart $.items[2] 9 => -ERR array index out of range
        JSON.MSET cart $.items [] cart $.items[0] 9 cart $.items[*] 9 cart $.total 0 => OK
        JSON.GET cart => {"items":[],"total":0}"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn arithmetic_continues_beyond_signed_integers() {
    let transcript = r#"
        JSON.SET k $ {"ids":[5000000000000000000,1],"unsigned":10000000000000000000,"signed":5000000000000000000} => OK
        JSON.NUMMULTBY k ids[0] 2 => 10000000000000000000
        JSON.NUMINCRBY k $.ids[*] 7 => [10000000000000000007,8]
        JSON.NUMMULTBY k ids[0] 2 => -ERR numeric overflow
        JSON.NUMMULTBY k signed 2 => -ERR numeric overflow
        JSON.NUMMULTBY k unsigned 2 => 2e19
        JSON.GET k => {"ids":[10000000000000000007,8],"unsigned":2e19,"signed":5000000000000000000}"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn fpha_rounds_arrays_of_numbers() {
    let transcript = r#"
        JSON.SET k $ {"a":[[0.123456789,-0.1,2049,2051,65519,5e-8,1e-9],1],"b":0.123456789} FPHA fp16 NX => OK
        JSON.GET k => {"a":[[0.1235,-0.1,2048.0,2052.0,65504.0,6e-8,0.0],1],"b":0.123456789}
        JSON.SET k a [3.14159,257] XX FPHA BF16 => OK
        JSON.SET k b [0.123456789] FPHA FP32 => OK
        JSON.SET k c [0.123456789,1] FPHA FP64 => OK
        JSON.SET k $ [-65520] FPHA FP16 => -ERR value out of range for F16
        JSON.SET k $ [1e39] FPHA BF16 => -ERR value out of range for BF16
        JSON.SET k $ [1e39] FPHA FP32 => -ERR value out of range for F32
        JSON.SET k $ [1] FPHA FP8 => -ERR invalid FPHA type
        JSON.SET k $ [1] FPHA => -ERR wrong number of arguments…
        JSON.GET k => {"a":[3.14,256.0],"b":[0.12345679],"c":[0.123456789,1.0]}"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn updates_apply_to_all_matches_or_none() {
    let transcript = r#"
        JSON.SET k $ [[[1]],true,"a",1,9223372036854775807] => OK
        JSON.NUMINCRBY k $[*] 1 => -ERR numeric overflow
        JSON.ARRPOP k => 9223372036854775807
        JSON.NUMMULTBY k $[2,3] 2.0 => [null,2.0]
        JSON.NUMMULTBY k [3] 1e308 => -ERR result is not a number
        JSON.TOGGLE k [1] => false
        JSON.STRAPPEND k $[1:3] "b" => (nil :2)
        JSON.ARRINSERT k $..[0] 0 7 8 => (:3 :3 nil)
        JSON.ARRINSERT k $ -5 0 => -ERR index out of bounds
        JSON.ARRAPPEND k [1] 0 => -ERR Path '[1]' does not exist or not an array
        JSON.GET k => [[7,8,[7,8,1]],false,"ab",2.0]
        JSON.ARRINDEX k . 2 => :-1
        JSON.ARRINDEX k . 2.0 -1 => :3
        JSON.ARRTRIM k $ 1 -2 => (:2)
        JSON.GET k => [false,"ab"]"#;
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn types_and_numbers_depend_on_the_protocol() {
    for (protocol, types, sums) in
        [("resp2", "(integer number null)", "[2,2.5,null]"), ("resp3", "((integer number null))", "(:2 ,2.5 nil)")]
    {
        let transcript = format!(
            "JSON.SET k $ [1,1.5,null] => OK\nJSON.TYPE k $.* => {types}\nJSON.NUMINCRBY k $.* 1 => {sums}"
        );
        Client::start(MemoryStore::new(Limits::default()), protocol).await.check(&transcript).await;
    }
}

#[tokio::test]
async fn document_is_a_key_like_any_other() {
    let mut client = Client::new().await;
    let transcript = "
        SET string 1 => OK
        JSON.SET string $ 1 => -WRONGTYPE…
        JSON.SET k $ 1 => OK
        INCR k => -WRONGTYPE…
        EXPIREAT k 9999999999 => :1
        MULTI => OK
        JSON.SET k $ [] => QUEUED
        EVAL return(redis.call('json.arrappend','k','$',5)) 0 => QUEUED
        EXEC => (OK (:1))
        COPY k copy => :1
        RENAME copy renamed => OK
        TYPE renamed => ReJSON-RL
        OBJECT ENCODING renamed => raw";
    client.check(transcript).await;
    client.restored_from_backup().await.check("JSON.GET renamed => [5]\nEXPIRETIME renamed => :9999999999").await;
    let dump: Vec<u8> = command("DUMP k").query_async(&mut client.connection).await.unwrap();
    assert!(dump.starts_with(b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x03[5]\0"), "{dump:?}");
}

#[tokio::test]
async fn commands_and_their_module_are_listed() {
    let transcript = "
        COMMAND GETKEYS json.mset a $ 1 b $ 2 => (a b)
        COMMAND LIST FILTERBY MODULE ReJSON => (json.arrappend …
        MODULE LIST => ((name ReJSON ver :20800 …
        FT.SEARCH index * => -ERR ANNULUS unsupported: 'ft.search'…";
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn permissions_and_notifications_apply() {
    let (_directory, limits) =
        acl_file("user default on nopass ~* &* +@all\nuser app on nopass %W~w ~a* +@json -json.del");
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    let mut subscriber = TcpStream::connect(client.server.address).await.unwrap();
    let channel = "$16\r\n__keyspace@0__:a\r\n";
    let confirmation = format!("*3\r\n$9\r\nsubscribe\r\n{channel}:1\r\n");
    exchange(&mut subscriber, b"SUBSCRIBE __keyspace@0__:a\r\n", &confirmation).await;
    let transcript = "
        CONFIG SET notify-keyspace-events Kd => OK
        AUTH app x => OK
        JSON.MSET a $ 1 b $ 1 => -NOPERM…
        JSON.SET w $[?@>1] 1 => -NOPERM…
        JSON.SET a $ true => OK
        JSON.DEL a => -NOPERM…
        JSON.CLEAR a => :0
        JSON.TOGGLE a $ => (:0)
        JSON.FORGET a => :1";
    client.check(transcript).await;
    for event in ["json.set", "json.toggle", "json.del"] {
        exchange(
            &mut subscriber,
            b"",
            &format!("*3\r\n$7\r\nmessage\r\n{channel}${}\r\n{event}\r\n", event.len()),
        )
        .await;
    }
}

#[tokio::test]
async fn exceeding_a_limit_writes_nothing() {
    let (deep, long) = ("[".repeat(128) + &"]".repeat(128), "x".repeat(600));
    let transcript = format!(
        r#"JSON.SET k $ [{deep}] => -ERR JSON document too deep (limit 128 levels)
        JSON.SET k $ ["{long}",0] => OK
        JSON.SET k $[1] {deep} => -ERR JSON document too deep…
        JSON.SET k $[1] "{long}" => -ERR JSON text too large (limit 1000 bytes); nothing was written. Divide the document among several keys
        JSON.SET deep $ {deep} => OK
        JSON.DEL deep $..*..*..*..* => -ERR the command visits too many JSON nodes…
        MULTI => OK
        JSON.SET k $[1] 1 => QUEUED
        JSON.DEL deep $..*..*..*..* => QUEUED
        JSON.DEL deep $..*..*..*..* => QUEUED
        EXEC => -ERR invalid request: the transaction does too much work on JSON documents or Bloom filters…
        JSON.GET k [1] => 0"#
    );
    let store = MemoryStore::new(Limits { value_bytes_max: 1000, ..Limits::default() });
    Client::start(store, "resp2").await.check(&transcript).await;
}

#[tokio::test]
async fn formatted_text_beyond_the_reply_limit_is_reported_as_a_reply() {
    let store = MemoryStore::new(Limits { connection_reply_bytes_max: 1000, ..Limits::default() });
    let transcript = format!(
        "JSON.SET k $ [1,2] => OK\nJSON.GET k INDENT {} => -ERR reply too large (limit 1000 bytes)…",
        "_".repeat(600)
    );
    Client::start(store, "resp2").await.check(&transcript).await;
}

#[tokio::test]
async fn legacy_path_may_start_with_a_wildcard() {
    Client::new().await.check("JSON.TYPE d * => nil\nJSON.SET d $ [[1]] => OK\nJSON.GET d *[0] => 1").await;
}
