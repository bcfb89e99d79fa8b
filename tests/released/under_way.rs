//! Transactions that are in flight when all nodes crash. Each increments two counters in one hash slot. Afterwards both counters
//! must be equal, and between the number of acknowledged transactions and the number sent.

use super::contents::APART;
use super::ring::{Client, Ring};
use anyhow::{Context, ensure};
use redis::Value;
use std::fmt::Write;
use std::sync::mpsc;
use std::time::Duration;

/// Number of counter pairs. Each has its own slot and its own client.
const PAIRS: usize = 24;
/// How long the clients continue after every pair has been incremented once.
const MEANWHILE: Duration = Duration::from_secs(1);
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(20);

/// The numbers of acknowledged and sent transactions for one pair.
struct Raised {
    answered: u64,
    sent: u64,
}

/// Increments all pairs through two nodes until `kill` has killed them. Returns a line for each pair, or nothing if the release
/// does not support transactions.
pub fn raise_until(ring: &Ring, kill: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<String> {
    let clients = (0..PAIRS).map(|pair| ring.client(u16::from(pair % 2 == 1)));
    let mut clients = clients.collect::<anyhow::Result<Vec<_>>>()?;
    let serves = !matches!(clients[0].line("MULTI")?, Value::ServerError(_));
    if !serves {
        kill()?;
        return Ok(String::new());
    }
    clients[0].line("DISCARD")?;
    std::thread::scope(|scope| {
        let (answered, first_answers) = mpsc::channel();
        let workers = clients.into_iter().enumerate().map(|(pair, client)| {
            let answered = answered.clone();
            scope.spawn(move || raise(client, pair, &answered))
        });
        let workers: Vec<_> = workers.collect();
        let mut each = (0..PAIRS).map(|_| first_answers.recv_timeout(FIRST_ANSWER_MAX));
        each.try_for_each(|answer| answer.map(drop)).context("not all pairs were ever raised")?;
        std::thread::sleep(MEANWHILE);
        kill()?;
        let mut text = String::new();
        for (pair, worker) in workers.into_iter().enumerate() {
            let raised = worker.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
            writeln!(text, "{pair} {} {}", raised.answered, raised.sent)?;
        }
        Ok(text)
    })
}

/// Increments a pair until the node is gone. Signals its first acknowledgement on `answered`.
fn raise(mut client: Client, pair: usize, answered: &mpsc::Sender<()>) -> Raised {
    let mut raised = Raised { answered: 0, sent: 0 };
    loop {
        raised.sent += 1;
        let [one, other] = names(pair);
        let commands = [("MULTI", None), ("INCR", Some(one)), ("INCR", Some(other)), ("EXEC", None)];
        let commands = commands.map(|(name, key)| redis::cmd(name).arg(key).clone());
        let Ok(replies) = client.send(&commands) else { return raised };
        if matches!(replies.last(), Some(Value::Array(_))) {
            raised.answered += 1;
            if raised.answered == 1 {
                let _ = answered.send(());
            }
        }
    }
}

fn names(pair: usize) -> [String; 2] {
    ["a", "b"].map(|which| format!("{APART}{pair}}}:{which}"))
}

/// Checks that the counters of each pair are equal and within their allowed range.
pub fn check(client: &mut Client, lines: &str) -> anyhow::Result<()> {
    for line in lines.lines() {
        let numbers: Vec<u64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        let [pair, answered, sent] = numbers[..] else { anyhow::bail!("{line:?} is no pair") };
        let names = names(usize::try_from(pair)?);
        let mut read = || {
            let [one, other] = names.each_ref().map(|name| client.line(&format!("GET \"{name}\"")));
            anyhow::Ok((redis::from_redis_value::<u64>(one?)?, redis::from_redis_value::<u64>(other?)?))
        };
        let (mut one, mut other) = read()?;
        if one != other {
            // An undecided transaction may have been decided between the two reads.
            (one, other) = read()?;
        }
        ensure!(one == other, "of a transaction on pair {pair} one half is there: {one} and {other}");
        ensure!(
            (answered..=sent).contains(&one),
            "pair {pair} is {one}; {answered} were answered and {sent} sent"
        );
    }
    Ok(())
}
