//! Tests the expiry of hash fields. The tests run every hash command before and after a field expires, and compare random commands with
//! a simple model. The server runs on a `MemoryStore`, an in-memory stand-in for the cluster.

use crate::memory::MemoryStore;
use crate::server::{TestServer, open_connection, serve};
use annulus_redis::config::Limits;
use annulus_redis::store::{CommandStore, Consistency, KeyValue};
use annulus_redis::{expire_program, has_more_expired_fields};
use bytes::Bytes;
use proptest::prelude::*;
use redis::Value;
use redis::aio::MultiplexedConnection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;

/// The clock advances in steps of this size, and fields expire halfway between two steps, so that the speed of the test does not
/// matter.
const STEP_MS: u64 = 1_000_000;

/// A client, and the store with its clock.
struct Client {
    memory: MemoryStore,
    start_ms: u64,
    connection: MultiplexedConnection,
    _server: TestServer,
}

impl Client {
    async fn with_store(memory: MemoryStore) -> Self {
        let server = serve(memory.clone()).await;
        let client = redis::Client::open(format!("redis://{}/", server.address)).unwrap();
        let connection = open_connection(&client).await;
        Self { start_ms: memory.now_ms(), memory, connection, _server: server }
    }

    async fn new() -> Self {
        Self::with_store(MemoryStore::new(Limits::default())).await
    }

    /// Returns the time halfway between `step` and the next step, in milliseconds since 1970.
    fn deadline_ms(&self, step: u64) -> u64 {
        self.start_ms + step * STEP_MS + STEP_MS / 2
    }

    fn set_clock(&self, step: u64) {
        self.memory.clock_offset_ms.store(step * STEP_MS, SeqCst);
    }

    async fn try_command<W: AsRef<[u8]>>(&mut self, arguments: &[W]) -> Result<Value, String> {
        let mut command = redis::Cmd::new();
        for argument in arguments {
            command.arg(argument.as_ref());
        }
        command.query_async(&mut self.connection).await.map_err(|error| error.to_string())
    }

    async fn try_query(&mut self, line: &str) -> Result<Value, String> {
        self.try_command(&line.split(' ').collect::<Vec<_>>()).await
    }

    async fn query(&mut self, line: &str) -> Value {
        self.try_query(line).await.unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    /// Returns the fields and values of a hash.
    async fn fields(&mut self, key: &str) -> BTreeMap<String, String> {
        redis::cmd("HGETALL").arg(key).query_async(&mut self.connection).await.unwrap()
    }

    /// Removes the expired fields of a hash, as nodes do in the background.
    async fn sweep(&self, key: &'static str) {
        let key = Bytes::from_static(key.as_bytes());
        let returns_events = false;
        // `expire_program` builds a transaction that deletes some of the expired fields.
        let sweep = || {
            self.memory.transact(
                vec![key.clone()],
                expire_program(key.clone(), returns_events),
                Consistency::default(),
            )
        };
        while has_more_expired_fields(sweep().await.unwrap()) {}
    }
}

/// Every command that reads or changes a hash. `@` stands for the key.
const COMMANDS: &[&str] = &[
    "HGET @ a",
    "HMGET @ a b",
    "HGETALL @",
    "HKEYS @",
    "HVALS @",
    "HLEN @",
    "HEXISTS @ a",
    "HSTRLEN @ a",
    "HSCAN @ 0 COUNT 100000",
    "HRANDFIELD @ 100000",
    "HRANDFIELD @ 100000 WITHVALUES",
    "HSETNX @ a 9",
    "HSET @ a 9 c 1",
    "HMSET @ a 9",
    "HINCRBY @ a 5",
    "HINCRBYFLOAT @ a 0.5",
    "HDEL @ a b",
    "HGETDEL @ FIELDS 2 a b",
    "HGETEX @ FIELDS 2 a b",
    "HSETEX @ FXX FIELDS 1 a 9",
    "HSETEX @ FNX FIELDS 1 a 9",
    "HTTL @ FIELDS 2 b x",
    "DUMP @",
    "EXISTS @",
    "TYPE @",
    "SORT keys BY nosort GET *->a",
    "EVAL return{redis.call('HGET',KEYS[1],'a'),redis.call('HLEN',KEYS[1])} 1 @",
    "COPY @ {@}copy",
    "RENAME @ {@}renamed",
];

/// Sorts an array reply, because Redis does not guarantee the order of hash fields.
fn unordered(reply: Result<Value, String>) -> Result<Value, String> {
    let sorted = |mut items: Vec<Value>| {
        items.sort_by_key(|item| format!("{item:?}"));
        items
    };
    Ok(match reply? {
        Value::Array(items) => Value::Array(sorted(items)),
        other => other,
    })
}

/// Recreates a hash with the given `fields`, plus `filler_fields` more. With 600 more, the hash is stored in several parts.
///
/// Also resets the other keys that `COMMANDS` use. It deletes the destinations of `COPY` and `RENAME`, and recreates the list named
/// `keys`, which `SORT` reads, with the hash's name as its only element.
async fn fill(client: &mut Client, key: &str, fields: &[&str], filler_fields: usize) {
    client.query(&format!("DEL {key} {{{key}}}copy {{{key}}}renamed keys")).await;
    let mut words = vec![String::from("HSET"), key.to_owned()];
    fields.iter().for_each(|field| words.extend([(*field).to_owned(), String::from("1")]));
    (0..filler_fields).for_each(|number| words.extend([format!("other-{number}"), "v".repeat(50)]));
    if words.len() > 2 {
        client.try_command(&words).await.unwrap();
    }
    client.query(&format!("RPUSH keys {key}")).await;
}

#[tokio::test]
async fn expired_field_is_invisible_to_every_command() {
    let mut client = Client::new().await;
    for filler_fields in [0, 600] {
        for command in COMMANDS {
            // Until it expires, a field behaves like one without an expiry. Afterwards, it is as if it had never existed.
            // So run the command twice: on a hash whose field `a` has an expiry, and on a plain hash with the `remaining` fields.
            for (step, remaining) in [(0, &["a", "b"][..]), (1, &["b"])] {
                client.set_clock(0);
                fill(&mut client, "h", &["a", "b"], filler_fields).await;
                let at = client.deadline_ms(0);
                client.query(&format!("HPEXPIREAT h {at} FIELDS 1 a")).await;
                client.set_clock(step);
                // Do not compare the replies of `DUMP` in step 0, because a dump includes the field's expiry time.
                let found = if step == 0 && *command == "DUMP @" {
                    None
                } else {
                    Some(client.try_query(&command.replace('@', "h")).await)
                };
                let after = client.fields("h").await;
                fill(&mut client, "h", remaining, filler_fields).await;
                let expected = client.try_query(&command.replace('@', "h")).await;
                if let Some(found) = found {
                    assert_eq!(
                        unordered(found),
                        unordered(expected),
                        "{command} in step {step}, with {filler_fields} other fields"
                    );
                }
                assert_eq!(
                    after,
                    client.fields("h").await,
                    "after {command} in step {step}, with {filler_fields} other fields"
                );
            }
        }
    }
}

#[tokio::test]
async fn hash_is_deleted_when_its_last_field_expires() {
    let mut client = Client::new().await;
    let at = client.deadline_ms(0);
    for filler_fields in [0, 600] {
        client.set_clock(0);
        fill(&mut client, "h", &["a", "b"], filler_fields).await;
        let fields: Vec<String> = client.fields("h").await.into_keys().collect();
        client.query(&format!("HPEXPIREAT h {at} FIELDS {} {}", fields.len(), fields.join(" "))).await;
        client.query("DEL keys").await;
        assert_eq!(client.query("TTL h").await, Value::Int(-1), "the key itself has no expiry");
        assert_eq!(client.query("DBSIZE").await, Value::Int(1));
        client.set_clock(1);
        let nothing = Value::Array(Vec::new());
        for (command, expected) in [
            ("EXISTS h", Value::Int(0)),
            ("TTL h", Value::Int(-2)),
            ("KEYS *", nothing.clone()),
            ("DBSIZE", Value::Int(0)),
            ("HGETALL h", nothing),
            ("DUMP h", Value::Nil),
            ("HSETNX h a 1", Value::Int(1)),
            ("HLEN h", Value::Int(1)),
        ] {
            assert_eq!(client.query(command).await, expected, "{command}");
        }
    }
}

#[tokio::test]
async fn key_expiry_and_field_expiry_are_independent() {
    let mut client = Client::new().await;
    fill(&mut client, "h", &["a", "b"], 0).await;
    let [first, second, third] = [0, 1, 2].map(|step| client.deadline_ms(step));
    client.query(&format!("HPEXPIREAT h {third} FIELDS 2 a b")).await;
    client.query(&format!("PEXPIREAT h {second}")).await;
    assert_eq!(client.query("PEXPIRETIME h").await, Value::Int(second as i64));
    client.query(&format!("HPEXPIREAT h {first} FIELDS 1 a")).await;
    assert_eq!(client.query("PEXPIRETIME h").await, Value::Int(second as i64));
    client.query("PERSIST h").await;
    assert_eq!(
        client.query("HPEXPIRETIME h FIELDS 2 a b").await,
        Value::Array(vec![Value::Int(first as i64), Value::Int(third as i64)])
    );
    client.set_clock(2);
    assert_eq!(client.query("HLEN h").await, Value::Int(1));
    client.set_clock(3);
    assert_eq!(client.query("EXISTS h").await, Value::Int(0));
}

/// An operation on a hash whose fields are identified by numbers.
#[derive(Clone, Debug)]
enum Operation {
    Set(Vec<u8>),
    SetIfAbsent(u8),
    Increment(u8),
    Delete(Vec<u8>),
    /// Expires the fields after this many steps. 0 sets a time in the past.
    Expire(Vec<u8>, u64),
    Persist(Vec<u8>),
    GetAndExpire(Vec<u8>, u64),
    SetAndExpire(Vec<u8>, u64),
    /// Replaces the hash by its own `DUMP`.
    Restore,
    /// Removes the expired fields from the store.
    Sweep,
    /// Advances the clock by this many steps.
    Wait(u64),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let some_fields = || proptest::collection::vec(0..40_u8, 1..12);
    let operation = prop_oneof![
        3 => some_fields().prop_map(Operation::Set),
        1 => (0..40_u8).prop_map(Operation::SetIfAbsent),
        1 => (0..40_u8).prop_map(Operation::Increment),
        1 => some_fields().prop_map(Operation::Delete),
        4 => (some_fields(), 0..5_u64).prop_map(|(fields, steps)| Operation::Expire(fields, steps)),
        1 => some_fields().prop_map(Operation::Persist),
        1 => (some_fields(), 0..5_u64).prop_map(|(fields, steps)| Operation::GetAndExpire(fields, steps)),
        2 => (some_fields(), 0..5_u64).prop_map(|(fields, steps)| Operation::SetAndExpire(fields, steps)),
        1 => Just(Operation::Restore),
        1 => Just(Operation::Sweep),
        3 => (1..3_u64).prop_map(Operation::Wait),
    ];
    proptest::collection::vec(operation, 1..40)
}

/// The fields, each with its value and the last step in which it exists. `None` means that the field does not expire.
type Model = BTreeMap<String, (String, Option<u64>)>;

/// A hash and its model.
struct ModelCheck {
    client: Client,
    model: Model,
    /// The current step of the clock.
    now: u64,
    /// The prefix of all values. A long prefix makes the hash so large that it is stored in several parts.
    padding: String,
}

impl ModelCheck {
    /// Applies an operation to the hash and to the model. `number` makes the written value unique.
    async fn apply(&mut self, number: usize, operation: Operation) {
        let names = |fields: &[u8]| fields.iter().map(|field| format!("f{field}")).collect::<Vec<_>>();
        let value = format!("{}{number}", self.padding);
        let now = self.now;
        // The last step in which a field exists if it expires after `steps` steps, or `None` if it expires immediately.
        let expiry_step = |steps: u64| (steps > 0).then(|| now + steps - 1);
        // For 0 steps, the expiry time is 1 ms after 1970, which is in the past.
        let at = |steps: u64| expiry_step(steps).map_or(1, |step| self.client.deadline_ms(step)).to_string();
        let fields_clause =
            |fields: &[String]| [vec![String::from("FIELDS"), fields.len().to_string()], fields.to_vec()].concat();
        let pairs =
            |fields: &[String]| fields.iter().flat_map(|field| [field.clone(), value.clone()]).collect::<Vec<_>>();
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let command = match &operation {
            Operation::Wait(steps) => {
                self.now += steps;
                self.client.set_clock(self.now);
                let now = self.now;
                self.model.retain(|_, (_, at)| at.is_none_or(|at| at >= now));
                return;
            }
            Operation::Sweep => return self.client.sweep("h").await,
            Operation::Restore => {
                let Value::BulkString(dumped) = self.client.query("DUMP h").await else { return };
                let parts = [&b"RESTORE"[..], b"h", b"0", &dumped, b"REPLACE"];
                self.client.try_command(&parts).await.unwrap();
                return;
            }
            Operation::Set(fields) => [words(&["HSET", "h"]), pairs(&names(fields))].concat(),
            Operation::SetIfAbsent(field) => [words(&["HSETNX", "h"]), pairs(&names(&[*field]))].concat(),
            Operation::Increment(field) => words(&["HINCRBY", "h", &format!("f{field}"), "1"]),
            Operation::Delete(fields) => [words(&["HDEL", "h"]), names(fields)].concat(),
            Operation::Expire(fields, steps) => {
                [words(&["HPEXPIREAT", "h", &at(*steps)]), fields_clause(&names(fields))].concat()
            }
            Operation::Persist(fields) => [words(&["HPERSIST", "h"]), fields_clause(&names(fields))].concat(),
            Operation::GetAndExpire(fields, steps) => {
                [words(&["HGETEX", "h", "PXAT", &at(*steps)]), fields_clause(&names(fields))].concat()
            }
            Operation::SetAndExpire(fields, steps) => {
                let count = fields.len().to_string();
                [words(&["HSETEX", "h", "PXAT", &at(*steps), "FIELDS", &count]), pairs(&names(fields))].concat()
            }
        };
        match self.client.try_command(&command).await {
            Ok(_) => self.change_model(&operation, &value, expiry_step),
            // Only `HINCRBY` may fail, on a padded value.
            Err(error) => assert!(error.contains("not an integer"), "{command:?}: {error}"),
        }
    }

    fn change_model(&mut self, operation: &Operation, value: &str, expiry_step: impl Fn(u64) -> Option<u64>) {
        let model = &mut self.model;
        let name = |field: &u8| format!("f{field}");
        let expire = |model: &mut Model, field: &u8, steps: u64| {
            let at = expiry_step(steps);
            if at.is_none() {
                model.remove(&name(field));
            } else if let Some((_, expiry)) = model.get_mut(&name(field)) {
                *expiry = at;
            }
        };
        match operation {
            Operation::Set(fields) => {
                fields.iter().for_each(|field| drop(model.insert(name(field), (value.to_owned(), None))));
            }
            Operation::SetIfAbsent(field) => drop(model.entry(name(field)).or_insert((value.to_owned(), None))),
            Operation::Increment(field) => {
                let (number, _) = model.entry(name(field)).or_default();
                *number = (number.parse::<i64>().unwrap_or(0) + 1).to_string();
            }
            Operation::Delete(fields) => fields.iter().for_each(|field| drop(model.remove(&name(field)))),
            Operation::Persist(fields) => fields.iter().for_each(|field| {
                model.entry(name(field)).and_modify(|(_, at)| *at = None);
            }),
            Operation::Expire(fields, steps) | Operation::GetAndExpire(fields, steps) => {
                fields.iter().for_each(|field| expire(model, field, *steps));
            }
            Operation::SetAndExpire(fields, steps) => {
                for field in fields {
                    model.insert(name(field), (value.to_owned(), None));
                    expire(model, field, *steps);
                }
            }
            Operation::Restore | Operation::Sweep | Operation::Wait(_) => {}
        }
    }

    async fn compare(&mut self) {
        let expected: BTreeMap<String, String> =
            self.model.iter().map(|(name, (value, _))| (name.clone(), value.clone())).collect();
        assert_eq!(self.client.fields("h").await, expected);
        assert_eq!(self.client.query("HLEN h").await, Value::Int(expected.len() as i64));
        assert_eq!(self.client.query("EXISTS h").await, Value::Int(i64::from(!expected.is_empty())));
        let sampled: Vec<String> =
            redis::cmd("HRANDFIELD").arg("h").arg(1000).query_async(&mut self.client.connection).await.unwrap();
        assert_eq!(sampled.len(), expected.len());
        assert_eq!(sampled.into_iter().collect::<BTreeSet<_>>(), expected.into_keys().collect());
        let names: Vec<&str> = self.model.keys().map(String::as_str).collect();
        if !names.is_empty() {
            let request = format!("HPEXPIRETIME h FIELDS {} {}", names.len(), names.join(" "));
            let time = |at: Option<u64>| at.map_or(-1, |step| self.client.deadline_ms(step) as i64);
            let times = self.model.values().map(|(_, at)| Value::Int(time(*at))).collect();
            assert_eq!(self.client.query(&request).await, Value::Array(times));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn field_expiry_matches_a_simple_model(operations in operations(), padding in prop_oneof![Just(0_usize), Just(600)]) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let client = Client::new().await;
            let mut check = ModelCheck { client, model: Model::new(), now: 0, padding: "v".repeat(padding) };
            for (number, operation) in operations.into_iter().enumerate() {
                check.apply(number, operation).await;
                check.compare().await;
            }
        });
    }
}

#[tokio::test]
async fn hash_is_stored_as_before_once_no_field_expires() {
    let mut client = Client::with_store(MemoryStore::new(Limits::default())).await;
    fill(&mut client, "h", &["a", "b"], 0).await;
    fill(&mut client, "large", &["a", "b"], 600).await;
    let value =
        |memory: &MemoryStore| memory.object(b"h").siblings().next().map(|(_, value)| value.payload.clone());
    let before = value(&client.memory);
    client.query("HEXPIRE h 100 FIELDS 1 a").await;
    client.query("HPERSIST h FIELDS 1 a").await;
    assert_eq!(value(&client.memory), before);
    // `HEXPIRE` replies 2 when it deletes a field.
    for key in ["h", "large"] {
        let count = client.fields(key).await.len();
        assert_eq!(client.query(&format!("HEXPIRE {key} 0 FIELDS 1 a")).await, Value::Array(vec![Value::Int(2)]));
        assert_eq!(client.fields(key).await.len() + 1, count);
    }
}
