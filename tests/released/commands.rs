//! Checks that the commands and options that an earlier release accepted are still accepted. `accepted` produces a release's command
//! list, and `check` replays it on the current version. The commands come from the test scripts that compare Annulus with Redis.
//!
//! A `Ring` is a running local cluster, and `ring.client(0)` connects to its first node.

use super::ring::{Client, Ring};
use anyhow::{Context, ensure};
use redis::Value;
use std::path::Path;

/// A line in a command list that means "delete all keys". It separates the commands of different scripts.
const FLUSH_MARKER: &str = "@empty";
/// Excluded commands: they close the connection, change its protocol, or have more than one reply.
const EXCLUDED: [&str; 9] =
    ["QUIT", "HELLO", "RESET", "AUTH", "CLIENT REPLY", "SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "MONITOR"];

/// Returns the commands from the test scripts that `ring` executes without an error, one per line.
pub fn accepted(ring: &Ring) -> anyhow::Result<String> {
    let mut scripts: Vec<_> = std::fs::read_dir("../crates/redis/tests/resp/redis")?.collect::<Result<_, _>>()?;
    scripts.sort_by_key(std::fs::DirEntry::path);
    let mut lines = Vec::new();
    for script in scripts {
        let text = std::fs::read_to_string(script.path())?;
        lines.push(FLUSH_MARKER.to_owned());
        // These prefixes only specify how a reply is compared with that of Redis.
        let commands = text.lines().map(|line| line.trim_start_matches(['~', '?', '!', '=']).trim());
        lines.extend(commands.filter(|line| is_replayable_command(line)).map(str::to_owned));
    }
    let mut client = ring.client(0)?;
    loop {
        let count_before = lines.len();
        let replies = run(&mut client, &lines)?;
        let mut replies = replies.iter();
        lines.retain(|_| !matches!(replies.next(), Some(Value::ServerError(_))));
        // Repeat until nothing is rejected, because removing a command can change the results of later ones.
        if lines.len() == count_before {
            return Ok(lines.join("\n") + "\n");
        }
    }
}

/// Checks that `ring` accepts all commands in the command list at `path`.
pub fn check(ring: &Ring, path: &Path) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let replies = run(&mut ring.client(0)?, &lines)?;
    let rejected = lines.iter().zip(replies).filter(|(_, reply)| matches!(reply, Value::ServerError(_)));
    let rejected: Vec<_> = rejected.collect();
    ensure!(
        lines.len() > 100 && rejected.is_empty(),
        "a release accepted these commands, but they are now rejected: {rejected:#?}"
    );
    Ok(())
}

fn is_replayable_command(line: &str) -> bool {
    let upper = line.to_uppercase();
    // A blocking command, such as `BLPOP`, with a timeout of 0.
    let waits_forever = ["BL", "BR", "BZ"].iter().any(|name| upper.starts_with(name)) && upper.ends_with(" 0");
    !line.is_empty()
        && !line.starts_with(['#', '@'])
        && !waits_forever
        && !EXCLUDED.iter().any(|excluded| upper.starts_with(excluded))
}

/// Executes a command list. Returns one reply per line, with `OK` for each `FLUSH_MARKER`.
fn run(client: &mut Client, lines: &[String]) -> anyhow::Result<Vec<Value>> {
    let mut replies = Vec::new();
    for part in lines.split_inclusive(|line| line == FLUSH_MARKER) {
        let (commands, should_flush) = match part.split_last() {
            Some((last, commands)) if last == FLUSH_MARKER => (commands, true),
            _ => (part, false),
        };
        replies.extend(client.execute_inline_all(commands)?);
        if should_flush {
            // A transaction may still be open.
            for line in ["DISCARD", "SELECT 0", "FLUSHALL"] {
                client.execute_inline(line)?;
            }
            // Not every release allows `FLUSHALL`, so also delete the keys individually.
            let keys = client.execute_inline("KEYS *")?;
            let Value::Array(keys) = keys else { anyhow::bail!("KEYS returned {keys:?}") };
            let keys = keys.into_iter().map(redis::from_redis_value::<Vec<u8>>);
            let deletions = keys.map(|key| Ok(redis::cmd("DEL").arg(key?).clone()));
            client.send(&deletions.collect::<anyhow::Result<Vec<_>>>()?)?;
            replies.push(Value::Okay);
        }
    }
    Ok(replies)
}
