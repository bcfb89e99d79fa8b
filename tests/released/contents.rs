//! Checks that data written by an earlier release is still read correctly. `write` fills a cluster (a `Ring`) with the commands in
//! `written.txt`, `read` dumps the cluster's data as text, and `compare` compares two dumps.

use super::ring::{Client, NODES, Ring};
use anyhow::{Context, bail, ensure};
use redis::{Cmd, Value};
use std::collections::BTreeMap;
use std::fmt::Write;

const COMMANDS: &str = include_str!("written.txt");
const DATABASES: u8 = 16;
/// Prefix of the keys that dumps exclude. [`super::in_flight`] writes these keys while nodes crash, so their values vary.
pub const EXCLUDED_PREFIX: &str = "{apart:";

/// A section of `written.txt`. The line `@away` separates the two sections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Commands that run while all nodes are up.
    AllUp,
    /// Commands that run while the last node is down.
    OneDown,
}

/// Executes the commands of one phase. A line `@node N` sends the following commands to node N. Returns the commands that the nodes
/// rejected, with their errors.
pub fn write(ring: &Ring, phase: Phase) -> anyhow::Result<Vec<String>> {
    let (all_up, one_down) = COMMANDS.split_once("\n@away\n").context("written.txt has no @away section")?;
    let mut clients = (0..NODES - u16::from(phase == Phase::OneDown)).map(|node| ring.client(node));
    let mut clients: Vec<Client> = clients.by_ref().collect::<anyhow::Result<_>>()?;
    let (mut node, mut refused) = (0, Vec::new());
    let lines = if phase == Phase::AllUp { all_up } else { one_down }.lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(number) = line.strip_prefix("@node ") {
            node = number.parse()?;
        } else if let Value::ServerError(error) = clients[node].execute_inline(line)? {
            refused.push(format!("{line}: {error:?}"));
        }
    }
    Ok(refused)
}

/// Dumps all data that a client can see, with one line per key: its type, expiry and value.
pub fn read(client: &mut Client) -> anyhow::Result<String> {
    let mut text = String::new();
    for database in 0..DATABASES {
        // Skip a database that the node's release does not support.
        if matches!(client.execute_inline(&format!("SELECT {database}"))?, Value::ServerError(_)) {
            continue;
        }
        let (keys, kinds) = keys_with_types(client)?;
        let expiry = client.send(&keys.iter().map(|key| command("PEXPIRETIME", key, &[])).collect::<Vec<_>>())?;
        let values = keys
            .iter()
            .zip(&kinds)
            .map(|(key, kind)| read_command(key, kind))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let values = client.send(&values)?;
        for (((key, kind), expiry), value) in keys.iter().zip(&kinds).zip(&expiry).zip(&values) {
            let (expires, value) = (format_reply(expiry), abridge(format_sorted(kind, value)));
            writeln!(text, "{database} {kind} \"{}\" {expires} {value}", key.escape_ascii())?;
        }
    }
    client.execute_inline("SELECT 0")?;
    // These commands show data from `written.txt` that the reads above miss: pending stream entries, a HyperLogLog's estimate, a
    // script, a function, and the expiry of hash fields.
    let extra_commands = [
        "XPENDING stream:log workers",
        "PFCOUNT text:distinct",
        "SCRIPT EXISTS 3d8fb0efefc4ec7447807e48622ac380d848b78b",
        "FCALL archived 0",
        "HPEXPIRETIME hash:expiring FIELDS 2 kept expires",
    ];
    for line in extra_commands {
        let reply = client.execute_inline(line)?;
        // Omit errors and replies that mean "does not exist", because an earlier release may not have supported the feature.
        let is_absent = matches!(reply, Value::ServerError(_))
            || ["0", "[0]", "[-2, -2]"].contains(&format_reply(&reply).as_str());
        if !is_absent {
            writeln!(text, "{line}: {}", format_reply(&reply))?;
        }
    }
    Ok(text)
}

/// Returns the keys of the selected database in ascending order, and their types.
fn keys_with_types(client: &mut Client) -> anyhow::Result<(Vec<Vec<u8>>, Vec<String>)> {
    let found = client.execute_inline("KEYS *")?;
    let Value::Array(found) = found else { bail!("KEYS returned {found:?}") };
    let mut keys: Vec<Vec<u8>> = found.into_iter().map(into_bytes).collect::<anyhow::Result<_>>()?;
    keys.retain(|key| !key.starts_with(EXCLUDED_PREFIX.as_bytes()));
    keys.sort();
    let kinds = client.send(&keys.iter().map(|key| command("TYPE", key, &[])).collect::<Vec<_>>())?;
    Ok((keys, kinds.iter().map(format_reply).collect()))
}

/// Writes each key without changing its contents, which stores it in the current format.
pub fn rewrite_each_key(client: &mut Client) -> anyhow::Result<()> {
    for database in (0..DATABASES).rev() {
        client.execute_inline(&format!("SELECT {database}"))?;
        let (keys, kinds) = keys_with_types(client)?;
        for (key, kind) in keys.iter().zip(kinds) {
            let on_key = |name, rest: &[&str]| command(name, key, rest);
            let on_group =
                |name, rest: &[&str]| redis::cmd("XGROUP").arg(name).arg(key).arg("probe").arg(rest).clone();
            let writes = match kind.as_str() {
                "set" => vec![on_key("SADD", &["probe"]), on_key("SREM", &["probe"])],
                "hash" => vec![on_key("HSET", &["probe", "x"]), on_key("HDEL", &["probe"])],
                "list" => vec![on_key("RPUSH", &["probe"]), on_key("RPOP", &[])],
                "zset" => vec![on_key("ZADD", &["0", "probe"]), on_key("ZREM", &["probe"])],
                "stream" => vec![on_group("CREATE", &["$"]), on_group("DESTROY", &[])],
                _ => match into_bytes(client.send(&[on_key("GETRANGE", &["0", "0"])])?.remove(0))? {
                    first if first.is_empty() => vec![on_key("SET", &["", "KEEPTTL"])],
                    first => vec![on_key("SETRANGE", &["0"]).arg(first).clone()],
                },
            };
            // In a pipeline, two writes could be merged.
            for write in writes {
                let replies = client.send(&[write])?;
                ensure!(!matches!(replies[0], Value::ServerError(_)), "{}: {replies:?}", key.escape_ascii());
            }
        }
    }
    Ok(())
}

fn command(name: &str, key: &[u8], rest: &[&str]) -> Cmd {
    let mut command = redis::cmd(name);
    command.arg(key).arg(rest);
    command
}

/// Returns the command that reads a whole value.
fn read_command(key: &[u8], kind: &str) -> anyhow::Result<Cmd> {
    Ok(match kind {
        "string" => command("GET", key, &[]),
        "set" => command("SMEMBERS", key, &[]),
        "hash" => command("HGETALL", key, &[]),
        "list" => command("LRANGE", key, &["0", "-1"]),
        "zset" => command("ZRANGE", key, &["0", "-1", "WITHSCORES"]),
        "stream" => command("XRANGE", key, &["-", "+"]),
        other => bail!("\"{}\" is of type {other}", key.escape_ascii()),
    })
}

fn into_bytes(value: Value) -> anyhow::Result<Vec<u8>> {
    match value {
        Value::BulkString(bytes) => Ok(bytes),
        other => bail!("{other:?} is not a string"),
    }
}

/// Formats a value, sorting the members of a set and the fields of a hash, whose order is unspecified.
fn format_sorted(kind: &str, value: &Value) -> String {
    let Value::Array(items) = value else { return format_reply(value) };
    let chunk_size = match kind {
        "set" => 1,
        "hash" => 2,
        _ => return format_reply(value),
    };
    let mut items: Vec<String> = items
        .chunks(chunk_size)
        .map(|items| items.iter().map(format_reply).collect::<Vec<_>>().join(" = "))
        .collect();
    items.sort();
    format!("[{}]", items.join(", "))
}

/// Formats a reply on one line. Long strings are replaced by their length and a checksum.
pub fn format_reply(value: &Value) -> String {
    match value {
        Value::Nil => "nil".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::BulkString(bytes) if bytes.len() > 200 => {
            format!("{} bytes of sum {}", bytes.len(), checksum(bytes))
        }
        Value::BulkString(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::SimpleString(text) => text.clone(),
        Value::Okay => "OK".to_owned(),
        Value::Array(items) => format!("[{}]", items.iter().map(format_reply).collect::<Vec<_>>().join(", ")),
        other => format!("{other:?}"),
    }
}

/// Replaces the text of a large collection by its length and a checksum.
fn abridge(text: String) -> String {
    if text.len() > 1000 {
        format!("{} characters of sum {}", text.len(), checksum(text.as_bytes()))
    } else {
        text
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(7, |sum: u64, &byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

/// Returns the lines that are only in `expected`, prefixed with `-`, and those only in `found`, prefixed with `+`. Order is ignored.
pub fn differences(expected: &str, found: &str) -> String {
    let mut lines: BTreeMap<&str, i32> = BTreeMap::new();
    expected.lines().for_each(|line| *lines.entry(line).or_default() -= 1);
    found.lines().for_each(|line| *lines.entry(line).or_default() += 1);
    let (mut text, differing) = (String::new(), lines.into_iter().filter(|(_, count)| *count != 0));
    for (line, count) in differing {
        text.push_str(if count < 0 { "\n- " } else { "\n+ " });
        text.push_str(line);
    }
    text
}

/// Fails with the differing lines unless the texts have the same lines.
pub fn compare(expected: &str, found: &str, description: &str) -> anyhow::Result<()> {
    let differences = differences(expected, found);
    ensure!(differences.is_empty(), "{description} (-: as released, +: now){differences}");
    Ok(())
}
