//! The HELP subcommand of commands that have subcommands, such as `CONFIG`, and the errors for invalid subcommands.

use super::subcommands;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// The help lines of each command: its subcommands and their descriptions.
const TOPICS: [(&str, &[&str]); 14] = [
    (
        "ACL",
        &[
            "WHOAMI, USERS, LIST, GETUSER <name>, CAT [<category>]",
            "    Show the users and permissions from the ACL file.",
            "DRYRUN <name> <command> [<arg> ...]",
            "    Check whether a user may execute a command.",
            "GENPASS [<bits>]",
            "    Generate a random password.",
        ],
    ),
    (
        "CLUSTER",
        &[
            "SLOTS, SHARDS, NODES, INFO, MYID, MYSHARDID, REPLICAS <node-id>",
            "    Describe the ring in Redis Cluster format.",
            "KEYSLOT <key>, COUNTKEYSINSLOT <slot>, GETKEYSINSLOT <slot> <count>",
            "    Return the hash slot of a key, or count or list the keys in a slot, from any node.",
        ],
    ),
    (
        "COMMAND",
        &[
            "(no subcommand), INFO [<name> ...], DOCS [<name> ...], COUNT",
            "    Describe or count the supported commands.",
            "LIST [FILTERBY <MODULE <name>|ACLCAT <category>|PATTERN <pattern>>]",
            "    List the command names.",
            "GETKEYS <command>, GETKEYSANDFLAGS <command>",
            "    Return the keys of a command, and their access flags.",
        ],
    ),
    (
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "    Return the settings that clients commonly query.",
            "SET <name> <value> [<name> <value> ...]",
            "    Set this node's SLOWLOG settings. Other settings are accepted only with their current value.",
            "RESETSTAT",
            "    Reset this node's statistics.",
        ],
    ),
    (
        "FUNCTION",
        &[
            "LOAD [REPLACE] <code>, DELETE <library>, FLUSH [ASYNC|SYNC]",
            "    Manage function libraries, which FCALL can call on any node.",
            "LIST [LIBRARYNAME <pattern>] [WITHCODE], STATS",
            "    List the libraries, or return statistics.",
            "DUMP, RESTORE <payload> [FLUSH|APPEND|REPLACE]",
            "    Export or import all libraries, in a format compatible with Redis.",
            "KILL",
            "    Not needed: a function is stopped automatically after one second.",
        ],
    ),
    (
        "LATENCY",
        &[
            "DOCTOR",
            "    Explain what has been slow in the cluster in the last minute.",
            "HISTOGRAM [<command> ...]",
            "    Return command latency histograms for this node.",
            "LATEST, HISTORY <event>, RESET [<event> ...]",
            "    Latency events are not monitored.",
        ],
    ),
    (
        "MEMORY",
        &["USAGE <key> [SAMPLES <count>]", "    Return the size in bytes of a key and its value on one replica."],
    ),
    (
        "OBJECT",
        &[
            "ENCODING <key>, REFCOUNT <key>, FREQ <key>",
            "    Return what Redis would report for the key with its default settings.",
        ],
    ),
    (
        "PUBSUB",
        &[
            "CHANNELS [<pattern>], NUMSUB [<channel> ...], NUMPAT",
            "    List channels and count subscriptions, across all nodes.",
            "SHARDCHANNELS [<pattern>], SHARDNUMSUB [<channel> ...]",
            "    List shard channels and count their subscribers, across all nodes.",
        ],
    ),
    (
        "SCRIPT",
        &[
            "LOAD <script>, EXISTS <sha1> [<sha1> ...], FLUSH [ASYNC|SYNC]",
            "    Manage cached scripts, which EVALSHA can call on any node.",
            "KILL",
            "    Not needed: a script is stopped automatically after one second.",
        ],
    ),
    (
        "XGROUP",
        &[
            "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <n>], SETID <key> <group> <id|$>, DESTROY <key> <group>",
            "    Manage consumer groups.",
            "CREATECONSUMER <key> <group> <consumer>, DELCONSUMER <key> <group> <consumer>",
            "    Manage the consumers of a group.",
        ],
    ),
    (
        "XINFO",
        &[
            "STREAM <key> [FULL [COUNT <count>]], GROUPS <key>, CONSUMERS <key> <group>",
            "    Describe a stream, its consumer groups or their consumers.",
        ],
    ),
    (
        "HOTKEYS",
        &[
            "START METRICS <count> [CPU] [NET] [COUNT <k>] [DURATION <seconds>] [SAMPLE <ratio>]",
            "    Track the keys with the most execution time or network traffic, on all nodes.",
            "GET",
            "    Return the results.",
            "STOP, RESET",
            "    Stop tracking, or discard the results.",
        ],
    ),
    (
        "SLOWLOG",
        &[
            "GET [<count>]",
            "    Return this node's slow commands, newest first.",
            "LEN, RESET",
            "    Return the length of the slow log, or clear it.",
        ],
    ),
];

/// Replies to a subcommand that the command's handler did not execute. Returns the help text if the subcommand is HELP. `command`
/// is in upper case, and `arguments` starts with the command's name.
///
/// # Errors
/// Fails if the subcommand is unknown or has the wrong number of arguments.
pub(crate) fn or_unknown(command: &'static str, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let lowercase_command = command.to_ascii_lowercase();
    let topic = TOPICS.iter().find(|(name, _)| *name == command);
    match (topic, arguments) {
        (Some((name, lines)), [_, subcommand]) if subcommand.eq_ignore_ascii_case(b"help") => {
            let first = Reply::Text(format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
            let last = ["HELP", "    Print this help."];
            let lines = lines.iter().copied().chain(last).map(Reply::Word);
            Ok(Reply::Array(std::iter::once(first).chain(lines).collect()))
        }
        (_, [_, subcommand, ..])
            if subcommands::supported(&lowercase_command)
                .any(|known| known.as_bytes().eq_ignore_ascii_case(subcommand)) =>
        {
            Err(CommandError::subcommand_arity(&lowercase_command, subcommand))
        }
        _ => Err(CommandError::UnknownSubcommand { subcommand: excerpt(arguments.get(1)), command }),
    }
}
