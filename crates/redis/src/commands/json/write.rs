//! The JSON commands that set, merge, clear and delete nodes of any type. They run in a transaction.

use super::arguments::{NO_SUCH_KEY, check_added_bytes, only_path, unsupported_format};
use crate::json::{Budget, Json, Number, Path, Precision};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::json::{self, Document};
use bytes::Bytes;

const NOT_SINGULAR: CommandError = CommandError::Fixed("ERR wrong static path");
const NO_SUCH_INDEX: CommandError = CommandError::Fixed("ERR array index out of range");

/// How a value is written to a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    SetIfAbsent,
    SetIfPresent,
    Merge,
}

/// `JSON.SET key path value [NX | XX] [FPHA BF16 | FP16 | FP32 | FP64]`
pub(crate) async fn set(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut mode = Mode::Set;
    let mut precision = None;
    let mut options = arguments[4..].iter();
    while let Some(option) = options.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" if mode == Mode::Set => mode = Mode::SetIfAbsent,
            b"xx" if mode == Mode::Set => mode = Mode::SetIfPresent,
            b"fpha" if precision.is_none() => {
                let name = options.next().ok_or_else(|| CommandError::Arity(String::from("json.set")))?;
                precision = Some(Precision::parse(name).ok_or(CommandError::Fixed("ERR invalid FPHA type"))?);
            }
            b"format" => return Err(unsupported_format("json.set")),
            _ => return Err(CommandError::Syntax),
        }
    }
    put(store, &arguments[1], &arguments[2], &arguments[3], mode, precision).await.map(ok_or_null)
}

/// `JSON.MSET key path value [key path value …]`
pub(crate) async fn mset(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (triples, []) = arguments[1..].as_chunks::<3>() else {
        return Err(CommandError::Arity(String::from("json.mset")));
    };
    let mut originals = Vec::with_capacity(triples.len());
    let mut are_all_written = true;
    for [key, ..] in triples {
        originals.push(Document::open(store, key).await?);
    }
    for ([key, path, value], original) in triples.iter().zip(originals) {
        match put(store, key, path, value, Mode::Set, None).await {
            // Redis checks all paths before it writes, and then skips those that an earlier write has removed.
            Err(error) if [NOT_SINGULAR, NO_SUCH_INDEX].contains(&error) && has_match(original, path)? => {}
            is_written => are_all_written &= is_written?,
        }
    }
    Ok(ok_or_null(are_all_written))
}

fn has_match(document: Option<Document<'_>>, path: &Bytes) -> Result<bool, CommandError> {
    let path = Path::parse(path)?;
    let Some(document) = document else { return Ok(false) };
    document.with_root(&mut Budget::default(), |root, budget| Ok(!path.locate(&root, budget)?.is_empty()))
}

/// `JSON.MERGE key path patch`
pub(crate) async fn merge(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    put(store, &arguments[1], &arguments[2], &arguments[3], Mode::Merge, None).await.map(ok_or_null)
}

fn ok_or_null(is_written: bool) -> Reply {
    if is_written { Reply::OK } else { Reply::Null }
}

/// Writes a value to all matches of a path, or creates it if there are none. Returns whether it was written.
async fn put(
    store: &Store<'_>,
    key: &Bytes,
    path: &Bytes,
    text: &Bytes,
    mode: Mode,
    precision: Option<Precision>,
) -> Result<bool, CommandError> {
    let document = Document::open(store, key).await?;
    let path = Path::parse(path)?;
    let mut value = Json::parse(text)?;
    if let Some(precision) = precision {
        let mut budget = Budget::default();
        let result = precision.apply(&mut value, &mut budget);
        store.spend_steps(budget.spent())?;
        result?;
    }
    let document = match document {
        None if mode == Mode::SetIfPresent => return Ok(false),
        None if !path.is_root() => return Err(CommandError::Fixed("ERR new objects must be created at the root")),
        Some(document) if !path.is_root() || mode == Mode::Merge => document,
        Some(_) if mode == Mode::SetIfAbsent => return Ok(false),
        replaced => {
            let text = value.to_text(store.limits().value_bytes_max)?;
            let expires_at_ms = replaced.and_then(|document| document.expires_at_ms);
            return json::write(store, key, text.as_bytes(), expires_at_ms).await.map(|()| true);
        }
    };
    let edited = document.edit(|root, budget| {
        let mut locations = path.locate(root, budget)?;
        match mode {
            Mode::SetIfPresent if locations.is_empty() => return Ok(false),
            _ if locations.is_empty() => return add_member(root, path, value, budget),
            Mode::SetIfAbsent => return Ok(false),
            Mode::Set | Mode::SetIfPresent => locations = Json::outermost(locations),
            Mode::Merge => {
                locations.sort_unstable();
                locations.dedup();
            }
        }
        check_added_bytes(store, text.len() * locations.len())?;
        budget.spend_bytes(text.len() * locations.len())?;
        // In reverse order, a change does not move the nodes that remain to be changed.
        for location in locations.iter().rev() {
            match root.node_mut(location) {
                Some(node) if mode == Mode::Merge => node.merge(&value, budget)?,
                Some(node) => node.clone_from(&value),
                None => {}
            }
        }
        Ok(true)
    });
    edited.await
}

/// Creates the member at a path that has no match. Returns `false` if its parent is not an object.
fn add_member<'a>(
    root: &mut Json<'a>,
    mut path: Path<'a>,
    value: Json<'a>,
    budget: &mut Budget,
) -> Result<bool, CommandError> {
    if !path.is_singular() {
        return Err(NOT_SINGULAR);
    }
    let name = path.pop_name().ok_or(NO_SUCH_INDEX)?;
    let parent = path.locate(root, budget)?.pop().and_then(|location| root.node_mut(&location));
    let Some(Json::Object(members)) = parent else { return Ok(false) };
    members.push((name, value));
    Ok(true)
}

/// `JSON.DEL key [path]` and `JSON.FORGET`. Removing the last child of the root deletes the key.
pub(crate) async fn delete(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let path = only_path(arguments)?;
    let Some(document) = Document::open(store, key).await? else { return Ok(Reply::Integer(0)) };
    if path.is_root() {
        store.delete(key.clone()).await?;
        return Ok(Reply::Integer(1));
    }
    let (count, text) = document.with_root(&mut Budget::default(), |mut root, budget| {
        let count = root.remove(path.locate(&root, budget)?);
        let is_emptied = count > 0 && root.child_count() == 0;
        Ok((count, if is_emptied { None } else { Some(root.to_text(store.limits().value_bytes_max)?) }))
    })?;
    match text {
        Some(text) => document.save(&text).await?,
        None => _ = store.delete(key.clone()).await?,
    }
    Ok(Reply::count(count))
}

/// `JSON.CLEAR key [path]`: empties arrays and objects, and sets numbers to 0. Returns the number of nodes that have changed.
pub(crate) async fn clear(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let path = only_path(arguments)?;
    let document = Document::open(store, &arguments[1]).await?.ok_or(NO_SUCH_KEY)?;
    let edited = document.edit(|root, budget| {
        let mut cleared = 0;
        for location in Json::outermost(path.locate(root, budget)?) {
            match root.node_mut(&location) {
                Some(Json::Array(elements)) if !elements.is_empty() => elements.clear(),
                Some(Json::Object(members)) if !members.is_empty() => members.clear(),
                Some(Json::Number(number)) if number.to_float() != 0.0 => *number = Number::Integer(0),
                _ => continue,
            }
            cleared += 1;
        }
        Ok(Reply::Integer(cleared))
    });
    edited.await
}
