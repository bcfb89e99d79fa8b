//! What a script may rely on: each rerun behaves like the first run, and no state is left behind for the next
//! script.

use crate::transcript::Client;
use annulus_redis::database::Database;
use annulus_redis::store::{CommandStore, Consistency};
use dynamo::object::Change;
use std::collections::HashSet;
use std::sync::atomic::Ordering::SeqCst;

/// `tests/compat/redis_8.py` checks that Redis 8.8 gives the same replies.
#[tokio::test]
async fn libraries_behave_as_in_redis() {
    Client::new().await.check(include_str!("scripts_8.txt")).await;
}

async fn eval(client: &mut Client, script: &str) -> String {
    client.query(&format!("EVAL \"{script}\" 0")).await
}

/// Loads a function with this body, and calls it.
async fn call_function(client: &mut Client, body: &str) -> String {
    let code = format!("#!lua name=mine\nredis.register_function('f', function() {body} end)");
    let load = redis::cmd("FUNCTION").arg(&["LOAD", "REPLACE", &code]).clone();
    load.exec_async(&mut client.connection).await.unwrap();
    client.query("FCALL f 0").await
}

#[tokio::test]
async fn seed_of_one_script_does_not_affect_the_next() {
    let mut client = Client::new().await;
    let mut numbers = HashSet::new();
    for _ in 0..10 {
        eval(&mut client, "math.randomseed(1)").await;
        numbers.insert(eval(&mut client, "return math.random(1e9) .. ':' .. math.random(1e9)").await);
    }
    assert_eq!(numbers.len(), 10);
}

#[tokio::test]
async fn scripts_of_one_transaction_get_different_random_numbers() {
    let mut client = Client::new().await;
    let script = redis::cmd("EVAL").arg("return tostring(math.random())").arg(0).clone();
    let exec = redis::pipe().atomic().add_command(script.clone()).add_command(script).clone();
    let [first, second]: [String; 2] = exec.query_async(&mut client.connection).await.unwrap();
    assert_ne!(first, second);
}

#[tokio::test]
async fn rerun_names_the_same_keys() {
    let mut client = Client::new().await;
    for name in [
        "math.random(1e9)",
        "tostring({})",
        "tostring(function() end)",
        "tostring(coroutine.create(function() end))",
        "table.concat(redis.call('SPOP', set, 5))",
        "table.concat(redis.call('SRANDMEMBER', set, -5))",
    ] {
        let body = format!(
            "local set = '{{a}}set' for i = 1, 100 do redis.call('SADD', set, i) end \
             local key = '{{a}}link:' .. {name} redis.call('SET', key, 1) return key"
        );
        let mut keys = HashSet::new();
        for is_function in [false, true] {
            let runs_before = client.server.store.program_runs.load(SeqCst);
            let key =
                if is_function { call_function(&mut client, &body).await } else { eval(&mut client, &body).await };
            let runs = client.server.store.program_runs.load(SeqCst) - runs_before;
            assert!(runs <= 4, "{name}: {runs} runs");
            let value = redis::cmd("GET").arg(&key).query_async(&mut client.connection).await;
            assert_eq!(value, Ok(1), "{key}");
            assert!(keys.insert(key), "{name}");
        }
    }
}

#[tokio::test]
async fn address_identifies_its_value() {
    let script = "local a, b = {}, {} local named = setmetatable({}, {__tostring = function() return 'name' end}) \
                  return {tostring(a) == tostring(a), tostring(a) ~= tostring(b), tostring(a):find('^table: 0x%x+$'), tostring(named)}";
    assert_eq!(eval(&mut Client::new().await, script).await, "(:1 :1 :1 name)");
}

#[tokio::test]
async fn script_leaves_nothing_behind() {
    let mut client = Client::new().await;
    let change =
        "cjson.decode_array_with_array_mt(true) cjson.encode_number_precision(2) table.insert(math, 'secret')";
    let observe = "return {cjson.encode(cjson.decode('[[], 1.234]')), math[1]}";
    assert_eq!(eval(&mut client, &format!("{change} {observe}")).await, "([[],1.2] secret)");
    assert_eq!(eval(&mut client, observe).await, "([{},1.234])");
    call_function(&mut client, &format!("{change} error('failure')")).await;
    assert_eq!(call_function(&mut client, observe).await, "([{},1.234])");
}

#[tokio::test]
async fn text_of_an_error_does_not_discard_writes() {
    let mut client = Client::new().await;
    let mut writes = 0;
    for failure in [
        "error('not enough memory')",
        "error('not enough memory', 0)",
        "error({err = 'ERR not enough memory'})",
        "error(select(2, xpcall(function() error('not enough memory', 0) end, tostring)), 0)",
        "error(select(2, pcall(error, 'not enough memory', 0)))",
        "coroutine.wrap(function() error('not enough memory', 0) end)()",
        "local kept = string.rep('x', 2^24) coroutine.wrap(function() error('not enough memory') end)()",
    ] {
        let body = format!("redis.call('INCR', 'writes') {failure}");
        for reply in [eval(&mut client, &body).await, call_function(&mut client, &body).await] {
            assert!(reply.starts_with("-ERR") && reply.contains("not enough memory"), "{reply}");
            writes += 1;
        }
        assert_eq!(client.query("GET writes").await, writes.to_string(), "{failure}");
    }
}

#[tokio::test]
async fn library_that_runs_out_of_memory_discards_writes() {
    let mut client = Client::new().await;
    let body = "redis.call('SET', 'key', 1) local kept = {} for i = 1, 5 do kept[i] = string.rep('1234567' .. i, 2^21) end";
    for reply in [eval(&mut client, body).await, call_function(&mut client, body).await] {
        assert!(reply.contains("not enough memory"), "{reply}");
    }
    assert_eq!(client.query("GET key").await, "nil");
}

#[tokio::test]
async fn script_that_catches_a_failed_allocation_discards_writes() {
    let mut client = Client::new().await;
    let fill =
        "local function fill() local s = string.rep('x', 2^23) return s .. s .. s .. s .. s .. s .. s .. s end";
    for failure in [
        "error(select(2, pcall(fill)))",
        "pcall(fill)",
        "coroutine.wrap(fill)()",
        "assert(coroutine.resume(coroutine.create(fill)))",
    ] {
        let body = format!("redis.call('SET', 'key', 1) {fill} {failure}");
        for reply in [eval(&mut client, &body).await, call_function(&mut client, &body).await] {
            assert!(reply.contains("needs more than 64 MiB"), "{failure}: {reply}");
        }
        assert_eq!(client.query("GET key").await, "nil", "{failure}");
    }
}

#[tokio::test]
async fn wrapped_coroutine_passes_values_and_errors() {
    let mut client = Client::new().await;
    let body = "local next = coroutine.wrap(function(a) error(coroutine.yield(a, 2), 0) end)";
    assert_eq!(eval(&mut client, &format!("{body} return {{next(1)}}")).await, "(:1 :2)");
    let reply = eval(&mut client, &format!("{body} next(1) next('failure')")).await;
    assert!(reply.starts_with("-ERR user_script:1: failure script:"), "{reply}");
}

#[tokio::test]
async fn field_of_a_result_does_not_make_it_an_error() {
    let mut client = Client::new().await;
    let body = "return {1, 2, is_raised = 1, raised = {}}";
    assert_eq!([eval(&mut client, body).await, call_function(&mut client, body).await], ["(:1 :2)"; 2]);
}

#[tokio::test]
async fn error_after_a_write_keeps_the_text_of_the_script() {
    let mut client = Client::new().await;
    let body = "redis.call('SET', 'key', 1) error('order refused; nothing was written')";
    for reply in [eval(&mut client, body).await, call_function(&mut client, body).await] {
        assert!(reply.contains("order refused; nothing was written") && reply.ends_with("took effect"), "{reply}");
    }
}

/// Versions up to 0.11.0 list scripts in a set of cells.
#[tokio::test]
async fn script_flush_removes_the_scripts_of_both_indexes() {
    let mut client = Client::new().await;
    let store = client.server.store.clone();
    let stored = |key: String| Database::SCRIPTS.stored_key(&key.into());
    let old = client.query("SCRIPT LOAD return(1)").await;
    store.remove(&stored(format!("listed:{old:.2}")));
    let listing = Change::AddMembers(vec![old.clone().into()]);
    store.change(stored(format!("loaded:{old:.2}")), listing, Consistency::default()).await.unwrap();

    let new = client.query("SCRIPT LOAD return(2)").await;
    client.check(&format!("SCRIPT LOAD return(2) => {new}")).await;
    let index = store.object(&stored(format!("listed:{new:.2}")));
    assert_eq!(index.visible_ignoring_expiry().unwrap().string(), new, "the script is listed once");

    client.check(&format!("SCRIPT FLUSH => OK\nSCRIPT EXISTS {old} {new} => (:0 :0)")).await;
    assert!(store.keys().iter().all(|key| store.object(key).visible_ignoring_expiry().is_none()));
}
