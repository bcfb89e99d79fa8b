//! The JSON commands that modify numbers, Booleans, strings and arrays. They run in a transaction, and change nothing if they fail
//! for any match.

use super::arguments::{
    NO_SUCH_KEY, check_added_bytes, check_count, clamp_index, index_or, no_such_path, only_path, path_or_root,
};
use super::read::number_reply;
use crate::json::{Budget, Json, JsonError, Number, Path};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::types::json::Document;
use bytes::Bytes;
use std::cmp::Reverse;

const NOT_ARRAY: &str = " or not an array";

/// An operation on two numbers.
#[derive(Clone, Copy)]
pub(crate) enum Arithmetic {
    Add,
    Multiply,
    Power,
}

impl Arithmetic {
    /// Applies the operation. The result is an integer if both operands are integers.
    ///
    /// As in Redis, an integer result above `i64::MAX` is exact only in an array of integers, which
    /// `is_among_integers` tests. Elsewhere, such a result becomes a float if one of the operands is also above
    /// `i64::MAX`. If neither is, the operation fails with an overflow.
    fn apply(
        self,
        left: Number,
        right: Number,
        is_among_integers: impl FnOnce() -> Result<bool, JsonError>,
    ) -> Result<Number, CommandError> {
        const OVERFLOW: CommandError = CommandError::Fixed("ERR numeric overflow");
        let are_signed = matches!((left, right), (Number::Integer(_), Number::Integer(_)));
        if let Some((left, right)) = left.as_integer().zip(right.as_integer()) {
            let result = match self {
                Self::Add => left.checked_add(right),
                Self::Multiply => left.checked_mul(right),
                Self::Power => u32::try_from(right).ok().and_then(|exponent| left.checked_pow(exponent)),
            };
            match result.and_then(Number::from_integer) {
                Some(result @ Number::Integer(_)) => return Ok(result),
                result if is_among_integers()? => return result.ok_or(OVERFLOW),
                _ if are_signed => return Err(OVERFLOW),
                _ => {}
            }
        }
        let (left, right) = (left.to_float(), right.to_float());
        let result = match self {
            Self::Add => left + right,
            Self::Multiply => left * right,
            Self::Power => left.powf(right),
        };
        Number::from_float(result).ok_or(CommandError::Fixed("ERR result is not a number"))
    }
}

/// `JSON.NUMINCRBY key path number`, `JSON.NUMMULTBY` and `JSON.NUMPOWBY`. In RESP2, the reply is JSON text.
pub(crate) async fn calculate(
    store: &Store<'_>,
    arguments: &[Bytes],
    operation: Arithmetic,
) -> Result<Reply, CommandError> {
    let document = open(store, arguments).await?;
    let path = Path::parse(&arguments[2])?;
    let Json::Number(operand) = Json::parse(&arguments[3])? else {
        return Err(CommandError::Fixed("ERR bad input number"));
    };
    let results = update_at(&document, &path, |root, location, budget| {
        let Some(&mut Json::Number(number)) = root.node_mut(location) else { return Ok(None) };
        let is_among_integers = || match location.split_last().and_then(|(_, parent)| root.node_mut(parent)) {
            Some(Json::Array(elements)) => {
                budget.spend(elements.len())?;
                Ok(elements.iter().all(|element| element.type_name() == "integer"))
            }
            _ => Ok(false),
        };
        let result = operation.apply(number, operand, is_among_integers)?;
        if let Some(node) = root.node_mut(location) {
            *node = Json::Number(result);
        }
        Ok(Some(result))
    });
    let results = results.await?.into_iter();
    if store.scope.protocol == Protocol::Resp3 {
        return Ok(Reply::Array(results.map(|result| result.map_or(Reply::Null, number_reply)).collect()));
    }
    let unmatched = || no_such_path(&path, " or does not contains a number");
    let value = match path.is_legacy {
        true => Json::Number(results.flatten().next_back().ok_or_else(unmatched)?),
        false => Json::Array(results.map(|result| result.map_or(Json::Null, Json::Number)).collect()),
    };
    Ok(Reply::Text(value.to_text(usize::MAX)?))
}

/// `JSON.TOGGLE key [path]`
pub(crate) async fn toggle(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = open(store, arguments).await?;
    let path = only_path(arguments)?;
    let results = update(&document, &path, |node| {
        let Json::Boolean(boolean) = node else { return Ok(None) };
        *boolean = !*boolean;
        Ok(Some(if path.is_legacy { Reply::Text(boolean.to_string()) } else { Reply::Integer((*boolean).into()) }))
    });
    reply(results.await?, &path, " or not a bool")
}

/// `JSON.STRAPPEND key [path] string`
pub(crate) async fn strappend(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (others, last) = arguments.split_at(arguments.len() - 1);
    let document = open(store, arguments).await?;
    let path = only_path(others)?;
    let Json::String(suffix) = Json::parse(&last[0])? else {
        return Err(CommandError::Fixed("WRONGTYPE wrong type of value - expected a JSON string"));
    };
    let mut added_bytes = 0;
    let results = update(&document, &path, |node| {
        let Json::String(string) = node else { return Ok(None) };
        added_bytes += suffix.len();
        check_added_bytes(store, added_bytes)?;
        string.to_mut().push_str(&suffix);
        Ok(Some(Reply::count(string.len())))
    });
    reply(results.await?, &path, " or not a string")
}

/// `JSON.ARRAPPEND key path value [value …]`
pub(crate) async fn arrappend(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    insert(store, arguments, None, &arguments[3..]).await
}

/// `JSON.ARRINSERT key path index value [value …]`
pub(crate) async fn arrinsert(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    insert(store, arguments, Some(index_or(arguments.get(3), 0)?), &arguments[4..]).await
}

/// Inserts values before an index, or at the end.
async fn insert(
    store: &Store<'_>,
    arguments: &[Bytes],
    index: Option<i64>,
    texts: &[Bytes],
) -> Result<Reply, CommandError> {
    let document = open(store, arguments).await?;
    let path = Path::parse(&arguments[2])?;
    let bytes = texts.iter().map(|text| text.len() + 1).sum::<usize>();
    let mut added_bytes = 0;
    check_added_bytes(store, bytes)?;
    let values = texts.iter().map(|text| Json::parse(text)).collect::<Result<Vec<_>, _>>()?;
    let results = update(&document, &path, |node| {
        let Json::Array(elements) = node else { return Ok(None) };
        if index.is_some_and(|index| index.unsigned_abs() > elements.len() as u64) {
            return Err(CommandError::Fixed("ERR index out of bounds"));
        }
        added_bytes += bytes;
        check_added_bytes(store, added_bytes)?;
        let position = clamp_index(index.unwrap_or(i64::MAX), elements.len());
        elements.splice(position..position, values.iter().cloned());
        Ok(Some(Reply::count(elements.len())))
    });
    reply(results.await?, &path, NOT_ARRAY)
}

/// `JSON.ARRPOP key [path [index]]`
pub(crate) async fn arrpop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    check_count(arguments, 4)?;
    let document = open(store, arguments).await?;
    let path = path_or_root(arguments.get(2))?;
    let index = index_or(arguments.get(3), -1)?;
    let results = update(&document, &path, |node| {
        let Json::Array(elements) = node else { return Ok(None) };
        let Some(last) = elements.len().checked_sub(1) else { return Ok(Some(Reply::Null)) };
        let popped = elements.remove(clamp_index(index, elements.len()).min(last));
        Ok(Some(Reply::Text(popped.to_text(usize::MAX)?)))
    });
    reply(results.await?, &path, NOT_ARRAY)
}

/// `JSON.ARRTRIM key path start stop`, where `stop` is inclusive.
pub(crate) async fn arrtrim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = open(store, arguments).await?;
    let path = Path::parse(&arguments[2])?;
    let (start, stop) = (index_or(arguments.get(3), 0)?, index_or(arguments.get(4), 0)?);
    let results = update(&document, &path, |node| {
        let Json::Array(elements) = node else { return Ok(None) };
        let (start, stop) = (clamp_index(start, elements.len()), clamp_index(stop, elements.len()));
        elements.truncate(stop + 1);
        elements.drain(..start.min(elements.len()));
        Ok(Some(Reply::count(elements.len())))
    });
    reply(results.await?, &path, NOT_ARRAY)
}

async fn open<'a>(store: &'a Store<'a>, arguments: &'a [Bytes]) -> Result<Document<'a>, CommandError> {
    Document::open(store, &arguments[1]).await?.ok_or(NO_SUCH_KEY)
}

/// Applies `change` to each match of a path, and stores the document. `change` returns `None` for a node of the wrong type.
async fn update<'d, T: Clone>(
    document: &'d Document<'_>,
    path: &Path<'_>,
    mut change: impl FnMut(&mut Json<'d>) -> Result<Option<T>, CommandError>,
) -> Result<Vec<Option<T>>, CommandError> {
    let updated = update_at(document, path, |root, location, budget| {
        let Some(node) = root.node_mut(location) else { return Ok(None) };
        budget.spend(node.child_count())?;
        change(node)
    });
    updated.await
}

/// Like [`update`], but passes the root and the location of the match.
async fn update_at<'d, T: Clone>(
    document: &'d Document<'_>,
    path: &Path<'_>,
    mut change: impl FnMut(&mut Json<'d>, &[usize], &mut Budget) -> Result<Option<T>, CommandError>,
) -> Result<Vec<Option<T>>, CommandError> {
    let edited = document.edit(|root, budget| {
        let mut matches: Vec<_> = path.locate(root, budget)?.into_iter().enumerate().collect();
        let mut results = vec![None; matches.len()];
        // Start with the deepest matches, because changing an array moves its descendants.
        matches.sort_by_key(|(_, location)| Reverse(location.len()));
        for (index, location) in matches {
            results[index] = change(root, &location, budget)?;
        }
        Ok(results)
    });
    edited.await
}

/// Builds the reply from the result for each match. `detail` ends the error for a legacy path without a result.
fn reply(results: Vec<Option<Reply>>, path: &Path<'_>, detail: &str) -> Result<Reply, CommandError> {
    match path.is_legacy {
        true => results.into_iter().flatten().next_back().ok_or_else(|| no_such_path(path, detail)),
        false => Ok(Reply::Array(results.into_iter().map(|result| result.unwrap_or(Reply::Null)).collect())),
    }
}
