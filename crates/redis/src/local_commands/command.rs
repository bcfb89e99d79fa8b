//! `COMMAND`: the command table, which clients read to find the keys of a command.
//!
//! A [`Spec`] is one row of that table. `Reply::Word` is a constant bulk string, and `Reply::Text` is a computed bulk string.

use super::modules::command_group;
use crate::catalogue::categories::categories;
use crate::catalogue::keys::{Extent, KeySpec};
use crate::catalogue::table::{Access, COMMANDS, Id, Spec};
use crate::catalogue::{help, subcommands};
use crate::glob;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// The result of `key_range` for a command that has no key at a fixed position.
const NO_KEY_RANGE: (usize, i64, usize) = (0, 0, 0);

/// `COMMAND [COUNT | INFO [name …] | DOCS [name …] | LIST [FILTERBY PATTERN pattern] | GETKEYS command …]`
pub(crate) fn answer(arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let Some(subcommand) = arguments.get(1) else {
        return Ok(Reply::Array(COMMANDS.iter().map(describe_command).collect()));
    };
    let lower = subcommand.to_ascii_lowercase();
    match (lower.as_slice(), &arguments[2..]) {
        (b"count", []) => Ok(Reply::count(COMMANDS.len())),
        (b"info", []) => Ok(Reply::Array(COMMANDS.iter().map(describe_command).collect())),
        (b"info", names) => {
            let describe = |name: &Bytes| Spec::find(name).map_or(Reply::Null, describe_command);
            Ok(Reply::Array(names.iter().map(describe).collect()))
        }
        (b"docs", []) => Ok(Reply::Map(COMMANDS.iter().map(command_docs).collect())),
        (b"docs", names) => {
            Ok(Reply::Map(names.iter().filter_map(|name| Spec::find(name)).map(command_docs).collect()))
        }
        (b"list", []) => Ok(names_matching(|_, _, _| true)),
        (b"list", [filter, kind, value]) if filter.eq_ignore_ascii_case(b"filterby") => {
            let kind = kind.to_ascii_lowercase();
            let value = value.to_ascii_lowercase();
            match kind.as_slice() {
                b"pattern" => Ok(names_matching(|_, _, candidate| glob::matches(&value, candidate.as_bytes()))),
                b"aclcat" => Ok(names_in_category(&value)),
                b"module" => Ok(names_matching(|spec, _, _| Some(spec.group) == command_group(&value))),
                _ => Err(CommandError::Syntax),
            }
        }
        (b"list", _) => Err(CommandError::Syntax),
        (b"getkeys", command @ [_, ..]) => {
            Ok(Reply::Array(find_command_with_keys(command)?.keys_of(command).cloned().map(Reply::Bulk).collect()))
        }
        (b"getkeysandflags", command @ [_, _, ..]) => {
            let keys = find_command_with_keys(command)?
                .keys_with_flags(command)
                .map(|(key, flags)| Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Set(to_statuses(flags))]));
            Ok(Reply::Array(keys.collect()))
        }
        // Answer `COMMAND HELP`. Anything else is an error.
        _ => help::or_unknown("COMMAND", arguments),
    }
}

/// Returns the names of the supported commands and subcommands in an ACL category.
pub(crate) fn names_in_category(category: &[u8]) -> Reply {
    names_matching(|spec, subcommand, _| {
        categories(spec, subcommand).iter().any(|name| name.as_bytes() == category)
    })
}

/// Returns the names of the supported commands and subcommands that pass a filter. `filter` gets the command, the subcommand and
/// the full name, such as `client|list`.
fn names_matching(filter: impl Fn(&Spec, Option<&str>, &str) -> bool) -> Reply {
    let mut names = Vec::new();
    for spec in COMMANDS {
        names.extend(filter(spec, None, spec.name).then(|| Reply::Word(spec.name)));
        for subcommand in subcommands::supported(spec.name) {
            let name = format!("{}|{subcommand}", spec.name);
            names.extend(filter(spec, Some(subcommand), &name).then_some(Reply::Text(name)));
        }
    }
    Reply::Array(names)
}

/// Looks up a command, and checks that it has key arguments and a valid arity.
fn find_command_with_keys(command: &[Bytes]) -> Result<&'static Spec, CommandError> {
    let spec = Spec::find(&command[0]).ok_or(CommandError::Fixed("ERR Invalid command specified"))?;
    if spec.keys.is_empty() {
        return Err(CommandError::Fixed("ERR The command has no key arguments"));
    }
    if !spec.accepts_arity(command.len()) {
        return Err(CommandError::Fixed("ERR Invalid number of arguments specified for command"));
    }
    Ok(spec)
}

/// Converts flags to RESP simple strings.
fn to_statuses(flags: &[&'static str]) -> Vec<Reply> {
    flags.iter().copied().map(Reply::Status).collect()
}

fn describe_command(spec: &'static Spec) -> Reply {
    let subcommands = subcommands::supported_with_arity(spec.name);
    let subcommands = subcommands.map(|(name, arity)| describe_subcommand(spec, name, arity)).collect();
    let name_and_arity = [Reply::Word(spec.name), Reply::Integer(spec.arity)];
    description(name_and_arity, &flags(spec), key_range(spec), &categories(spec, None), spec.keys, subcommands)
}

fn describe_subcommand(spec: &'static Spec, name: &str, arity: i64) -> Reply {
    let categories = categories(spec, Some(name));
    let in_category = |category| categories.contains(&category);
    let (reads, writes) = (in_category("read"), in_category("write"));
    let mut flags = match (reads, writes) {
        (true, _) => vec!["readonly"],
        (_, true) => vec!["write"],
        _ => vec!["loading", "stale"],
    };
    flags.extend(in_category("admin").then_some("admin"));
    // Use the command's key positions, because all its subcommands that take a key have the key at the same position.
    let keys = if reads || writes { spec.with_subcommand(name.as_bytes()).keys } else { &[] };
    let range = if keys.is_empty() { NO_KEY_RANGE } else { key_range(spec) };
    let name_and_arity = [Reply::Text(format!("{}|{name}", spec.name)), Reply::Integer(arity)];
    description(name_and_arity, &flags, range, &categories, keys, Vec::new())
}

/// Builds one entry of the `COMMAND INFO` reply.
fn description(
    name_and_arity: [Reply; 2],
    flags: &[&'static str],
    (first, last, step): (usize, i64, usize),
    categories: &[&str],
    keys: &[KeySpec],
    subcommands: Vec<Reply>,
) -> Reply {
    let categories = categories.iter().map(|name| Reply::StatusText(format!("@{name}")));
    let mut parts = Vec::from(name_and_arity);
    parts.extend([
        Reply::Set(to_statuses(flags)),
        Reply::count(first),
        Reply::Integer(last),
        Reply::count(step),
        Reply::Set(categories.collect()),
        // The command tips, which tell a cluster client to query several nodes. There are none: any node gives the complete answer.
        Reply::Array(Vec::new()),
        Reply::Array(keys.iter().map(key_specification).collect()),
        Reply::Array(subcommands),
    ]);
    Reply::Array(parts)
}

fn flags(spec: &Spec) -> Vec<&'static str> {
    let mut flags = match spec.access {
        _ if spec.group == "pubsub" && spec.id != Id::Pubsub => vec!["pubsub", "loading", "stale"],
        Access::None => vec!["loading", "stale"],
        // `All` means that the command accesses keys that are not among its arguments.
        Access::All if spec.is_flush() => vec!["write"],
        Access::Read | Access::All => vec!["readonly"],
        Access::Write => vec!["write"],
    };
    flags.extend(spec.fast.then_some("fast"));
    flags.extend(spec.is_blocking().then_some("blocking"));
    flags.extend(spec.allows_unauthenticated().then_some("no_auth"));
    // `last()` is `None` if the key positions depend on other arguments. `SORT_RO` may read further keys through its patterns.
    let has_movable_keys = spec.keys.iter().any(|keys| keys.last().is_none()) || spec.id == Id::SortRo;
    flags.extend(has_movable_keys.then_some("movablekeys"));
    flags
}

/// Returns the positions of the first and last key, and the step between keys. A negative position counts from the end.
/// Cluster clients use the positions to choose a node.
fn key_range(spec: &Spec) -> (usize, i64, usize) {
    let mut ranges = spec.keys.iter().filter_map(|keys| Some((keys.first, keys.last()?, keys.step)));
    match (spec.id, ranges.next()) {
        // A shard channel is not a key, but has a hash slot.
        (Id::Spublish, _) => (1, 1, 1),
        (Id::Ssubscribe | Id::Sunsubscribe, _) => (1, -1, 1),
        (_, None) => NO_KEY_RANGE,
        (_, Some((first, last, step))) => (first, ranges.next_back().map_or(last, |(_, last, _)| last), step),
    }
}

/// Returns a Redis 7 key specification: where the keys are, and how they are accessed.
fn key_specification(keys: &KeySpec) -> Reply {
    let &KeySpec { first, extent, step, flags } = keys;
    let text = Reply::Word;
    let step = (text("keystep"), Reply::count(step));
    let search = |kind, fields| Reply::Map(vec![(text("type"), text(kind)), (text("spec"), Reply::Map(fields))]);
    let index = |index| search("index", vec![(text("index"), Reply::count(index))]);
    // `last_key` is relative to the first key or, if negative, to the end. With `limit` n, only the first 1/n of the remaining
    // arguments are keys.
    let range = |last_key, limit, step| {
        search(
            "range",
            vec![(text("lastkey"), Reply::Integer(last_key)), step, (text("limit"), Reply::Integer(limit))],
        )
    };
    let no_limit = 0;
    let (begin, find) = match extent {
        Extent::One => (index(first), range(0, no_limit, step)),
        Extent::All => (index(first), range(-1, no_limit, step)),
        Extent::AllButLast => (index(first), range(-2, no_limit, step)),
        Extent::Counted => {
            let fields = vec![(text("keynumidx"), Reply::Integer(0)), (text("firstkey"), Reply::Integer(1)), step];
            (index(first - 1), search("keynum", fields))
        }
        Extent::Streams => {
            let fields = vec![(text("keyword"), text("STREAMS")), (text("startfrom"), Reply::count(first))];
            // The keys are the first half of the remaining arguments.
            (search("keyword", fields), range(-1, 2, step))
        }
        // The key follows an option, such as STORE. Clients have to use COMMAND GETKEYS to find it.
        Extent::Option(_) => (search("unknown", Vec::new()), search("unknown", Vec::new())),
    };
    Reply::Map(vec![
        (text("flags"), Reply::Set(to_statuses(flags))),
        (text("begin_search"), begin),
        (text("find_keys"), find),
    ])
}

fn command_docs(spec: &Spec) -> (Reply, Reply) {
    let documentation = vec![
        (Reply::Word("summary"), Reply::Word(spec.summary)),
        (Reply::Word("since"), Reply::Word("1.0.0")),
        (Reply::Word("group"), Reply::Word(spec.group)),
        (Reply::Word("arguments"), Reply::Array(Vec::new())),
    ];
    (Reply::Word(spec.name), Reply::Map(documentation))
}
