//! Checks that this version recovers the transactions that were in flight when all nodes of an earlier release were killed.
//!
//! Each transaction increments a pair of counters in one hash slot. After recovery, both counters must be equal. Their value must
//! be at least the number of acknowledged transactions, and at most the number sent.

use super::contents::EXCLUDED_PREFIX;
use super::ring::{Client, Ring};
use anyhow::{Context, ensure};
use redis::Value;
use std::fmt::Write;
use std::sync::mpsc;
use std::time::Duration;

/// Number of counter pairs. Each has its own slot and its own client.
const PAIRS: usize = 24;
/// How long the clients continue after every pair has been incremented once.
const LOAD_DURATION: Duration = Duration::from_secs(1);
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// The numbers of acknowledged and sent transactions for one pair.
struct Counts {
    acknowledged: u64,
    sent: u64,
}

/// Increments all pairs through nodes 0 and 1, and calls `kill` to kill the nodes under that load. Returns a line
/// `PAIR ACKNOWLEDGED SENT` for each pair, or an empty string if the release does not support transactions.
pub fn increment_until_killed(ring: &Ring, kill: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<String> {
    let clients = (0..PAIRS).map(|pair| ring.client(u16::from(pair % 2 == 1)));
    let mut clients = clients.collect::<anyhow::Result<Vec<_>>>()?;
    let supports_transactions = !matches!(clients[0].execute_inline("MULTI")?, Value::ServerError(_));
    if !supports_transactions {
        kill()?;
        return Ok(String::new());
    }
    clients[0].execute_inline("DISCARD")?;
    std::thread::scope(|scope| {
        let (acknowledged, first_replies) = mpsc::channel();
        let workers = clients.into_iter().enumerate().map(|(pair, client)| {
            let acknowledged = acknowledged.clone();
            scope.spawn(move || increment(client, pair, &acknowledged))
        });
        let workers: Vec<_> = workers.collect();
        let mut waits = (0..PAIRS).map(|_| first_replies.recv_timeout(FIRST_REPLY_TIMEOUT));
        waits.try_for_each(|response| response.map(drop)).context("some pairs were never incremented")?;
        std::thread::sleep(LOAD_DURATION);
        kill()?;
        let mut text = String::new();
        for (pair, worker) in workers.into_iter().enumerate() {
            let counts = worker.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
            writeln!(text, "{pair} {} {}", counts.acknowledged, counts.sent)?;
        }
        Ok(text)
    })
}

/// Increments a pair until the node is gone. Signals its first acknowledgement on `acknowledged`.
fn increment(mut client: Client, pair: usize, acknowledged: &mpsc::Sender<()>) -> Counts {
    let mut counts = Counts { acknowledged: 0, sent: 0 };
    loop {
        counts.sent += 1;
        let [first, second] = counter_keys(pair);
        let commands = [("MULTI", None), ("INCR", Some(first)), ("INCR", Some(second)), ("EXEC", None)];
        let commands = commands.map(|(name, key)| redis::cmd(name).arg(key).clone());
        let Ok(replies) = client.send(&commands) else { return counts };
        if matches!(replies.last(), Some(Value::Array(_))) {
            counts.acknowledged += 1;
            if counts.acknowledged == 1 {
                let _ = acknowledged.send(());
            }
        }
    }
}

/// Returns the two keys of a pair. `EXCLUDED_PREFIX` excludes them from the comparison of all other keys. It also opens a hash tag,
/// which is closed here after the pair's number.
fn counter_keys(pair: usize) -> [String; 2] {
    ["a", "b"].map(|which| format!("{EXCLUDED_PREFIX}{pair}}}:{which}"))
}

/// Checks that the counters of each pair are equal, and between the acknowledged and sent counts. `lines` is the result of
/// `increment_until_killed`.
pub fn check(client: &mut Client, lines: &str) -> anyhow::Result<()> {
    for line in lines.lines() {
        let numbers: Vec<u64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        let [pair, acknowledged, sent] = numbers[..] else { anyhow::bail!("{line:?} is not a valid line") };
        let keys = counter_keys(usize::try_from(pair)?);
        let mut read = || {
            let [first, second] = keys.each_ref().map(|key| client.execute_inline(&format!("GET \"{key}\"")));
            anyhow::Ok((redis::from_redis_value::<u64>(first?)?, redis::from_redis_value::<u64>(second?)?))
        };
        let (mut first, mut second) = read()?;
        if first != second {
            // Recovery may have committed an in-flight transaction between the two `GET`s, so read both counters again.
            (first, second) = read()?;
        }
        ensure!(first == second, "a transaction on pair {pair} was partially applied: {first} and {second}");
        ensure!(
            (acknowledged..=sent).contains(&first),
            "pair {pair} is {first}; {acknowledged} were acknowledged and {sent} sent"
        );
    }
    Ok(())
}
