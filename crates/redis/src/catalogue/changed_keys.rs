//! Determines which keys a command has changed. A migration from Redis uses this to follow the Redis server's replication stream.

use super::table::{Access, Id, Spec};
use crate::protocol::parse::integer;
use bytes::Bytes;

/// The effect of a replicated command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangedKeys {
    /// `SELECT`: no keys changed, but subsequent commands apply to the database with this number.
    Database(u64),
    /// At most these keys changed. Each comes with the number of its database, or `None` for the selected database.
    Keys(Vec<(Option<u64>, Bytes)>),
    /// Any key may have changed.
    All,
}

/// Commands that Annulus does not support, and that change at most the key in their first argument.
const SINGLE_KEY_COMMANDS: &str = "expiremember expirememberat pexpirememberat vadd vrem vsetattr xidmprecord \
                                   ardel ardelrange arinsert armset arring arseek arset restore-asking";
/// Commands that Annulus does not support, and that change no key.
const KEYLESS_COMMANDS: &str = "replconf";

/// Returns the keys that a command may have changed. An unknown command may have changed any key.
#[must_use]
pub fn changed_keys(arguments: &[Bytes]) -> ChangedKeys {
    let Some(name) = arguments.first() else { return ChangedKeys::Keys(Vec::new()) };
    let Some(spec) = Spec::find(name) else { return changed_by_unsupported(name, arguments) };
    let number_at = |index: usize| {
        arguments.get(index).and_then(|word| integer(word)).and_then(|number| u64::try_from(number).ok())
    };
    let keys = || spec.keys_of(arguments).map(|key| (None, key.clone())).collect::<Vec<_>>();
    match spec.id {
        _ if !spec.accepts_arity(arguments.len()) || spec.is_flush() => ChangedKeys::All,
        Id::Select => number_at(1).map_or(ChangedKeys::All, ChangedKeys::Database),
        // `MOVE key database` changes the key in both databases.
        Id::Move => ChangedKeys::Keys(vec![(None, arguments[1].clone()), (number_at(2), arguments[1].clone())]),
        Id::Copy => {
            // `COPY source destination [DB number] [REPLACE]`
            let first_option = 3;
            let db_option = arguments.iter().skip(first_option).position(|word| word.eq_ignore_ascii_case(b"db"));
            let database = db_option.and_then(|index| number_at(first_option + index + 1));
            ChangedKeys::Keys(vec![(database, arguments[2].clone())])
        }
        // A script may change keys that it does not declare. Scripts are rare in the stream, because by default Redis
        // replicates only the writes that they execute.
        Id::Eval | Id::Evalsha | Id::Fcall => ChangedKeys::All,
        _ if spec.access == Access::Write => ChangedKeys::Keys(keys()),
        _ => ChangedKeys::Keys(Vec::new()),
    }
}

fn changed_by_unsupported(name: &[u8], arguments: &[Bytes]) -> ChangedKeys {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    let is_listed_in = |names: &str| names.split(' ').any(|known| known == name);
    match arguments.get(1) {
        _ if is_listed_in(KEYLESS_COMMANDS) => ChangedKeys::Keys(Vec::new()),
        // A name with a dot is a module command, such as `TS.ADD`. Some module commands change further keys. Those keys can
        // be ignored, because they have data types that Annulus cannot store.
        Some(key) if name.contains('.') || is_listed_in(SINGLE_KEY_COMMANDS) => {
            ChangedKeys::Keys(vec![(None, key.clone())])
        }
        _ => ChangedKeys::All,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the changed keys, each prefixed with its database number if it has one.
    fn describe(line: &str) -> String {
        let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let key = |(database, key): (Option<u64>, Bytes)| {
            let key = String::from_utf8_lossy(&key).into_owned();
            database.map_or_else(|| key.clone(), |database| format!("{database}/{key}"))
        };
        match changed_keys(&arguments) {
            ChangedKeys::Database(number) => format!("database {number}"),
            ChangedKeys::Keys(keys) => keys.into_iter().map(key).collect::<Vec<_>>().join(" "),
            ChangedKeys::All => String::from("all"),
        }
    }

    #[test]
    fn changed_keys_of_commands_are_identified() {
        for (line, expected) in [
            ("SELECT 3", "database 3"),
            ("SET a 1 PXAT 5", "a"),
            ("del a b", "a b"),
            ("MSET a 1 b 2", "a b"),
            ("RENAME a b", "a b"),
            ("MOVE a 5", "a 5/a"),
            ("COPY a b", "b"),
            ("COPY a b REPLACE DB 2", "2/b"),
            ("ZUNIONSTORE a 2 b c", "a b c"),
            ("SORT a LIMIT 0 1 STORE b", "a b"),
            ("XGROUP CREATE a group 0", "a"),
            ("XCLAIM a group consumer 0 1-1", "a"),
            ("HPEXPIREAT a 5 FIELDS 1 b", "a"),
            ("JSON.SET a $ 1", "a"),
            ("JSON.MSET a $ 1 b $ 2", "a b"),
            ("TS.ADD a 1 2", "a"),
            ("RESTORE-ASKING a 0 payload", "a"),
            // Commands that appear in a replication stream but change no key.
            ("MULTI", ""),
            ("EXEC", ""),
            ("PING", ""),
            ("REPLCONF GETACK *", ""),
            ("PUBLISH channel a", ""),
            ("SCRIPT LOAD x", ""),
            ("GET a", ""),
        ] {
            assert_eq!(describe(line), expected, "{line}");
        }
    }

    #[test]
    fn commands_with_unknown_keys_may_change_all_keys() {
        for line in
            ["FLUSHALL", "flushdb async", "SWAPDB 0 1", "EVAL x 1 a", "FROBNICATE a", "SELECT x", "SET", "ANNULUS"]
        {
            assert_eq!(describe(line), "all", "{line}");
        }
    }
}
