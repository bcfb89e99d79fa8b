//! The FUNCTION command, and the translation of FCALL to EVAL.
//!
//! Each library's code is stored under a key in the internal database for scripts. An *index* key there lists the libraries by
//! SHA-1. All of these keys are in one hash slot, so that they change atomically. Each FCALL reads the index from a majority, as a
//! transaction does, so it never executes code that was replaced before the FCALL arrived.
//!
//! A cluster client sends a command such as FUNCTION LOAD to every master. In Annulus, the first node that receives the command
//! applies it for the whole cluster. The other nodes must then reply with success instead of "already exists". A short-lived *marker*
//! key in the index's slot therefore records that this exact command was executed, and on which node.

use super::libraries::{Library, find, has_library, parse_name, put};
use super::lua::{keys_end, sha1_hex};
use crate::catalogue::help;
use crate::catalogue::table::Id;
use crate::database::Database;
use crate::glob;
use crate::keyspace::{ATTEMPTS_MAX, ReadResult, read_majority};
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::rdb::{RdbError, dump_libraries, restore_libraries};
use crate::store::{CommandStore, Consistency, KeyValue, RequestError};
use crate::transaction::messages::{ObjectWrite, ProgramResult, WatchedKey};
use crate::transaction::program::{Program, Writes};
use crate::transaction::watch::state_hash;
use annulus_store::hidden_keys::INDEX_KEY;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value, pack_string};
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::Mutex;

/// How long other nodes treat a repeated command as already executed, in milliseconds.
const DUPLICATE_WINDOW_MS: u64 = 10_000;

/// This node's cache of the function libraries.
#[derive(Debug)]
pub(crate) struct Functions {
    /// A random ID that distinguishes this node from others.
    node: u64,
    /// Number of requests for the libraries so far. It also serves as each request's sequence number.
    requests: AtomicU64,
    cached: Mutex<LastRead>,
}

impl Default for Functions {
    fn default() -> Self {
        Self { node: rand::random(), requests: AtomicU64::default(), cached: Mutex::default() }
    }
}

#[derive(Debug, Default)]
struct LastRead {
    /// This result is valid for requests with sequence numbers below this one, because they arrived before the read started.
    valid_below: u64,
    libraries: Arc<Libraries>,
    /// The error, if the libraries could not be read.
    failure: Option<CommandError>,
}

#[derive(Debug, Default)]
struct Libraries {
    /// The [`state_hash`] of the index that lists these libraries. It changes whenever the index is written.
    index_hash: u64,
    all: Vec<Arc<Library>>,
}

/// Returns the name under which a key of the scripts database is stored.
fn stored_key(key: &str) -> Bytes {
    Database::SCRIPTS.stored_key(&Bytes::from(key.to_owned()))
}

fn code_key(sha: &str) -> Bytes {
    stored_key(&format!("{{{INDEX_KEY}}}{sha}"))
}

/// Returns the key of the marker that records which node recently executed this command.
fn marker_key(command: &[Bytes]) -> Bytes {
    let parts = command.iter().flat_map(|part| [&part.len().to_be_bytes()[..], part].concat());
    stored_key(&format!("done:{{{INDEX_KEY}}}{}", sha1_hex(&parts.collect::<Vec<u8>>())))
}

/// Builds a transaction's write of a string, or a deletion if `text` is `None`.
fn string_write(key: Bytes, text: Option<Bytes>, now_ms: u64, expires_at_ms: Option<u64>) -> ObjectWrite {
    let payload = text.map_or(Payload::Tombstone, |text| Payload::Bytes(pack_string(text)));
    let value = Value { timestamp: Hlc::from_wall(now_ms), expires_at_ms, payload, is_overwrite: false };
    // A placeholder for the writer's ID in the version vector. The transaction takes only the value from this object.
    let actor = Actor { incarnation: 0, birth: 0 };
    ObjectWrite { key, object: Object::default().overwrite(actor, value).encode() }
}

/// Reads a key from a majority.
async fn read(store: &dyn CommandStore, key: Bytes) -> Result<ReadResult, RequestError> {
    Ok(ReadResult::new(read_majority(store, &key).await?, store.now_ms()))
}

impl Libraries {
    /// Reads the current libraries. Returns `None` if they changed during the read.
    async fn read(store: &dyn CommandStore, cached: &Arc<Self>) -> Result<Option<Arc<Self>>, CommandError> {
        let index = read(store, stored_key(INDEX_KEY)).await?;
        let index_hash = state_hash(index.object(), index.now_ms());
        // A library that failed to load on this node is read and loaded again.
        if index_hash == cached.index_hash && cached.all.iter().all(|library| library.is_loaded()) {
            return Ok(Some(cached.clone()));
        }
        let shas = index.string()?.unwrap_or_default();
        let shas = String::from_utf8_lossy(&shas);
        let all = try_join_all(shas.split_whitespace().map(|sha| cached.library(store, sha))).await?;
        let all = all.into_iter().collect::<Option<Vec<_>>>();
        Ok(all.map(|all| Arc::new(Self { index_hash, all })))
    }

    /// Returns the library with this SHA-1, or `None` if it has been deleted. It is read from the store unless `self` has it.
    async fn library(&self, store: &dyn CommandStore, sha: &str) -> Result<Option<Arc<Library>>, CommandError> {
        if let Some(library) = self.all.iter().find(|library| library.sha == sha && library.is_loaded()) {
            return Ok(Some(library.clone()));
        }
        let code = read(store, code_key(sha)).await?.string()?;
        code.map(|code| Library::load_stored(&code).map(Arc::new)).transpose()
    }

    /// Atomically replaces these libraries with `after`, and writes `marker`. Returns `false`, and writes nothing, if the stored
    /// libraries have changed since `self` was read.
    async fn replace(
        &self,
        store: &dyn KeyValue,
        after: &[Arc<Library>],
        marker: Option<ObjectWrite>,
    ) -> Result<bool, CommandError> {
        let now_ms = store.now_ms();
        let shas: Vec<&str> = after.iter().map(|library| &library.sha[..]).collect();
        let contains =
            |all: &[Arc<Library>], target: &Library| all.iter().any(|library| library.sha == target.sha);
        let new = after.iter().filter(|library| !contains(&self.all, library));
        let old = self.all.iter().filter(|library| !contains(after, library));
        let index = string_write(stored_key(INDEX_KEY), Some(Bytes::from(shas.join(" "))), now_ms, None);
        let new =
            new.map(|library| string_write(code_key(&library.sha), Some(library.code.clone()), now_ms, None));
        let old = old.map(|library| string_write(code_key(&library.sha), None, now_ms, None));
        let writes: Vec<ObjectWrite> = std::iter::once(index).chain(new).chain(old).chain(marker).collect();
        let keys = writes.iter().map(|write| write.key.clone()).collect();
        let watched =
            vec![WatchedKey { key: stored_key(INDEX_KEY), state: self.index_hash, ..WatchedKey::default() }];
        // A transaction that applies the writes only if the index is unchanged, like WATCH.
        let program = Program::Writes(Writes { watched, writes });
        let answer = store.transact(keys, program.encode(), Consistency::default()).await?;
        Ok(!ProgramResult::parse(answer)?.watched_changed)
    }
}

impl Functions {
    /// Returns the current libraries. One read serves all requests that arrived before it started.
    async fn libraries(&self, store: &dyn CommandStore) -> Result<Arc<Libraries>, CommandError> {
        let number = self.requests.fetch_add(1, SeqCst);
        let mut cached = self.cached.lock().await;
        if cached.valid_below <= number {
            let valid_below = self.requests.load(SeqCst);
            let mut attempts = 0;
            let mut found = Ok(None);
            while attempts < ATTEMPTS_MAX && matches!(found, Ok(None)) {
                (attempts, found) = (attempts + 1, Libraries::read(store, &cached.libraries).await);
            }
            cached.valid_below = valid_below;
            cached.failure = match found {
                Ok(Some(libraries)) => {
                    cached.libraries = libraries;
                    None
                }
                Ok(None) => Some(CommandError::Contended),
                Err(error) => Some(error),
            };
        }
        cached.failure.clone().map_or_else(|| Ok(cached.libraries.clone()), Err)
    }

    /// Changes the libraries atomically. `command` is the client's command, if any, and is recorded in a marker. An error from the
    /// `change` closure is ignored if another node has recently executed `command`.
    async fn change(
        &self,
        store: &dyn KeyValue,
        command: Option<&[Bytes]>,
        change: impl Fn(&mut Vec<Arc<Library>>) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        for _ in 0..ATTEMPTS_MAX {
            let before = self.libraries(store).await?;
            let mut after = before.all.clone();
            if let Err(error) = change(&mut after) {
                return if self.was_executed_elsewhere(store, command).await? { Ok(()) } else { Err(error) };
            }
            if before.replace(store, &after, command.map(|command| self.marker_write(store, command))).await? {
                return Ok(());
            }
        }
        Err(CommandError::Contended)
    }

    /// Builds the write of the marker that shows other nodes that this node has executed a command.
    fn marker_write(&self, store: &dyn KeyValue, command: &[Bytes]) -> ObjectWrite {
        let node = Bytes::from(self.node.to_string());
        let now_ms = store.now_ms();
        string_write(marker_key(command), Some(node), now_ms, Some(now_ms + DUPLICATE_WINDOW_MS))
    }

    /// Whether another node has recently executed this exact command.
    async fn was_executed_elsewhere(
        &self,
        store: &dyn KeyValue,
        command: Option<&[Bytes]>,
    ) -> Result<bool, CommandError> {
        let Some(command) = command else { return Ok(false) };
        let node = read(store, marker_key(command)).await?.string()?;
        Ok(node.is_some_and(|node| node != self.node.to_string()))
    }

    /// Translates an FCALL to the equivalent EVAL.
    pub(crate) async fn translate_fcall(
        &self,
        store: &dyn CommandStore,
        id: Id,
        mut arguments: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, CommandError> {
        let libraries = self.libraries(store).await?;
        let found = find(&libraries.all, &arguments[1]);
        let (library, function) = found.ok_or(CommandError::Fixed("ERR Function not found"))?;
        integer(&arguments[2]).ok_or(CommandError::Fixed("ERR Bad number of keys provided"))?;
        // Called only to validate the number of keys.
        keys_end(&arguments)?;
        if id == Id::FcallRo && !function.is_read_only() {
            return Err(CommandError::Fixed("ERR Can not execute a script with write flag using *_ro command."));
        }
        arguments[0] = Bytes::from_static(if function.is_read_only() { b"eval_ro" } else { b"eval" });
        // The library's script calls the function that its last argument names.
        arguments[1] = library.script.clone();
        arguments.push(function.name.clone());
        Ok(arguments)
    }

    /// Loads a library and returns its name. `command` is the client's command, if any.
    pub(crate) async fn load(
        &self,
        store: &dyn KeyValue,
        code: &Bytes,
        replace: bool,
        command: Option<&[Bytes]>,
    ) -> Result<String, CommandError> {
        let name = parse_name(code)?;
        self.change(store, command, |libraries| {
            if !replace && has_library(libraries, &name) {
                return Err(already_exists(&name));
            }
            // `put` adds libraries, replacing those with the same names.
            put(libraries, vec![Arc::new(Library::load(code)?)])
        })
        .await?;
        Ok(name)
    }

    /// Atomically loads libraries, replacing those with the same names.
    pub(crate) async fn put(&self, store: &dyn KeyValue, codes: &[Bytes]) -> Result<(), CommandError> {
        let added: Vec<_> =
            codes.iter().map(|code| Library::load(code).map(Arc::new)).collect::<Result<_, _>>()?;
        self.change(store, /* no_command */ None, |libraries| put(libraries, added.clone())).await
    }

    /// Deletes all libraries.
    pub(crate) async fn flush(&self, store: &dyn KeyValue) -> Result<(), CommandError> {
        self.change(store, /* no_command */ None, |libraries| {
            libraries.clear();
            Ok(())
        })
        .await
    }

    /// `FUNCTION LOAD [REPLACE] code | DELETE name | LIST [LIBRARYNAME pattern] [WITHCODE] | DUMP | RESTORE payload [policy] | STATS |
    /// FLUSH [ASYNC | SYNC] | KILL | HELP`
    pub(crate) async fn execute(&self, store: &dyn KeyValue, arguments: &[Bytes]) -> Result<Reply, CommandError> {
        let subcommand = arguments[1].to_ascii_lowercase();
        match (subcommand.as_slice(), &arguments[2..]) {
            (b"load", [options @ .., code]) => {
                if let Some(other) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
                    let other = excerpt(Some(other));
                    return Err(CommandError::Other(format!("ERR Unknown option given: {other}")));
                }
                let replace = !options.is_empty();
                self.load(store, code, replace, Some(arguments)).await.map(Reply::Text)
            }
            (b"delete", [name]) => {
                let delete = |libraries: &mut Vec<Arc<Library>>| {
                    let count = libraries.len();
                    libraries.retain(|library| library.name.as_bytes() != name);
                    let is_found = libraries.len() < count;
                    is_found.then_some(()).ok_or(CommandError::Fixed("ERR Library not found"))
                };
                self.change(store, Some(arguments), delete).await.map(|()| Reply::OK)
            }
            (b"list", options) => list(&self.libraries(store).await?.all, options),
            (b"dump", []) => {
                let libraries = self.libraries(store).await?;
                Ok(Reply::Bulk(dump_libraries(libraries.all.iter().map(|library| &library.code))))
            }
            (b"restore", [payload, policy @ ..]) if policy.len() < 2 => {
                self.restore(store, payload, policy.first(), arguments).await.map(|()| Reply::OK)
            }
            (b"stats", []) => Ok(statistics(&self.libraries(store).await?.all)),
            (b"flush", [] | [_]) => {
                let is_valid_mode =
                    |mode: &Bytes| mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync");
                if !arguments[2..].iter().all(is_valid_mode) {
                    return Err(CommandError::Fixed("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
                }
                self.flush(store).await.map(|()| Reply::OK)
            }
            (b"kill", []) => Err(CommandError::Fixed("NOTBUSY No scripts in execution right now.")),
            (b"flush" | b"restore", [_, ..]) => Err(CommandError::subcommand_options("FUNCTION", &arguments[1])),
            _ => help::or_unknown("FUNCTION", arguments),
        }
    }

    async fn restore(
        &self,
        store: &dyn KeyValue,
        payload: &Bytes,
        policy: Option<&Bytes>,
        command: &[Bytes],
    ) -> Result<(), CommandError> {
        let policy = policy.map_or_else(|| b"append".to_vec(), |policy| policy.to_ascii_lowercase());
        if !matches!(&policy[..], b"flush" | b"append" | b"replace") {
            return Err(CommandError::Fixed(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        let codes = restore_libraries(payload).map_err(|error| match error {
            RdbError::Checksum => CommandError::Fixed("ERR DUMP payload version or checksum are wrong"),
            RdbError::UnknownOpcode(_) => CommandError::Fixed("ERR given type is not a function"),
            _ => CommandError::Fixed("ERR Failed loading library payload"),
        })?;
        let mut restored = Vec::new();
        for code in &codes {
            let library = Library::load(code)?;
            if has_library(&restored, &library.name) {
                return Err(already_exists(&library.name));
            }
            put(&mut restored, vec![Arc::new(library)])?;
        }
        self.change(store, Some(command), |libraries| {
            match &policy[..] {
                b"flush" => libraries.clear(),
                b"append" => {
                    if let Some(library) = restored.iter().find(|library| has_library(libraries, &library.name)) {
                        return Err(CommandError::Other(format!("ERR Library {} already exists", library.name)));
                    }
                }
                _ => {}
            }
            put(libraries, restored.clone())
        })
        .await
    }
}

pub(crate) fn already_exists(name: &str) -> CommandError {
    CommandError::Other(format!("ERR Library '{name}' already exists"))
}

/// Builds the reply to FUNCTION LIST.
fn list(libraries: &[Arc<Library>], options: &[Bytes]) -> Result<Reply, CommandError> {
    let mut pattern = None;
    let mut with_code = false;
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"withcode" if !with_code => with_code = true,
            b"libraryname" if pattern.is_none() => {
                let name = options.next().ok_or(CommandError::Fixed("ERR library name argument was not given"))?;
                pattern = Some(name.to_ascii_lowercase());
            }
            _ => return Err(CommandError::Other(format!("ERR Unknown argument {}", excerpt(Some(option))))),
        }
    }
    let is_wanted = |library: &&Arc<Library>| {
        pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, library.name.to_ascii_lowercase().as_bytes()))
    };
    let text = Reply::Word;
    let describe = |library: &Arc<Library>| {
        let functions = library.functions.iter().map(|function| {
            let flags =
                function.flags.iter().map(|flag| Reply::StatusText(String::from_utf8_lossy(flag).into_owned()));
            Reply::Map(vec![
                (text("name"), Reply::Bulk(function.name.clone())),
                (text("description"), function.description.clone().map_or(Reply::Null, Reply::Bulk)),
                (text("flags"), Reply::Set(flags.collect())),
            ])
        });
        let mut fields = vec![
            (text("library_name"), Reply::Text(library.name.clone())),
            (text("engine"), text("LUA")),
            (text("functions"), Reply::Array(functions.collect())),
        ];
        fields.extend(with_code.then(|| (text("library_code"), Reply::Bulk(library.code.clone()))));
        Reply::Map(fields)
    };
    Ok(Reply::Array(libraries.iter().filter(is_wanted).map(describe).collect()))
}

fn statistics(libraries: &[Arc<Library>]) -> Reply {
    let functions = libraries.iter().map(|library| library.functions.len()).sum();
    let counts = vec![
        (Reply::Word("libraries_count"), Reply::count(libraries.len())),
        (Reply::Word("functions_count"), Reply::count(functions)),
    ];
    Reply::Map(vec![
        // Always null, because no call runs for longer than a second.
        (Reply::Word("running_script"), Reply::Null),
        (Reply::Word("engines"), Reply::Map(vec![(Reply::Word("LUA"), Reply::Map(counts))])),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::command::block_on;
    use crate::transaction::snapshot_store::SnapshotStore;
    use annulus_store::hidden_keys::is_library;
    use std::collections::HashMap;

    #[test]
    fn fcall_is_translated_to_eval() {
        let code = Bytes::from("#!lua name=mine\nredis.register_function('f', function() end)");
        let sha = sha1_hex(&code);
        let object = |string: &Bytes| {
            let value = Value {
                timestamp: Hlc(1),
                expires_at_ms: None,
                payload: Payload::Bytes(pack_string(string.clone())),
                is_overwrite: false,
            };
            Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value)
        };
        let index = (stored_key(INDEX_KEY), object(&Bytes::from(sha.clone())));
        let now_ms = 0;
        let store = SnapshotStore::from_objects(HashMap::from([index, (code_key(&sha), object(&code))]), now_ms);
        let arguments = ["FCALL", "F", "1", "key", "argument"].map(Bytes::from).to_vec();
        let translated = block_on(Functions::default().translate_fcall(&store, Id::Fcall, arguments)).unwrap();
        assert_eq!(
            (&translated[0][..], &translated[2..]),
            (&b"eval"[..], &["1", "key", "argument", "f"].map(Bytes::from)[..])
        );
        assert!(is_library(&code_key(&sha)) && !is_library(&stored_key(INDEX_KEY)) && !is_library(&code));
    }
}
