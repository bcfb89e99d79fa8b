//! Checks that nodes of different CPU architectures can share a ring. `tests/packaging/arm64.sh` runs this test.

use super::contents::{self, Phase};
use super::ring::{self, NODES, Ring, USERS, WAIT_TIMEOUT};
use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use redis::Value;
use std::process::{Child, Command, Stdio};

/// Commands that depend on hash functions, floating-point arithmetic or the signedness of C's `char`. `KEY` is replaced by a prefix.
const COMMANDS: &str = r#"SET KEY:float 0.1
INCRBYFLOAT KEY:float 1.0e-7
HINCRBYFLOAT KEY:hash field 0.3
ZINCRBY KEY:zset 1.7976931348623157e308 member
GEOADD KEY:geo 13.361389 38.115556 Palermo 15.087269 37.502669 Catania
GEODIST KEY:geo Palermo Catania
PFADD KEY:distinct a b "\xff"
GET KEY:distinct
SETBIT KEY:bitmap 20000000 1
BITPOS KEY:bitmap 1
JSON.SET KEY:json $ '{"a":0.1}'
JSON.NUMINCRBY KEY:json $.a 0.2
BF.MADD KEY:bloom a b "\xff"
BF.MEXISTS KEY:bloom a c "\xff"
EVAL "return string.format('%.17g %.17g', 1e15 % 0.3, 2 ^ 0.5)" 1 KEY:script
EVAL "return {ARGV[1]:byte(), ARGV[1]:upper(), ARGV[1]:find('[^%w]'), string.format('%q', ARGV[1])}" 1 KEY:script "\xff\x80a""#;
/// Enough prefixes that each node is the leader of some of their hash slots.
const PREFIXES: u16 = 30;

#[test]
#[ignore = "needs a node of another architecture: make arm64"]
fn foreign_node_serves_the_same_data_and_replies() -> anyhow::Result<()> {
    let program = std::env::var("ANNULUS_FOREIGN_NODE").context("ANNULUS_FOREIGN_NODE is not set")?;
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join(USERS), "user default on >swordfish allkeys allchannels +@all\n")?;
    let ring = Ring::start(&sibling_binary("annulus-node")?, dir.path())?;
    let expected_replies = replies(&ring, 0)?;
    ring.client(0)?.execute_inline("FLUSHALL")?;

    let mut foreign = replace_first_node(&ring, &program)?;
    let refused = contents::write(&ring, Phase::AllUp)?;
    ensure!(refused.is_empty(), "refused: {refused:#?}");
    let expected_data = contents::read(&mut ring.client(1)?)?;
    for node in 0..NODES {
        let mut client = ring.client(node)?;
        // With r = 1, reads return this node's local copies.
        client.execute_inline("ANNULUS CONSISTENCY 1 2 SLOPPY")?;
        eventually(WAIT_TIMEOUT, || {
            contents::compare(&expected_data, &contents::read(&mut client)?, &format!("node {node} differs"))
        })?;
    }
    for prefix in 1..=PREFIXES {
        contents::compare(&expected_replies, &replies(&ring, prefix)?, "the replies differ")?;
    }
    // `wait` closes the node's standard input, which stops it.
    foreign.wait()?;
    Ok(())
}

/// Restarts node 0 with another binary, and leaves the supervisor paused.
fn replace_first_node(ring: &Ring, program: &str) -> anyhow::Result<Child> {
    let pid = ring.pid_of(0)?;
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    kill(ring.supervisor()?, Signal::SIGSTOP)?;
    kill(pid, Signal::SIGTERM)?;
    ring::wait_for_exit(pid)?;
    let child =
        Command::new(program).args(command_line.split_terminator('\0').skip(1)).stdin(Stdio::piped()).spawn()?;
    for node in 0..NODES {
        eventually(WAIT_TIMEOUT, || {
            let nodes: String = redis::from_redis_value(ring.client(node)?.execute_inline("CLUSTER NODES")?)?;
            ensure!(!nodes.contains("disconnected"), "{nodes}");
            Ok(())
        })?;
    }
    Ok(child)
}

/// Executes [`COMMANDS`], each on the next node, and returns them with their replies.
fn replies(ring: &Ring, prefix: u16) -> anyhow::Result<String> {
    let execute = |(line, turn): (&str, u16)| {
        let reply = ring.client(turn % NODES)?.execute_inline(&line.replace("KEY", &prefix.to_string()))?;
        ensure!(!matches!(reply, Value::ServerError(_)), "{line}: {reply:?}");
        Ok(format!("{line}: {}\n", contents::format_reply(&reply)))
    };
    COMMANDS.lines().zip(prefix..).map(execute).collect()
}
