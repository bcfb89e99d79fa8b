//! SCRIPT, and the storage of scripts for EVALSHA. Function libraries are stored in the same database.
//!
//! SCRIPT LOAD stores a script as a key in an internal database, so every node can find it, even after a restart. A script that
//! was only run with EVAL is cached on the receiving node until it is evicted, and clients must send it again to other nodes.

use super::functions::Functions;
use super::script::sha_of;
use crate::catalogue::help;
use crate::catalogue::table::{Id, Spec};
use crate::commands::each_key::read_each;
use crate::commands::geo;
use crate::commands::store::Store;
use crate::database::Database;
use crate::protocol::error::{CommandError, shown};
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::store::KeyValue;
use bytes::Bytes;
use dynamo::object::Change;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum total size of a node's script cache, in bytes.
const BYTES_MAX: usize = 8 << 20;
/// How long a node uses a cached script before checking that it is still stored. Another node may have received a SCRIPT FLUSH.
const FRESH: Duration = Duration::from_secs(10);

/// This node's cache of scripts, by SHA-1.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    functions: Functions,
    known: Mutex<ScriptCache>,
}

#[derive(Debug, Default)]
struct ScriptCache {
    scripts: HashMap<String, Script>,
    bytes: usize,
}

#[derive(Debug)]
struct Script {
    text: Bytes,
    /// When the script was last found in the store, or `None` if it was only run with EVAL.
    stored: Option<Instant>,
}

impl Scripts {
    /// Caches a script that was run with EVAL.
    pub(crate) fn remember(&self, text: &Bytes) {
        self.keep(sha_of(text), text, false);
    }

    fn keep(&self, sha: String, text: &Bytes, is_stored: bool) {
        let mut known = self.known.lock();
        if !is_stored && known.scripts.contains_key(&sha) {
            return;
        }
        if known.bytes + text.len() > BYTES_MAX {
            *known = ScriptCache::default();
        }
        // Copy the script, because a slice would retain the client's whole request buffer.
        let script = Script { text: Bytes::copy_from_slice(text), stored: is_stored.then(Instant::now) };
        if known.scripts.insert(sha, script).is_none() {
            known.bytes += text.len();
        }
    }

    /// Looks up a script by its SHA-1, case-insensitively.
    pub(crate) async fn find(&self, store: &dyn KeyValue, sha: &Bytes) -> Result<Option<Bytes>, CommandError> {
        let sha = String::from_utf8_lossy(sha).to_ascii_lowercase();
        if let Some(script) = self.known.lock().scripts.get(&sha)
            && script.stored.is_none_or(|seen| seen.elapsed() < FRESH)
        {
            return Ok(Some(script.text.clone()));
        }
        let text = of_scripts(store).string(&Bytes::from(sha.clone())).await?;
        match &text {
            Some(text) => self.keep(sha, text, true),
            None => self.forget(&sha),
        }
        Ok(text)
    }

    fn forget(&self, sha: &str) {
        let mut known = self.known.lock();
        if let Some(script) = known.scripts.remove(sha) {
            known.bytes -= script.text.len();
        }
    }
}

/// Returns the internal scripts database, which clients cannot access.
pub(crate) fn of_scripts(store: &dyn KeyValue) -> Store<'_> {
    Store::of(store, Database::OF_SCRIPTS)
}

/// Returns the key of the set that lists a loaded script. There are 256 sets, chosen by the prefix of the SHA-1, because at data
/// level 1 a set holds only about 15,000 members.
fn loaded_set(name: &str) -> Bytes {
    Bytes::from(format!("loaded:{name:.2}"))
}

/// Translates EVALSHA and FCALL to the equivalent EVAL, and GEOADD to ZADD. Returns other commands unchanged.
pub(crate) async fn resolved(
    scripts: &Scripts,
    store: &dyn KeyValue,
    spec: &Spec,
    mut arguments: Vec<Bytes>,
) -> Result<Vec<Bytes>, CommandError> {
    let eval = match spec.id {
        Id::Evalsha => "eval",
        Id::EvalshaRo => "eval_ro",
        Id::Eval | Id::EvalRo => {
            scripts.remember(&arguments[1]);
            return Ok(arguments);
        }
        Id::Fcall | Id::FcallRo => return scripts.functions.called(store, spec.id, arguments).await,
        Id::Geoadd => return Ok(geo::as_zadd(arguments)),
        _ => return Ok(arguments),
    };
    let text = scripts.find(store, &arguments[1]).await?;
    arguments[1] = text.ok_or(CommandError::Fixed("NOSCRIPT No matching script. Please use EVAL."))?;
    arguments[0] = Bytes::from(eval);
    Ok(arguments)
}

/// `SCRIPT LOAD script | EXISTS sha1 … | FLUSH [ASYNC | SYNC] | KILL | HELP`, and FUNCTION
pub(crate) async fn answer(
    scripts: &Scripts,
    store: &dyn KeyValue,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    if arguments[0].eq_ignore_ascii_case(b"function") {
        return scripts.functions.answer(store, arguments).await;
    }
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"load", [text]) => {
            super::script::check(text)?;
            let sha = sha_of(text);
            let store = of_scripts(store);
            // Add the SHA-1 to its set first, so that SCRIPT FLUSH can find every stored script.
            store.change(&loaded_set(&sha), Change::AddMembers(vec![Bytes::from(sha.clone())])).await?;
            store.overwrite(Bytes::from(sha.clone()), text.clone(), None).await?;
            scripts.keep(sha.clone(), text, true);
            Ok(Reply::Text(sha))
        }
        (b"exists", names @ [_, ..]) => {
            let mut found = Vec::with_capacity(names.len());
            for name in names {
                found.push(Reply::Integer(i64::from(scripts.find(store, name).await?.is_some())));
            }
            Ok(Reply::Array(found))
        }
        (b"flush", [] | [_]) => {
            let known = |mode: &Bytes| mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync");
            if !arguments[2..].iter().all(known) {
                return Err(CommandError::Fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            let store = of_scripts(store);
            let sets: Vec<Bytes> = (0..=u8::MAX).map(|first| loaded_set(&format!("{first:02x}"))).collect();
            let mut keys = Vec::new();
            read_each(&store, sets.iter(), |place, set| {
                if let Some(set) = set.visible() {
                    keys.extend(set.members().cloned());
                    keys.push(sets[place].clone());
                }
                Ok(())
            })
            .await?;
            for key in keys {
                store.delete(key).await?;
            }
            *scripts.known.lock() = ScriptCache::default();
            Ok(Reply::OK)
        }
        (b"kill", []) => Err(CommandError::Fixed("NOTBUSY No scripts in execution right now.")),
        (b"debug", _) => Err(CommandError::Unsupported {
            what: format!("script {}", shown(arguments.get(1)).to_ascii_lowercase()),
            reason: unsupported::DEBUGGER,
        }),
        _ => help::or_unknown("SCRIPT", arguments),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rerunning_a_cached_script_evicts_no_other() {
        let scripts = Scripts::default();
        let [long, short] = [BYTES_MAX - 10, 9].map(|bytes| Bytes::from(vec![b' '; bytes]));
        for text in [&long, &short, &short] {
            scripts.remember(text);
        }
        assert_eq!(scripts.known.lock().scripts.len(), 2);
    }
}
