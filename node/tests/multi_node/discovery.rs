//! Scripts that access keys which they have not declared: how often they run, and what they do to other clients if they cannot finish.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, command, query};
use dynamo::object::Object;
use futures::future::join_all;
use redis::{RedisResult, cmd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Follows a linked list from the key `ARGV[1]`, and returns its length.
const FOLLOW_LIST: &str = "local key, length = ARGV[1], -1 \
                           while key do key, length = redis.call('GET', key), length + 1 end return length";

/// Counts the calls of `redis.log` on the current thread.
struct LogCounter(Arc<AtomicUsize>);

impl<S: tracing::Subscriber> Layer<S> for LogCounter {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        self.0.fetch_add(event.fields().filter(|field| field.name() == "script").count(), Relaxed);
    }
}

/// Executes a script without declared keys, and returns its reply and its number of runs, apart from waiting runs.
async fn count_runs(ring: &VirtualRing, name: &str, script: &str, argument: &str) -> (RedisResult<usize>, usize) {
    let runs = Arc::new(AtomicUsize::new(0));
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(LogCounter(runs.clone())));
    let script = format!("redis.log(redis.LOG_DEBUG, 'run') {script}");
    let reply = cmd(name).arg(script).arg(0).arg(argument).query_async(&mut ring.client(0).await).await;
    (reply, runs.load(Relaxed))
}

/// Returns the name of a key. The keys are spread over `slots` hash slots.
fn key(number: usize, slots: usize) -> String {
    format!("{{{}}}{number}", number % slots)
}

async fn started_ring(strings: impl Iterator<Item = (String, String)>) -> VirtualRing {
    let mut ring = VirtualRing::with_size(3, 16);
    for (key, value) in strings {
        ring.preload([key], &with_value(&Object::default(), 1, START_MS - 1, value.as_bytes()));
    }
    ring.start().await;
    ring
}

async fn ring_with_list(length: usize, slots: usize) -> VirtualRing {
    started_ring((0..length).map(|number| (key(number, slots), key(number + 1, slots)))).await
}

async fn spawn_eval(ring: &VirtualRing, script: &str, argument: &str) -> JoinHandle<RedisResult<usize>> {
    let (mut client, eval) = (ring.client(0).await, cmd("EVAL").arg(script).arg(0).arg(argument).clone());
    tokio::spawn(async move { eval.query_async(&mut client).await })
}

#[tokio::test(start_paused = true)]
async fn loops_over_undeclared_keys_need_few_round_trips() {
    let ring = started_ring((0..3000).map(|number| (key(number, 16), String::from("2")))).await;
    // The timeout allows about 200 round trips.
    ring.network.latency_ms.store(10, Relaxed);
    let sum = "local sum = 0 for id = 0, 2999 do sum = sum + redis.call('GET', '{' .. id % 16 .. '}' .. id) end return sum";
    // This is what redis_exporter does for `-check-key-groups`.
    let usage = "local bytes, count = 0, 0 for _, key in ipairs(redis.call('SCAN', 0, 'COUNT', 10000)[2]) do \
                 bytes, count = bytes + redis.call('MEMORY', 'USAGE', key), count + 1 end return count";
    for (name, script, expected) in [("EVAL", sum, 6000), ("EVAL_RO", sum, 6000), ("EVAL", usage, 3000)] {
        let (reply, runs) = count_runs(&ring, name, script, "").await;
        assert_eq!(reply, Ok(expected), "{name} {script}");
        assert!(runs < 50, "{runs} runs of {name} {script}");
    }
}

#[tokio::test(start_paused = true)]
async fn runs_of_a_script_that_follows_a_linked_list_do_not_depend_on_its_length() {
    for (name, slots) in [("EVAL", 1), ("EVAL", 16), ("EVAL_RO", 16)] {
        let mut ring = ring_with_list(500, slots).await;
        let (reply, runs) = count_runs(&ring, name, FOLLOW_LIST, &key(0, slots)).await;
        assert_eq!(reply, Ok(500));
        assert!(runs < 80, "{runs} runs of {name} in {slots} slots");
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn script_writes_a_key_with_a_random_name() {
    let ring = started_ring(std::iter::empty()).await;
    ring.network.latency_ms.store(10, Relaxed);
    let script = "local id = math.random(1e9) redis.call('SET', 'link:' .. id, 1) return id";
    let (id, runs) = count_runs(&ring, "EVAL", script, "").await;
    assert_eq!(query::<u8>(&mut ring.client(1).await, &format!("GET link:{}", id.unwrap())).await, 1);
    assert!(runs <= 2, "{runs} runs");
}

/// A waiting run executes each `SPOP` twice: before and after its set has been read.
#[tokio::test(start_paused = true)]
async fn script_writes_once_and_makes_the_same_random_choices_after_a_waiting_run() {
    const SCRIPT: &str = "local set = 0 for step = 1, 150 do \
                          set = redis.call('SPOP', '{a}' .. set) redis.call('INCR', '{a}steps') end return set";
    let ring = started_ring(std::iter::empty()).await;
    let mut client = ring.client(0).await;
    let fill = "for set = 0, 299 do redis.call('SADD', '{a}' .. set, set + 1, set + 2) end";
    cmd("EVAL").arg(fill).arg(0).exec_async(&mut client).await.unwrap();
    let (reply, runs) = count_runs(&ring, "EVAL", SCRIPT, "").await;
    assert!((150..=300).contains(&reply.unwrap()) && runs < 80, "{runs} runs");
    assert_eq!(query::<usize>(&mut client, "GET {a}steps").await, 150);
}

/// Increments a key in each of 16 slots every half second, until the script ends. Returns the script's error, and those of the increments.
async fn increment_during(ring: &VirtualRing, script: JoinHandle<RedisResult<usize>>) -> (String, Vec<String>) {
    let mut increments = Vec::new();
    while !script.is_finished() {
        for slot in 0..16 {
            let mut client = ring.client(slot % 3).await;
            let increment = command(&format!("INCR {{{slot}}}counter"));
            increments.push(tokio::spawn(async move { increment.exec_async(&mut client).await }));
        }
        sleep(Duration::from_millis(500)).await;
    }
    let errors = join_all(increments).await.into_iter().filter_map(|result| result.unwrap().err());
    let errors = errors.map(|error| error.code().unwrap().to_owned()).collect();
    (script.await.unwrap().err().map(|error| error.to_string()).unwrap_or_default(), errors)
}

#[tokio::test(start_paused = true)]
async fn script_whose_keys_depend_on_the_time_fails_alone() {
    let script = "for slot = 0, 15 do redis.call('GET', '{' .. slot .. '}') end \
                  redis.call('SET', table.concat(redis.call('TIME'), ':'), 1)";
    let ring = started_ring(std::iter::empty()).await;
    ring.network.latency_ms.store(1, Relaxed);
    let (error, other_errors) = increment_during(&ring, spawn_eval(&ring, script, "").await).await;
    assert_eq!(other_errors, [""; 0]);
    assert!(error.contains("accesses different keys each time"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn script_that_follows_too_long_a_list_fails_alone() {
    let ring = ring_with_list(1000, 1000).await;
    ring.network.latency_ms.store(2, Relaxed);
    let (error, other_errors) = increment_during(&ring, spawn_eval(&ring, FOLLOW_LIST, &key(0, 1)).await).await;
    assert_eq!(other_errors, [""; 0]);
    assert!(error.contains("one at a time. Nothing was written"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_a_large_script_beyond_their_timeout() {
    // The script accesses many slots, so it gets a longer timeout than other commands.
    let script = format!("for slot = 0, 999 do redis.call('SET', '{{' .. slot .. '}}', 1) end {FOLLOW_LIST}");
    let ring = ring_with_list(1000, 16).await;
    ring.network.latency_ms.store(5, Relaxed);
    let start = tokio::time::Instant::now();
    let (_, errors) = increment_during(&ring, spawn_eval(&ring, &script, &key(0, 1)).await).await;
    assert!(start.elapsed() > Duration::from_secs(6), "the script took only {:?}", start.elapsed());
    assert_eq!(errors, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn independent_keys_after_a_linked_list_are_read_together() {
    let script = "local key = ARGV[1] for step = 1, 200 do key = redis.call('GET', key) .. '' end \
         for id = 1, 1000 do redis.call('SET', '{' .. id % 200 .. '}new' .. id, 1) end return 1";
    let ring = ring_with_list(200, 1).await;
    // The timeout allows about 400 round trips.
    ring.network.latency_ms.store(5, Relaxed);
    let (reply, runs) = count_runs(&ring, "EVAL", script, &key(0, 1)).await;
    assert_eq!(reply, Ok(1));
    assert!(runs < 80, "{runs} runs");
}

#[tokio::test(start_paused = true)]
async fn script_that_has_waited_in_the_queue_ends_before_its_client_times_out() {
    let ring = ring_with_list(1000, 1).await;
    ring.network.latency_ms.store(10, Relaxed);
    let mut scripts = Vec::new();
    for _ in 0..2 {
        let mut client = ring.client(0).await;
        // The list is in the home slot. With a key in another slot, each read of the list takes a round trip.
        let eval = cmd("EVAL").arg(FOLLOW_LIST).arg(2).arg(&["{0}", "{a}"]).arg(key(0, 1)).clone();
        scripts.push(tokio::spawn(async move { eval.exec_async(&mut client).await.unwrap_err() }));
        sleep(Duration::from_secs(1)).await;
    }
    let errors = join_all(scripts).await.into_iter().map(Result::unwrap).collect::<Vec<_>>();
    assert_eq!(errors.iter().map(|error| error.code().unwrap()).collect::<Vec<_>>(), ["ERR", "OVERLOADED"]);
}

#[tokio::test(start_paused = true)]
async fn guessed_values_are_not_logged() {
    let script = "for id = 0, 19 do \
                  if redis.call('GET', '{0}' .. id) ~= '{0}' .. id + 1 then redis.log(redis.LOG_DEBUG, 'wrong') end end";
    let ring = ring_with_list(20, 1).await;
    let lines = Arc::new(AtomicUsize::new(0));
    let _default =
        tracing::subscriber::set_default(tracing_subscriber::registry().with(LogCounter(lines.clone())));
    cmd("EVAL").arg(script).arg(0).exec_async(&mut ring.client(0).await).await.unwrap();
    assert_eq!(lines.load(Relaxed), 0);
}
