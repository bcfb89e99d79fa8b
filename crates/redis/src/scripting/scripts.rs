//! The SCRIPT command, and the storage of scripts for EVALSHA.
//!
//! SCRIPT LOAD stores a script as a key in an internal database, so every node can find it, even after a restart. That database also
//! holds the libraries of FUNCTION LOAD. A script that was only run with EVAL is not stored: the node that received it caches it,
//! and other nodes fetch it from there.

use super::functions::Functions;
use crate::catalogue::help;
use crate::catalogue::table::{Id, Spec};
use crate::commands::concurrent_reads::read_each;
use crate::database::Database;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::script_cache::{Script, ScriptCache, parse_digest};
use crate::store::KeyValue;
use crate::users::user::{User, tenant_name};
use bytes::Bytes;
use dynamo::object::Change;
use std::sync::Arc;

/// The length of a SHA-1 in hexadecimal.
const SHA_BYTES: usize = 40;

/// This node's caches of function libraries and of scripts.
#[derive(Debug)]
pub(crate) struct Scripts {
    functions: Functions,
    cache: Arc<ScriptCache>,
}

impl Scripts {
    pub(crate) fn new(cache: Arc<ScriptCache>) -> Self {
        Self { functions: Functions::default(), cache }
    }

    /// Looks up a script by its SHA-1: in the cache, then in the store, and then on the other nodes.
    async fn find(
        &self,
        store: &dyn KeyValue,
        user: Option<&User>,
        sha: &[u8],
    ) -> Result<Option<Bytes>, CommandError> {
        let Some(digest) = parse_digest(sha) else { return Ok(None) };
        let tenant = tenant_name(user);
        if let Some(text) = self.cache.get(digest, &tenant, store.now_ms()) {
            return Ok(Some(text));
        }
        let loaded_ms = self.load_time_ms(store);
        let read = scripts_database(store).read(&Bytes::from(digest.to_string())).await;
        let stored = read.map_err(CommandError::from).and_then(|found| found.string());
        if let Ok(Some(text)) = &stored {
            self.cache.insert_stored(Script::new(tenant, text.clone(), loaded_ms));
            return stored;
        }
        store.fetch_script(digest).await;
        self.cache.get(digest, &tenant, store.now_ms()).map_or(stored, |text| Ok(Some(text)))
    }

    /// Returns the load time for a script, which is always after the latest flush. Call this method before
    /// accessing the store, so that a concurrent flush gets a time that removes the script.
    fn load_time_ms(&self, store: &dyn KeyValue) -> u64 {
        store.now_ms().max(self.cache.flushed_ms() + 1)
    }

    async fn flush(&self, store: &dyn KeyValue) -> Result<(), CommandError> {
        let database = scripts_database(store);
        // Versions up to 0.11.0 listed scripts in sets of data level 1, with the prefix `loaded`.
        let indexes = (0..=u8::MAX).map(|first| format!("{first:02x}"));
        let indexes =
            Vec::from_iter(indexes.flat_map(|digits| [index_key(&digits), format!("loaded:{digits}").into()]));
        let mut keys = Vec::new();
        read_each(&database, indexes.iter(), |position, found| {
            if let Some(index) = found.visible() {
                keys.extend(index.string().chunks(SHA_BYTES).map(Bytes::copy_from_slice));
                keys.extend(index.members().cloned());
                keys.push(indexes[position].clone());
            }
            Ok(())
        })
        .await?;
        for (deleted, key) in keys.into_iter().enumerate() {
            let result = database.delete(key).await.map_err(CommandError::from);
            result.map_err(|error| if deleted > 0 { error.into_partial() } else { error })?;
        }
        store.flush_scripts(&self.cache).await;
        Ok(())
    }
}

/// Returns the internal scripts database, which clients cannot access.
pub(crate) fn scripts_database(store: &dyn KeyValue) -> Store<'_> {
    Store::for_database(store, Database::SCRIPTS)
}

/// Returns the key of the index for this SHA-1. An index is a string of the SHA-1s of stored scripts, so that SCRIPT FLUSH can find
/// them. There are 256, selected by the first two hexadecimal digits, so that each stays short.
fn index_key(sha: &str) -> Bytes {
    Bytes::from(format!("listed:{sha:.2}"))
}

/// Adds a SHA-1 to its index, unless it is there.
async fn add_to_index(store: &Store<'_>, sha: &str) -> Result<(), CommandError> {
    let key = index_key(sha);
    let index = store.read(&key).await?.string()?.unwrap_or_default();
    if !index.chunks(SHA_BYTES).any(|listed| listed == sha.as_bytes()) {
        store.change(&key, Change::Append(sha.to_owned().into())).await?;
    }
    Ok(())
}

/// Translates EVALSHA and FCALL to the equivalent EVAL. Returns other commands unchanged. For EVAL, caches the script.
pub(crate) async fn translate(
    scripts: &Scripts,
    store: &dyn KeyValue,
    user: Option<&User>,
    spec: &Spec,
    mut arguments: Vec<Bytes>,
) -> Result<Vec<Bytes>, CommandError> {
    let eval = match spec.id {
        Id::Evalsha => "eval",
        Id::EvalshaRo => "eval_ro",
        Id::Eval | Id::EvalRo => {
            scripts.cache.insert_evaluated(tenant_name(user), arguments[1].clone(), store.now_ms());
            return Ok(arguments);
        }
        Id::Fcall | Id::FcallRo => return scripts.functions.translate_fcall(store, spec.id, arguments).await,
        _ => return Ok(arguments),
    };
    let text = scripts.find(store, user, &arguments[1]).await?;
    arguments[1] = text.ok_or(CommandError::Fixed("NOSCRIPT No matching script. Please use EVAL."))?;
    arguments[0] = Bytes::from(eval);
    Ok(arguments)
}

/// Executes `SCRIPT LOAD script | EXISTS sha1 … | FLUSH [ASYNC | SYNC] | KILL | HELP`. Delegates FUNCTION commands to `Functions`.
pub(crate) async fn execute(
    scripts: &Scripts,
    store: &dyn KeyValue,
    user: Option<&User>,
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
            let script = Script::new(tenant_name(user), text.clone(), scripts.load_time_ms(store));
            let sha = script.digest.to_string();
            let store = scripts_database(store);
            // Add the SHA-1 to its index first, so that SCRIPT FLUSH can find every stored script.
            add_to_index(&store, &sha).await?;
            store.overwrite(Bytes::from(sha.clone()), text.clone(), /* expires_at_ms */ None).await?;
            scripts.cache.insert_stored(script);
            Ok(Reply::Text(sha))
        }
        (b"exists", shas @ [_, ..]) => {
            let mut found = Vec::with_capacity(shas.len());
            for sha in shas {
                found.push(Reply::Integer(i64::from(scripts.find(store, user, sha).await?.is_some())));
            }
            Ok(Reply::Array(found))
        }
        (b"flush", [] | [_]) => {
            let is_valid_mode =
                |mode: &Bytes| mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync");
            if !arguments[2..].iter().all(is_valid_mode) {
                return Err(CommandError::Fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            scripts.flush(store).await.map(|()| Reply::OK)
        }
        (b"kill", []) => Err(CommandError::Fixed("NOTBUSY No scripts in execution right now.")),
        (b"debug", _) => Err(CommandError::Unsupported {
            command: format!("script {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
            reason: unsupported::DEBUGGER,
        }),
        _ => help::or_unknown("SCRIPT", arguments),
    }
}
