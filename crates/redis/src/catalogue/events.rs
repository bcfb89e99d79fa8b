//! Derives the keyspace events of a command, with the event names that Redis uses.
//!
//! A `Spec` is a command's entry in the command table.

use super::changed_keys::{ChangedKeys, changed_keys};
use super::table::{Id, Spec};
use crate::broker::events::{KeyEvent, class_of};
use crate::database::Database;
use crate::protocol::parse::integer;
use bytes::Bytes;
use std::collections::HashSet;

/// Events of commands that remove elements. If such a command empties its key, its own event is published, and then `del`. Other
/// commands that delete their key, such as `SINTERSTORE` with an empty result, publish only `del`.
const REMOVAL_EVENTS: &str =
    "lpop rpop lrem ltrim srem spop hdel zrem zremrangebyscore zremrangebyrank zremrangebylex zpopmin zpopmax";
/// Events that already imply that the key is gone, so no `del` follows them.
const DELETION_EVENTS: &str = "del rename_from move_from json.del";

/// Returns the keyspace events of an executed command, in the same order as Redis. Some events can be detected only by the
/// command's handler. They are excluded, because the handler [publishes them](crate::store::CommandStore::publish_keyspace_events).
///
/// `exists_after` takes a stored key and returns whether the key exists after the command, or `None` if the command did not write
/// the key. An unwritten key has no event.
pub(crate) fn events(
    database: Database,
    spec: &Spec,
    arguments: &[Bytes],
    exists_after: &dyn Fn(&Bytes) -> Option<bool>,
) -> Vec<KeyEvent> {
    let expiry_event = if sets_expiry(spec.id, arguments) { Some("expire") } else { None };
    let mut events = Vec::new();
    for (key, name) in candidate_events(database, spec, arguments) {
        let Some(exists) = exists_after(&key) else { continue };
        let names = match exists {
            true => [Some(name), expiry_event],
            false if is_among(DELETION_EVENTS, name) => [Some(name), None],
            false => [Some(name).filter(|name| is_among(REMOVAL_EVENTS, name)), Some("del")],
        };
        events.extend(names.into_iter().flatten().map(|name| KeyEvent::new(key.clone(), name)));
    }
    events
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Returns the stored keys that the command may write, each with the name of its event.
fn candidate_events(database: Database, spec: &Spec, arguments: &[Bytes]) -> Vec<(Bytes, &'static str)> {
    // Takes two pairs, each with the index of a key among the arguments and that key's event name.
    let two_events = |names: [(usize, &'static str); 2]| {
        names.map(|(index, name)| (database.stored_key(&arguments[index]), name)).to_vec()
    };
    let argument_is = |index: usize, word: &[u8]| arguments[index].eq_ignore_ascii_case(word);
    match spec.id {
        Id::Rename | Id::Renamenx => two_events([(1, "rename_from"), (2, "rename_to")]),
        Id::Xadd | Id::Xcfgset => Vec::new(),
        Id::Smove => two_events([(1, "srem"), (2, "sadd")]),
        Id::Rpoplpush | Id::Brpoplpush => two_events([(2, "lpush"), (1, "rpop")]),
        Id::Lmove | Id::Blmove => two_events([
            (2, if argument_is(4, b"left") { "lpush" } else { "rpush" }),
            (1, if argument_is(3, b"left") { "lpop" } else { "rpop" }),
        ]),
        Id::Move | Id::Copy => {
            let ChangedKeys::Keys(keys) = changed_keys(arguments) else { return Vec::new() };
            // A key without a database number is in the client's current database.
            let stored = |(database_number, key): (Option<u64>, Bytes)| {
                database_number.map_or(Some(database), Database::from_number).unwrap_or(database).stored_key(&key)
            };
            let names = if spec.id == Id::Copy { &["copy_to"][..] } else { &["move_from", "move_to"] };
            keys.into_iter().map(stored).zip(names.iter().copied()).collect()
        }
        _ => {
            let name = event_name(spec, arguments);
            // Every valid event name belongs to a class of `notify-keyspace-events`.
            if class_of(name).is_none() {
                return Vec::new();
            }
            // If a key is given twice, the `MSET` family publishes two events for it, and other commands publish one.
            let keeps_duplicates = matches!(spec.id, Id::Mset | Id::Msetnx | Id::Msetex);
            let mut seen = HashSet::new();
            let keys = spec.keys_of(arguments).filter(|&key| keeps_duplicates || seen.insert(key));
            keys.map(|key| (database.stored_key(key), name)).collect()
        }
    }
}

/// Returns the event name of a command. The default is the command's own name, so the caller must check that it is a valid event.
fn event_name(spec: &Spec, arguments: &[Bytes]) -> &'static str {
    // Whether a command such as `LMPOP numkeys key… LEFT` has `word` right after its keys. `count_index` is the index of `numkeys`.
    let pops_from = |count_index: usize, word: &[u8]| {
        let count = arguments
            .get(count_index)
            .and_then(|count| integer(count))
            .and_then(|count| usize::try_from(count).ok());
        let end = count.and_then(|count| arguments.get(count.checked_add(count_index + 1)?));
        end.is_some_and(|end| end.eq_ignore_ascii_case(word))
    };
    let has_option = |word: &[u8]| arguments.iter().skip(2).any(|option| option.eq_ignore_ascii_case(word));
    match spec.id {
        Id::Setnx | Id::Setex | Id::Psetex | Id::Getset | Id::Mset | Id::Msetex | Id::Msetnx | Id::Bitop => "set",
        Id::Bitfield => "setbit",
        Id::Increx if has_option(b"byfloat") => "incrbyfloat",
        Id::Incr | Id::Decr | Id::Decrby | Id::Increx => "incrby",
        Id::Pfmerge => "pfadd",
        Id::Unlink | Id::Getdel | Id::Delex | Id::Delifeq => "del",
        Id::Pexpire | Id::Expireat | Id::Pexpireat => "expire",
        Id::Getex if has_option(b"persist") => "persist",
        Id::Getex => "expire",
        Id::RestoreAsking => "restore",
        Id::Sort => "sortstore",
        Id::Lpushx => "lpush",
        Id::Rpushx => "rpush",
        Id::Blpop => "lpop",
        Id::Brpop => "rpop",
        Id::Lmpop if pops_from(1, b"left") => "lpop",
        Id::Blmpop if pops_from(2, b"left") => "lpop",
        Id::Lmpop | Id::Blmpop => "rpop",
        Id::Hmset | Id::Hsetnx | Id::Hsetex => "hset",
        Id::Hgetdel => "hdel",
        Id::Hgetex if has_option(b"persist") => "hpersist",
        Id::Hpexpire | Id::Hexpireat | Id::Hpexpireat | Id::Hgetex => "hexpire",
        // Look for INCR only among the options before the first score, because a member may also be named `incr`.
        Id::Zadd if arguments[2..].iter().take_while(|word| is_zadd_option(word)).any(|word| is_incr(word)) => {
            "zincr"
        }
        Id::Zincrby => "zincr",
        Id::Geoadd => "zadd",
        Id::Bzpopmin => "zpopmin",
        Id::Bzpopmax => "zpopmax",
        Id::Zmpop if pops_from(1, b"min") => "zpopmin",
        Id::Bzmpop if pops_from(2, b"min") => "zpopmin",
        Id::Zmpop | Id::Bzmpop => "zpopmax",
        Id::Georadius | Id::Georadiusbymember => "georadiusstore",
        Id::JsonForget => "json.del",
        Id::Xdelex | Id::Xackdel => "xdel",
        _ => spec.name,
    }
}

fn is_incr(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"incr")
}

fn is_zadd_option(word: &[u8]) -> bool {
    is_incr(word)
        || [&b"nx"[..], b"xx", b"gt", b"lt", b"ch"].iter().any(|option| word.eq_ignore_ascii_case(option))
}

/// Whether the command writes a string together with an expiry time.
fn sets_expiry(id: Id, arguments: &[Bytes]) -> bool {
    let options = match id {
        Id::Setex | Id::Psetex => return true,
        Id::Set => &arguments[3..],
        Id::Msetex => msetex_options(arguments),
        _ => return false,
    };
    options.iter().any(is_expiry_option)
}

fn msetex_options(arguments: &[Bytes]) -> &[Bytes] {
    let pairs = integer(&arguments[1]).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    arguments.get(pairs.saturating_mul(2).saturating_add(2)..).unwrap_or_default()
}

fn is_expiry_option(option: &Bytes) -> bool {
    [&b"ex"[..], b"px", b"exat", b"pxat"].iter().any(|time| option.eq_ignore_ascii_case(time))
}

/// Whether a command that writes is a plain write: it stores or deletes each of its keys regardless of the current value.
pub(crate) fn is_plain_write(id: Id, arguments: &[Bytes]) -> bool {
    match id {
        Id::Set => arguments.len() == 3 || (arguments.len() == 5 && is_expiry_option(&arguments[3])),
        Id::Msetex => !msetex_options(arguments)
            .iter()
            .any(|word| word.eq_ignore_ascii_case(b"nx") || word.eq_ignore_ascii_case(b"xx")),
        Id::Setex | Id::Psetex | Id::Mset | Id::Del | Id::Unlink | Id::Annulus => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::{Access, COMMANDS};

    /// The writes whose events come from their handlers, or from the commands that they execute.
    const INDIRECT_EVENTS: &str = "eval evalsha exec fcall xadd xautoclaim xclaim xgroup xreadgroup";
    /// The writes that have no keyspace event.
    const NO_EVENTS: &str = "bf.add bf.insert bf.loadchunk bf.madd bf.reserve function publish script spublish watch xack xcfgset xnack";

    fn describe(line: &str, exists_after: &dyn Fn(&Bytes) -> Option<bool>) -> String {
        let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let events = events(Database::default(), Spec::find(&arguments[0]).unwrap(), &arguments, exists_after);
        let text = |event: KeyEvent| format!("{} {}", event.name, String::from_utf8_lossy(&event.key));
        events.into_iter().map(text).collect::<Vec<_>>().join(", ")
    }

    /// By default, a write publishes an event only if the command's name is also the name of an event. Any other
    /// write would silently publish nothing.
    #[test]
    fn every_write_declares_its_event() {
        for spec in COMMANDS.iter().filter(|spec| spec.access == Access::Write) {
            // Two optional arguments suffice for any command to name a key.
            let count = if spec.arity < 0 { 2 - spec.arity } else { spec.arity };
            let line = spec.name.to_owned() + &" 1".repeat(usize::try_from(count).unwrap() - 1);
            let has_event = !describe(&line, &|_| Some(true)).is_empty();
            let is_exempt = is_among(INDIRECT_EVENTS, spec.name) || is_among(NO_EVENTS, spec.name);
            assert!(
                has_event != is_exempt,
                "which keyspace event does `{}` publish? Either name it in `event_name` and in `broker::events::CLASSES`, or list the \
                 command in INDIRECT_EVENTS or NO_EVENTS",
                spec.name
            );
        }
    }

    /// Commands that Redis 7 has are tested elsewhere, by comparing their events with those of a real Redis server.
    #[test]
    fn commands_newer_than_redis_7_emit_the_events_of_similar_commands() {
        for (line, expected) in [
            // The key `ex` must not be mistaken for the option `EX`.
            ("MSETEX 2 ex 1 b 2 EX 5", "set ex, expire ex, set b, expire b"),
            ("MSETEX 1 ex 1 KEEPTTL", "set ex"),
            ("HSETEX h EX 5 FIELDS 1 f v", "hset h"),
            ("HGETEX h PERSIST FIELDS 1 f", "hpersist h"),
            ("HPEXPIREAT h 5 FIELDS 1 f", "hexpire h"),
            ("XDELEX x KEEPREF IDS 1 1-1", "xdel x"),
            ("XACK x g 1-1", ""),
        ] {
            assert_eq!(describe(line, &|_| Some(true)), expected, "{line}");
        }
        assert_eq!(describe("HGETDEL h FIELDS 1 f", &|_| Some(false)), "hdel h, del h");
        assert_eq!(describe("DELIFEQ a 1", &|_| Some(false)), "del a");
        assert_eq!(describe("SADD s a", &|_| None), "");
    }
}
