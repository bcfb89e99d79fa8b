//! The SCRIPT command, and the storage of scripts for EVALSHA.
//!
//! SCRIPT LOAD stores a script as a key in an internal database, so every node can find it, even after a restart. That database also
//! holds the libraries of FUNCTION LOAD. A script that was only run with EVAL is not stored: the node that received it caches it,
//! and EVALSHA fails with NOSCRIPT on other nodes.

use super::functions::Functions;
use super::lua::sha1_hex;
use crate::catalogue::help;
use crate::catalogue::table::{Id, Spec};
use crate::commands::concurrent_reads::read_each;
use crate::commands::legacy::as_zadd;
use crate::database::Database;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::store::KeyValue;
use bytes::Bytes;
use dynamo::object::Change;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum total size of a node's script cache, in bytes. When a new script would exceed it, the whole cache is cleared.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// How long a node uses a cached script before checking that it is still stored. The check detects a SCRIPT FLUSH on another node.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(10);

/// Values for the `is_stored` parameter of `Scripts::insert`.
const STORED: bool = true;
const NOT_STORED: bool = false;

/// This node's caches of function libraries and of scripts.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    functions: Functions,
    cache: Mutex<ScriptCache>,
}

#[derive(Debug, Default)]
struct ScriptCache {
    /// The scripts, by SHA-1.
    scripts: HashMap<String, Script>,
    bytes: usize,
}

#[derive(Debug)]
struct Script {
    text: Bytes,
    /// When the script was last found in the store, or `None` if it was only run with EVAL.
    validated_at: Option<Instant>,
}

impl Scripts {
    /// Caches a script that was run with EVAL.
    pub(crate) fn cache_evaluated(&self, text: &Bytes) {
        self.insert(sha1_hex(text), text, NOT_STORED);
    }

    fn insert(&self, sha: String, text: &Bytes, is_stored: bool) {
        let mut cache = self.cache.lock();
        if !is_stored && cache.scripts.contains_key(&sha) {
            return;
        }
        if cache.bytes + text.len() > CACHE_BYTES_MAX {
            *cache = ScriptCache::default();
        }
        // Copy the script, because a slice would retain the client's whole request buffer.
        let script = Script { text: Bytes::copy_from_slice(text), validated_at: is_stored.then(Instant::now) };
        if cache.scripts.insert(sha, script).is_none() {
            cache.bytes += text.len();
        }
    }

    /// Looks up a script by its SHA-1, case-insensitively.
    pub(crate) async fn find(&self, store: &dyn KeyValue, sha: &Bytes) -> Result<Option<Bytes>, CommandError> {
        let sha = String::from_utf8_lossy(sha).to_ascii_lowercase();
        if let Some(script) = self.cache.lock().scripts.get(&sha)
            && script.validated_at.is_none_or(|seen| seen.elapsed() < REVALIDATE_INTERVAL)
        {
            return Ok(Some(script.text.clone()));
        }
        let text = scripts_database(store).read(&Bytes::from(sha.clone())).await?.string()?;
        match &text {
            Some(text) => self.insert(sha, text, STORED),
            None => self.remove(&sha),
        }
        Ok(text)
    }

    fn remove(&self, sha: &str) {
        let mut cache = self.cache.lock();
        if let Some(script) = cache.scripts.remove(sha) {
            cache.bytes -= script.text.len();
        }
    }
}

/// Returns the internal scripts database, which clients cannot access.
pub(crate) fn scripts_database(store: &dyn KeyValue) -> Store<'_> {
    Store::for_database(store, Database::SCRIPTS)
}

/// Returns the key of the index set for this SHA-1. Index sets list the stored scripts, so that SCRIPT FLUSH can find them. There
/// are 256, selected by the first two hexadecimal digits, because at data level 1 a single set holds only about 15,000 members.
fn index_key(sha: &str) -> Bytes {
    Bytes::from(format!("loaded:{sha:.2}"))
}

/// Translates EVALSHA and FCALL to the equivalent EVAL. Also translates GEOADD to ZADD, because nodes of every release support ZADD.
/// Returns other commands unchanged. For EVAL, caches the script.
pub(crate) async fn translate(
    scripts: &Scripts,
    store: &dyn KeyValue,
    spec: &Spec,
    mut arguments: Vec<Bytes>,
) -> Result<Vec<Bytes>, CommandError> {
    let eval = match spec.id {
        Id::Evalsha => "eval",
        Id::EvalshaRo => "eval_ro",
        Id::Eval | Id::EvalRo => {
            scripts.cache_evaluated(&arguments[1]);
            return Ok(arguments);
        }
        Id::Fcall | Id::FcallRo => return scripts.functions.translate_fcall(store, spec.id, arguments).await,
        Id::Geoadd => return Ok(as_zadd(arguments)),
        _ => return Ok(arguments),
    };
    let text = scripts.find(store, &arguments[1]).await?;
    arguments[1] = text.ok_or(CommandError::Fixed("NOSCRIPT No matching script. Please use EVAL."))?;
    arguments[0] = Bytes::from(eval);
    Ok(arguments)
}

/// Executes `SCRIPT LOAD script | EXISTS sha1 … | FLUSH [ASYNC | SYNC] | KILL | HELP`. Delegates FUNCTION commands to `Functions`.
pub(crate) async fn execute(
    scripts: &Scripts,
    store: &dyn KeyValue,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    if arguments[0].eq_ignore_ascii_case(b"function") {
        return scripts.functions.execute(store, arguments).await;
    }
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"load", [text]) => {
            // Reject a script that does not compile.
            super::lua::check(text)?;
            let sha = sha1_hex(text);
            let store = scripts_database(store);
            // Add the SHA-1 to its index set first, so that SCRIPT FLUSH can find every stored script.
            store.change(&index_key(&sha), Change::AddMembers(vec![Bytes::from(sha.clone())])).await?;
            let expires_at_ms = None;
            store.overwrite(Bytes::from(sha.clone()), text.clone(), expires_at_ms).await?;
            scripts.insert(sha.clone(), text, STORED);
            Ok(Reply::Text(sha))
        }
        (b"exists", shas @ [_, ..]) => {
            let mut found = Vec::with_capacity(shas.len());
            for sha in shas {
                found.push(Reply::Integer(i64::from(scripts.find(store, sha).await?.is_some())));
            }
            Ok(Reply::Array(found))
        }
        (b"flush", [] | [_]) => {
            let is_valid_mode =
                |mode: &Bytes| mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync");
            if !arguments[2..].iter().all(is_valid_mode) {
                return Err(CommandError::Fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            let store = scripts_database(store);
            let sets: Vec<Bytes> = (0..=u8::MAX).map(|first| index_key(&format!("{first:02x}"))).collect();
            let mut keys = Vec::new();
            read_each(&store, sets.iter(), |index, set| {
                // `visible` is `None` if the set does not exist.
                if let Some(set) = set.visible() {
                    keys.extend(set.members().cloned());
                    keys.push(sets[index].clone());
                }
                Ok(())
            })
            .await?;
            for key in keys {
                store.delete(key).await?;
            }
            *scripts.cache.lock() = ScriptCache::default();
            Ok(Reply::OK)
        }
        (b"kill", []) => Err(CommandError::Fixed("NOTBUSY No scripts in execution right now.")),
        (b"debug", _) => Err(CommandError::Unsupported {
            command: format!("script {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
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
        let [long, short] = [CACHE_BYTES_MAX - 10, 9].map(|bytes| Bytes::from(vec![b' '; bytes]));
        for text in [&long, &short, &short] {
            scripts.cache_evaluated(text);
        }
        assert_eq!(scripts.cache.lock().scripts.len(), 2);
    }
}
