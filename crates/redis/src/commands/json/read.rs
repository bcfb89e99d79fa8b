//! The JSON commands that only read.

use super::arguments::{
    NO_SUCH_KEY, check_count, clamp_index, index_or, no_such_path, only_path, path_or_root, unsupported_format,
};
use crate::commands::concurrent_reads::read_each;
use crate::json::{Budget, Json, JsonError, Layout, Number, Path, Writer};
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::{Protocol, Reply};
use crate::types::json::Document;
use bytes::Bytes;
use std::collections::HashSet;

/// Maximum total length of the paths of a `JSON.GET`. A parsed path is many times as large as its text.
const PATHS_BYTES_MAX: usize = 256 << 10;

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [path …]`
pub(crate) async fn get(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = Document::open(store, &arguments[1]).await?;
    let (layout, paths) = parse_get(&arguments[2..])?;
    let Some(document) = document else { return Ok(Reply::Null) };
    let text = format(store, &document, &paths, layout, &mut Budget::default())?;
    text.map(Reply::Bulk).map_err(|unmatched| no_such_path(&paths[unmatched], ""))
}

/// Returns the layout, and at least one path.
fn parse_get(words: &[Bytes]) -> Result<(Layout<'_>, Vec<Path<'_>>), CommandError> {
    if words.iter().map(Bytes::len).sum::<usize>() > PATHS_BYTES_MAX {
        return Err(CommandError::Other(format!(
            "ERR JSON paths too long (limit {PATHS_BYTES_MAX} bytes in total)"
        )));
    }
    let mut layout = Layout::default();
    let mut paths = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let is_last = words.len() == 0;
        let mut value = || words.next().and_then(|value| str::from_utf8(value).ok()).ok_or(CommandError::Syntax);
        match word.to_ascii_lowercase().as_slice() {
            b"indent" => layout.indent = value()?,
            b"newline" => layout.newline = value()?,
            b"space" => layout.space = value()?,
            b"noescape" => {}
            b"format" if !is_last => return Err(unsupported_format("json.get")),
            _ => paths.push(Path::parse(word)?),
        }
    }
    if paths.is_empty() {
        paths.push(path_or_root(None)?);
    }
    Ok((layout, paths))
}

/// Formats the matches of one path, or an object with the matches of each of several paths. If all paths are legacy paths and one
/// has no match, returns its index instead.
fn format(
    store: &Store<'_>,
    document: &Document<'_>,
    paths: &[Path<'_>],
    layout: Layout<'_>,
    budget: &mut Budget,
) -> Result<Result<Bytes, usize>, CommandError> {
    let is_legacy = paths.iter().all(|path| path.is_legacy);
    if matches!(paths, [path] if path.is_root()) && layout == Layout::default() {
        let text = &document.text;
        return Ok(Ok(if is_legacy { text.clone() } else { [b"[", &text[..], b"]"].concat().into() }));
    }
    document.with_root(budget, |root, budget| {
        let mut matches = Vec::new();
        let mut seen = HashSet::new();
        for (index, path) in paths.iter().enumerate().filter(|(_, path)| seen.insert(path.text)) {
            match path.select(&root, budget)? {
                nodes if is_legacy && nodes.is_empty() => return Ok(Err(index)),
                nodes => matches.push((path.text, nodes)),
            }
        }
        let write = |writer: &mut Writer<'_>, nodes: &[&Json<'_>]| match is_legacy {
            true => writer.value(nodes[0]),
            false => writer.list(["[", "]"], nodes, |writer, node| writer.value(node)),
        };
        let mut writer = Writer::new(layout, store.limits().connection_reply_bytes_max);
        let written = match paths {
            [_] => write(&mut writer, &matches[0].1),
            _ => writer.list(["{", "}"], &matches, |writer, (path, nodes)| {
                writer.name(path)?;
                write(writer, nodes)
            }),
        };
        let text = writer.finish();
        written.map_err(|error| match error {
            JsonError::TooLarge { bytes_max } => CommandError::ReplyTooLarge { bytes_max },
            error => error.into(),
        })?;
        budget.spend_bytes(text.len())?;
        Ok(Ok(text.into()))
    })
}

/// `JSON.MGET key [key …] path`: reads each key independently. Keys of other types yield nil.
pub(crate) async fn mget(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let keys = &arguments[1..arguments.len() - 1];
    let paths = [path_or_root(arguments.last())?];
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut replies = vec![Reply::Null; keys.len()];
    let mut bytes = 0;
    let mut budget = Budget::default();
    read_each(store, keys.iter(), |index, found| {
        if let Ok(Some(document)) = Document::from_read(store, &keys[index], &found)
            && let Ok(text) = format(store, &document, &paths, Layout::default(), &mut budget)?
        {
            bytes += text.len();
            replies[index] = Reply::Bulk(text);
        }
        if bytes > bytes_max { Err(CommandError::ReplyTooLarge { bytes_max }) } else { Ok(()) }
    })
    .await?;
    Ok(Reply::Array(replies))
}

/// The reply of a command whose legacy path has no match.
#[derive(Clone, Copy)]
enum Unmatched {
    Null,
    Error,
}

/// Describes each match of a path. `describe` returns null for a node of the wrong type. Returns `None` if there is no document.
fn inspect(
    document: Option<Document<'_>>,
    path: &Path<'_>,
    unmatched: Unmatched,
    expected_type: Option<&str>,
    describe: impl Fn(&Json<'_>, &mut Budget) -> Result<Reply, JsonError>,
) -> Result<Option<Reply>, CommandError> {
    let Some(document) = document else { return Ok(None) };
    let reply = document.with_root(&mut Budget::default(), |root, budget| {
        let nodes = path.select(&root, budget)?;
        if !path.is_legacy {
            return Ok(Reply::Array(nodes.iter().map(|node| describe(node, budget)).collect::<Result<_, _>>()?));
        }
        match (nodes.first(), unmatched, expected_type) {
            (None, Unmatched::Null, _) => Ok(Reply::Null),
            (None, Unmatched::Error, _) => Err(no_such_path(path, "")),
            (Some(node), _, Some(expected)) if node.type_name() != expected => Err(CommandError::Other(format!(
                "WRONGTYPE wrong type of path value - expected {expected} but found {}",
                node.type_name()
            ))),
            (Some(node), ..) => Ok(describe(node, budget)?),
        }
    });
    reply.map(Some)
}

/// For a missing key, returns null if the path is a legacy path, and otherwise fails.
fn or_missing_key(reply: Option<Reply>, path: &Path<'_>) -> Result<Reply, CommandError> {
    reply.or(path.is_legacy.then_some(Reply::Null)).ok_or(NO_SUCH_KEY)
}

/// `JSON.TYPE key [path]`
pub(crate) async fn node_type(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = Document::open(store, &arguments[1]).await?;
    let path = only_path(arguments)?;
    let reply = inspect(document, &path, Unmatched::Null, None, |node, _| Ok(Reply::Word(node.type_name())));
    let reply = reply?.unwrap_or(Reply::Null);
    Ok(if store.scope.protocol == Protocol::Resp3 { Reply::Array(vec![reply]) } else { reply })
}

/// `JSON.STRLEN key [path]`, `JSON.ARRLEN` and `JSON.OBJLEN`. The length of a string is in bytes.
pub(crate) async fn length(
    store: &Store<'_>,
    arguments: &[Bytes],
    type_name: &str,
) -> Result<Reply, CommandError> {
    let document = Document::open(store, &arguments[1]).await?;
    let path = only_path(arguments)?;
    let unmatched = if type_name == "object" { Unmatched::Null } else { Unmatched::Error };
    let reply = inspect(document, &path, unmatched, Some(type_name), |node, _| {
        Ok(match node {
            _ if node.type_name() != type_name => Reply::Null,
            Json::String(string) => Reply::count(string.len()),
            _ => Reply::count(node.child_count()),
        })
    });
    or_missing_key(reply?, &path)
}

/// `JSON.OBJKEYS key [path]`
pub(crate) async fn objkeys(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = Document::open(store, &arguments[1]).await?;
    let path = only_path(arguments)?;
    let reply = inspect(document, &path, Unmatched::Null, Some("object"), |node, budget| {
        let Json::Object(members) = node else { return Ok(Reply::Null) };
        members.iter().map(|(name, _)| string_reply(name, budget)).collect::<Result<_, _>>().map(Reply::Array)
    });
    or_missing_key(reply?, &path)
}

/// `JSON.ARRINDEX key path value [start [stop]]`, where `stop` is exclusive, and 0 means the end.
pub(crate) async fn arrindex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    check_count(arguments, 6)?;
    let document = Document::open(store, &arguments[1]).await?;
    let path = Path::parse(&arguments[2])?;
    let wanted = Json::parse(&arguments[3])?;
    let (start, stop) = (index_or(arguments.get(4), 0)?, index_or(arguments.get(5), 0)?);
    let reply = inspect(document, &path, Unmatched::Error, Some("array"), |node, budget| {
        let Json::Array(elements) = node else { return Ok(Reply::Null) };
        let length = elements.len();
        let start = clamp_index(start, length).min(length.saturating_sub(1));
        let stop = if stop == 0 { length } else { clamp_index(stop, length) };
        for (index, element) in elements[..stop].iter().enumerate().skip(start) {
            if element.equals(&wanted, |left, right| left == right, budget)? {
                return Ok(Reply::count(index));
            }
        }
        Ok(Reply::Integer(-1))
    });
    reply?.ok_or_else(|| no_such_path(&path, ""))
}

/// `JSON.RESP key [path]`
pub(crate) async fn resp(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let document = Document::open(store, &arguments[1]).await?;
    let path = only_path(arguments)?;
    Ok(inspect(document, &path, Unmatched::Error, None, to_resp)?.unwrap_or(Reply::Null))
}

fn to_resp(node: &Json<'_>, budget: &mut Budget) -> Result<Reply, JsonError> {
    budget.spend_bytes(size_of::<Reply>())?;
    Ok(match node {
        Json::Null => Reply::Null,
        Json::Boolean(boolean) => Reply::Status(if *boolean { "true" } else { "false" }),
        Json::Number(number) => number_reply(*number),
        Json::String(string) => string_reply(string, budget)?,
        Json::Array(elements) => {
            let elements = elements.iter().map(|element| to_resp(element, budget));
            Reply::Array([Ok(Reply::Status("["))].into_iter().chain(elements).collect::<Result<_, _>>()?)
        }
        Json::Object(members) => {
            let members =
                members.iter().flat_map(|(name, value)| [string_reply(name, budget), to_resp(value, budget)]);
            Reply::Array([Ok(Reply::Status("{"))].into_iter().chain(members).collect::<Result<_, _>>()?)
        }
    })
}

pub(super) fn number_reply(number: Number) -> Reply {
    if let Number::Integer(integer) = number { Reply::Integer(integer) } else { Reply::Double(number.to_float()) }
}

fn string_reply(string: &str, budget: &mut Budget) -> Result<Reply, JsonError> {
    budget.spend_bytes(size_of::<Reply>() + string.len()).map(|()| Reply::Text(string.to_owned()))
}

/// `JSON.DEBUG MEMORY key [path]`, which returns the length of the stored text, and `JSON.DEBUG HELP`.
pub(crate) async fn debug(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    match (arguments[1].to_ascii_lowercase().as_slice(), arguments.len()) {
        (b"memory", 3 | 4) => {}
        (b"memory", _) => return Err(CommandError::subcommand_arity("json.debug", b"memory")),
        (b"help", _) => {
            let lines = ["MEMORY <key> [path] - returns the size in bytes", "HELP - prints this help"];
            return Ok(Reply::Array(lines.map(Reply::Word).into()));
        }
        _ => {
            return Err(CommandError::UnknownSubcommand {
                subcommand: excerpt(arguments.get(1)),
                command: "JSON.DEBUG",
            });
        }
    }
    let document = Document::open(store, &arguments[2]).await?;
    let path = path_or_root(arguments.get(3))?;
    let reply = inspect(document, &path, Unmatched::Error, None, |node, budget| {
        let bytes = node.to_text(usize::MAX)?.len();
        budget.spend_bytes(bytes).map(|()| Reply::count(bytes))
    });
    Ok(reply?.unwrap_or(if path.is_legacy { Reply::Integer(0) } else { Reply::Array(Vec::new()) }))
}
