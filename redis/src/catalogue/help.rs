//! The HELP subcommand of container commands.

use super::subcommands::served;
use crate::protocol::error::{CommandError, shown};
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// The help lines of each command: its subcommands and their descriptions.
const TOPICS: [(&str, &[&str]); 13] = [
    (
        "ACL",
        &[
            "WHOAMI, USERS, LIST, GETUSER <name>, CAT [<category>]",
            "    Who may do what, by the file of users.",
            "DRYRUN <name> <command> [<arg> ...]",
            "    Whether a user may carry out a command.",
            "GENPASS [<bits>]",
            "    A random password.",
        ],
    ),
    (
        "CLUSTER",
        &[
            "SLOTS, SHARDS, NODES, INFO, MYID, MYSHARDID, REPLICAS <node-id>",
            "    The ring in the terms of Redis Cluster.",
            "KEYSLOT <key>, COUNTKEYSINSLOT <slot>, GETKEYSINSLOT <slot> <count>",
            "    Hash slots and the keys in them, from wherever they are.",
        ],
    ),
    (
        "COMMAND",
        &[
            "(no subcommand), INFO [<name> ...], DOCS [<name> ...], COUNT",
            "    The commands that are served here.",
            "LIST [FILTERBY <MODULE <name>|ACLCAT <category>|PATTERN <pattern>>]",
            "    Their names.",
            "GETKEYS <command>, GETKEYSANDFLAGS <command>",
            "    The keys of a command, and what it does to them.",
        ],
    ),
    (
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "    Settings that clients ask for.",
            "SET <name> <value> [<name> <value> ...]",
            "    SLOWLOG's settings of this node; others are accepted where it changes nothing.",
            "RESETSTAT",
            "    Begins this node's statistics anew.",
        ],
    ),
    (
        "FUNCTION",
        &[
            "LOAD [REPLACE] <code>, DELETE <library>, FLUSH [ASYNC|SYNC]",
            "    Libraries whose functions FCALL can call, at any node.",
            "LIST [LIBRARYNAME <pattern>] [WITHCODE], STATS",
            "    What there is.",
            "DUMP, RESTORE <payload> [FLUSH|APPEND|REPLACE]",
            "    All libraries, to and from any Redis.",
            "KILL",
            "    A function that runs for longer than a second is stopped anyway.",
        ],
    ),
    (
        "LATENCY",
        &[
            "HISTOGRAM [<command> ...]",
            "    How long commands took on this node.",
            "LATEST, HISTORY <event>, RESET [<event> ...]",
            "    Events are not monitored.",
        ],
    ),
    ("MEMORY", &["USAGE <key> [SAMPLES <count>]", "    Bytes of a key and its object, at one replica."]),
    (
        "OBJECT",
        &["ENCODING <key>, REFCOUNT <key>, FREQ <key>", "    What Redis would tell of the key by default."],
    ),
    (
        "PUBSUB",
        &[
            "CHANNELS [<pattern>], NUMSUB [<channel> ...], NUMPAT",
            "    Who listens, at all nodes.",
            "SHARDCHANNELS [<pattern>], SHARDNUMSUB [<channel> ...]",
            "    The same for channels of shards.",
        ],
    ),
    (
        "SCRIPT",
        &[
            "LOAD <script>, EXISTS <sha1> [<sha1> ...], FLUSH [ASYNC|SYNC]",
            "    Scripts that EVALSHA can name, at any node.",
            "KILL",
            "    A script that runs for longer than a second is stopped anyway.",
        ],
    ),
    (
        "XGROUP",
        &[
            "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <n>], SETID <key> <group> <id|$>, DESTROY <key> <group>",
            "    Groups of consumers.",
            "CREATECONSUMER <key> <group> <consumer>, DELCONSUMER <key> <group> <consumer>",
            "    Their consumers.",
        ],
    ),
    (
        "XINFO",
        &[
            "STREAM <key> [FULL [COUNT <count>]], GROUPS <key>, CONSUMERS <key> <group>",
            "    About a stream and who reads it.",
        ],
    ),
    (
        "SLOWLOG",
        &[
            "GET [<count>]",
            "    Commands that were slow on this node, the last first.",
            "LEN, RESET",
            "    How many are kept; forgets them.",
        ],
    ),
];

/// Replies to a subcommand that the command's handler did not execute. Returns the help text if the subcommand is HELP.
///
/// # Errors
/// Fails if the subcommand is unknown or has the wrong number of arguments.
pub(crate) fn or_unknown(command: &'static str, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let lower = command.to_ascii_lowercase();
    let topic = TOPICS.iter().find(|(name, _)| *name == command);
    match (topic, arguments) {
        (Some((name, lines)), [_, word]) if word.eq_ignore_ascii_case(b"help") => {
            let first = Reply::Text(format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
            let last = ["HELP", "    Print this help."];
            let lines = lines.iter().copied().chain(last).map(Reply::Word);
            Ok(Reply::Array(std::iter::once(first).chain(lines).collect()))
        }
        (_, [_, word, ..]) if served(&lower).any(|known| known.as_bytes().eq_ignore_ascii_case(word)) => {
            Err(CommandError::subcommand_arity(&lower, word))
        }
        _ => Err(CommandError::UnknownSubcommand { subcommand: shown(arguments.get(1)), command }),
    }
}
