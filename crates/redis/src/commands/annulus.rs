//! `ANNULUS GET`, `PUT` and `DEL`, which Redis does not have: Dynamo's get and put, with [siblings and contexts](crate::siblings).

use super::arguments::parse_positive;
use super::ttl::{expires_at, parse_time_option};
use crate::keyspace::{ReadResult, Store, kind_name};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::siblings::{self, Page, context_text, object_of};
use crate::store::{Causality, RequestError, Write, Written};
use crate::types::string;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Context, Payload, pack_string};

/// Whether the arguments are those of `ANNULUS GET`.
pub(crate) fn is_get(arguments: &[Bytes]) -> bool {
    arguments.len() >= 3 && arguments[1].eq_ignore_ascii_case(b"get")
}

/// Executes one of the subcommands that access a key's data.
pub(crate) async fn execute(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    match (arguments[1].to_ascii_lowercase().as_slice(), &arguments[2..]) {
        (b"get", [key, options @ ..]) => get(store, key, options).await,
        (b"put", [key, value, options @ ..]) => put(store, key, value, options).await,
        (b"del", [key, context]) => delete(store, key, context).await,
        (subcommand, _) => Err(CommandError::subcommand_arity("annulus", subcommand)),
    }
}

/// `GET key [BYTES bytes [AFTER context]]`: returns the key's type, its siblings and their context. A deletion is a sibling whose
/// value is null. With `BYTES`, the reply is one page, and says whether there are more.
async fn get(store: &Store<'_>, key: &Bytes, options: &[Bytes]) -> Result<Reply, CommandError> {
    let mut bytes_max = None;
    let mut after = Context::default();
    for option in options.chunks(2) {
        match (option[0].to_ascii_lowercase().as_slice(), option.get(1)) {
            (b"bytes", Some(bytes)) => bytes_max = Some(parse_positive(bytes).ok_or(CommandError::NotInteger)?),
            (b"after", Some(context)) => after = parse_context(context)?,
            _ => return Err(CommandError::Syntax),
        }
    }
    let reply_bytes_max = store.limits().connection_reply_bytes_max;
    let stored_key = store.stored_key(key);
    let options = store.scope.consistency;
    let found = match store.cluster() {
        Ok(cluster) => cluster.find(stored_key, options).await?,
        Err(_) => store.get(stored_key, options).await?.into(),
    };
    let now_ms = store.now_ms();
    let page = Page::new(after, bytes_max, reply_bytes_max).of(&found, now_ms);
    let mut replies = Vec::new();
    for value in &page.values {
        let string = string::load(store, key, &ReadResult::new(object_of(value), now_ms)).await?;
        replies.push(sibling_reply(string, value.timestamp, value.expires_at_ms));
    }
    if !page.has_more {
        replies.extend(page.deletions.iter().map(|&timestamp| sibling_reply(None, timestamp, None)));
    }
    // The type is that of the value which other commands see.
    let kind = found.object.visible(now_ms).map_or("none", |visible| kind_name(visible.kind));
    let mut fields =
        vec![(Reply::Word("type"), Reply::Word(kind)), (Reply::Word("siblings"), Reply::Array(replies))];
    fields.extend(bytes_max.map(|_| (Reply::Word("more"), Reply::Integer(page.has_more.into()))));
    fields.push((Reply::Word("context"), Reply::Text(context_text(&page.context))));
    match Reply::Map(fields) {
        reply if reply.bytes() <= reply_bytes_max => Ok(reply),
        _ => Err(CommandError::Other(format!(
            "ERR reply too large (limit {reply_bytes_max} bytes); read the siblings in pages, with BYTES and AFTER"
        ))),
    }
}

fn sibling_reply(string: Option<Bytes>, timestamp: Hlc, expires_at_ms: Option<u64>) -> Reply {
    Reply::Map(vec![
        (Reply::Word("value"), string.map_or(Reply::Null, Reply::Bulk)),
        (Reply::Word("timestamp"), Reply::Text(timestamp.to_string())),
        (Reply::Word("expires-at-ms"), expires_at_ms.map_or(Reply::Null, Reply::number)),
    ])
}

/// `PUT key value [CONTEXT context] [EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds]`: returns the context for the
/// client's next write.
async fn put(store: &Store<'_>, key: &Bytes, value: &Bytes, options: &[Bytes]) -> Result<Reply, CommandError> {
    let mut context = None;
    let mut expires_at_ms = None;
    for option in options.chunks(2) {
        let name = option[0].to_ascii_lowercase();
        match (parse_time_option(&name), option.get(1)) {
            (None, Some(text)) if name == b"context" && context.is_none() => context = Some(parse_context(text)?),
            (Some(unit), Some(time)) if expires_at_ms.is_none() => {
                let time = integer(time).ok_or(CommandError::NotInteger)?;
                expires_at_ms = Some(expires_at("annulus|put", time, unit, store.now_ms())?);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let payload = Payload::Bytes(pack_string(value.clone()));
    let causality = Causality::Context(context.unwrap_or_default());
    let written = write(store, key, Write { payload, expires_at_ms, causality }).await?;
    Ok(Reply::Text(context_text(&written.context)))
}

/// `DEL key context`: returns 1 if the key had a value, and otherwise 0.
async fn delete(store: &Store<'_>, key: &Bytes, context: &Bytes) -> Result<Reply, CommandError> {
    let context = parse_context(context)?;
    // This is the context of a key that has never been written.
    if context.is_empty() {
        return Ok(Reply::Integer(0));
    }
    let deletion =
        Write { payload: Payload::Tombstone, expires_at_ms: None, causality: Causality::Context(context) };
    Ok(Reply::Integer(write(store, key, deletion).await?.existed.into()))
}

async fn write(store: &Store<'_>, key: &Bytes, write: Write) -> Result<Written, CommandError> {
    match siblings::write(store.cluster()?, &store.stored_key(key), write, store.scope.consistency).await {
        // Report the outcome as uncertain instead of as `CLUSTERDOWN`. Client libraries retry after `CLUSTERDOWN`,
        // which would add the value a second time.
        Err(error @ (RequestError::Unavailable { .. } | RequestError::TimedOut(_))) => {
            Err(RequestError::Uncertain(error.to_string()).into())
        }
        written => Ok(written?),
    }
}

fn parse_context(text: &Bytes) -> Result<Context, CommandError> {
    siblings::parse_context(text).map_err(|error| CommandError::Other(format!("ERR {error}")))
}
