//! ACL categories of commands and subcommands. They match Redis 7, so `-@dangerous` denies the same commands as it does there. A
//! test compares the categories with those of a Redis server.
//!
//! As in Redis, a *container* is a command that has subcommands, and a subcommand is named `container|subcommand`.

use super::subcommands;
use super::table::{Access, Id, Spec};
use bytes::Bytes;

/// All categories, in the order in which Redis lists them.
pub(crate) const CATEGORIES: [&str; 23] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "bloom",
];

/// Administrative commands and subcommands. All of them are also in `@dangerous`.
const ADMIN: &str = "lastsave monitor role acl|deluser acl|dryrun acl|getuser acl|list acl|load acl|log acl|save acl|setuser \
                     acl|users client|kill client|list client|no-evict client|pause client|unblock client|unpause \
                     cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|count-failure-reports \
                     cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslots cluster|forget \
                     cluster|meet cluster|replicas cluster|replicate cluster|reset cluster|saveconfig \
                     cluster|set-config-epoch cluster|setslot cluster|slaves config|get config|resetstat \
                     config|rewrite config|set hotkeys|get hotkeys|reset hotkeys|start hotkeys|stop \
                     latency|doctor latency|graph latency|histogram latency|history \
                     latency|latest latency|reset module|list module|load module|loadex module|unload slowlog|get \
                     slowlog|len slowlog|reset";

/// Dangerous commands that are not administrative.
const DANGEROUS: &str = "flushall flushdb info keys restore restore-asking sort sort_ro";

/// Subcommands that read data.
const READ: &str = "annulus|get memory|usage object|encoding object|freq object|idletime object|refcount \
                    xinfo|consumers xinfo|groups xinfo|stream";
/// Subcommands that write data.
const WRITE: &str = "annulus|del annulus|put function|delete function|flush function|load function|restore \
                     xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy xgroup|setid";

/// Returns the name under which a command appears in the audit log, or `None` if it is not audited. A command is audited if it changes
/// node-wide state, closes connections, is a flush, or reveals information about users. Commands that monitoring tools poll
/// every few seconds are not audited.
pub(crate) fn audit_name(spec: &Spec, arguments: &[Bytes]) -> Option<String> {
    let audited: &[&str] = match spec.id {
        Id::Flushall | Id::Flushdb | Id::Monitor => return Some(spec.name.to_owned()),
        Id::Acl => &["dryrun", "getuser", "list", "users"],
        Id::Client => &["kill"],
        Id::Config => &["resetstat", "set"],
        Id::Function | Id::Script => &["flush"],
        Id::Hotkeys => &["reset", "start", "stop"],
        Id::Latency | Id::Slowlog => &["reset"],
        _ => return None,
    };
    let (_, subcommand) = subcommands::find(spec.name, arguments.get(1)?)?;
    audited.contains(&subcommand).then(|| format!("{}|{subcommand}", spec.name))
}

/// Whether a command may change keys or functions. A script may, unless it is run by a read-only command such as `EVAL_RO`.
pub(crate) fn may_write(spec: &Spec, arguments: &[Bytes]) -> bool {
    match spec.id {
        Id::Function => {
            let subcommand = arguments.get(1).and_then(|word| subcommands::find(spec.name, word));
            subcommand.is_some_and(|(_, name)| matches!(name, "delete" | "flush" | "load" | "restore"))
        }
        // `WATCH` is declared as `Access::Write`, but changes nothing.
        Id::Watch => false,
        _ => spec.is_flush() || (spec.access == Access::Write && !spec.keys.is_empty()),
    }
}

/// Whether the reply of a command may contain stored data of any size.
pub(crate) fn returns_data(spec: &Spec, arguments: &[Bytes]) -> bool {
    match spec.id {
        Id::Set => arguments.iter().skip(3).any(|option| option.eq_ignore_ascii_case(b"get")),
        Id::Eval | Id::Evalsha | Id::Fcall | Id::Sort | Id::Georadius | Id::Georadiusbymember => true,
        Id::Getdel | Id::Getex | Id::Getset | Id::Hgetdel | Id::Hgetex | Id::JsonArrpop => true,
        Id::Lmove | Id::Lmpop | Id::Lpop | Id::Rpop | Id::Rpoplpush | Id::Spop => true,
        Id::Zmpop | Id::Zpopmax | Id::Zpopmin | Id::Xautoclaim | Id::Xclaim | Id::Xreadgroup => true,
        _ => spec.access != Access::Write,
    }
}

/// Returns the categories of a command, or of one of its subcommands.
pub(crate) fn categories(spec: &Spec, subcommand: Option<&str>) -> Vec<&'static str> {
    let name = subcommand.map_or_else(|| spec.name.to_owned(), |subcommand| format!("{}|{subcommand}", spec.name));
    let is_listed_in = |list: &str| list.split_whitespace().any(|entry| entry == name);
    let is_container = subcommands::all(spec.name).next().is_some();
    let access = match spec.access {
        _ if is_container && is_listed_in(READ) => Some("read"),
        _ if is_container && is_listed_in(WRITE) => Some("write"),
        Access::None => None,
        _ if is_container || matches!(spec.group, "pubsub" | "scripting" | "transactions") => None,
        // `All` means that the command accesses keys that are not among its arguments.
        Access::All if spec.is_flush() => Some("write"),
        Access::Read | Access::All => Some("read"),
        Access::Write => Some("write"),
    };
    // As in Redis, a container command without a subcommand is not in the category of its command group.
    let has_no_group = (is_container && subcommand.is_none() && spec.name != "command") || name == "pubsub|help";
    let is_sort = matches!(spec.id, Id::Sort | Id::SortRo);
    let group = if has_no_group || is_sort { None } else { group_category(spec) };
    let sort_types = if is_sort { &["set", "sortedset", "list"][..] } else { &[] };
    let speed = if spec.fast { "fast" } else { "slow" };
    let admin = is_listed_in(ADMIN);
    let dangerous = admin || is_listed_in(DANGEROUS);
    let flags = [(spec.is_blocking(), "blocking"), (admin, "admin"), (dangerous, "dangerous")];
    let flags = flags.into_iter().filter_map(|(applies, flag)| applies.then_some(flag));
    access.into_iter().chain(group).chain(sort_types.iter().copied()).chain([speed]).chain(flags).collect()
}

fn group_category(spec: &Spec) -> Option<&'static str> {
    match (spec.name, spec.group) {
        ("asking" | "command" | "readonly" | "readwrite" | "wait" | "waitaof", _) | (_, "connection") => {
            Some("connection")
        }
        ("dbsize" | "flushall" | "flushdb", _) | (_, "generic") => Some("keyspace"),
        (_, "sorted-set") => Some("sortedset"),
        (_, "transactions") => Some("transaction"),
        (_, group) => CATEGORIES.into_iter().find(|category| *category == group),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::COMMANDS;

    /// The writes whose replies contain no stored data, unless an option or a queued command asks for it.
    const SHORT_REPLIES: &str = "\
        append bf.add bf.insert bf.loadchunk bf.madd bf.reserve bitfield bitop copy decr decrby del delex \
        delifeq exec expire expireat function geoadd geosearchstore hdel hexpire hexpireat hincrby hincrbyfloat \
        hmset hpersist hpexpire hpexpireat hset hsetex hsetnx incr incrby incrbyfloat increx json.arrappend \
        json.arrinsert json.arrtrim json.clear json.del json.forget json.merge json.mset json.numincrby \
        json.nummultby json.numpowby json.set json.strappend json.toggle linsert lpush lpushx lrem lset ltrim \
        move mset msetex msetnx persist pexpire pexpireat pfadd pfmerge psetex publish rename renamenx restore \
        restore-asking rpush rpushx sadd script sdiffstore set setbit setex setnx setrange sinterstore smove \
        spublish srem sunionstore unlink watch xack xackdel xadd xcfgset xdel xdelex xgroup xnack xsetid xtrim \
        zadd zdiffstore zincrby zinterstore zrangestore zrem zremrangebylex zremrangebyrank zremrangebyscore \
        zunionstore";

    /// By default, no memory is reserved for the reply of a write. If a write returned data without declaring it,
    /// many large replies could exhaust a node's memory.
    #[test]
    fn every_write_declares_the_size_of_its_reply() {
        // A blocking command reserves memory for each of its reads.
        for spec in COMMANDS.iter().filter(|spec| !spec.is_blocking()) {
            let is_short = SHORT_REPLIES.split(' ').any(|name| name == spec.name);
            assert!(
                returns_data(spec, &[]) != is_short,
                "can the reply of `{}` contain stored data? If so, add it to `returns_data`, and otherwise to SHORT_REPLIES",
                spec.name
            );
        }
    }
}
