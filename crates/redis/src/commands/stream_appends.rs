//! `XADD`, and the commands that belong to its options: `XTRIM`, and `XCFGSET` for idempotent producers.

use super::stream_removal::{self, DeletePolicy};
use super::streams::DEFAULT_SEQUENCE;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::entry_id::EntryId;
use crate::types::stream::{MessageId, Stream};
use crate::types::value::Entry;
use bytes::Bytes;

// Redis stores a stream in *nodes*, and approximate trimming (`~`) removes only whole nodes. These are its default settings.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4096;
const DEFAULT_LIMIT_ENTRIES: u64 = 10_000;
// The typical overhead in such a node. Its entries share their field names.
const ENTRY_OVERHEAD_BYTES: usize = 8;
const VALUE_OVERHEAD_BYTES: usize = 3;

/// The trimming options of XADD and XTRIM.
struct Trim {
    threshold: Threshold,
    is_approximate: bool,
    /// Maximum number of entries to remove.
    limit: u64,
}

enum Threshold {
    /// MAXLEN: keep at most this many entries.
    MaxLen(u64),
    /// MINID: remove the entries with lower IDs.
    MinId(EntryId),
}

impl Trim {
    /// Parses `MAXLEN | MINID [= | ~] threshold [LIMIT count]`, and also returns the remaining arguments.
    fn parse(options: &[Bytes]) -> Result<(Self, &[Bytes]), CommandError> {
        let [kind, rest @ ..] = options else { return Err(CommandError::Syntax) };
        let (is_approximate, rest) = match rest {
            [mode, rest @ ..] if *mode == "=" || *mode == "~" => (*mode == "~", rest),
            rest => (false, rest),
        };
        let [threshold, rest @ ..] = rest else { return Err(CommandError::Syntax) };
        let (limit, rest) = match rest {
            [option, limit, rest @ ..] if option.eq_ignore_ascii_case(b"limit") => {
                let limit = u64::try_from(integer(limit).ok_or(CommandError::NotInteger)?)
                    .map_err(|_| CommandError::Fixed("ERR The LIMIT argument must be >= 0."))?;
                if !is_approximate {
                    return Err(CommandError::Fixed(
                        "ERR syntax error, LIMIT cannot be used without the special ~ option",
                    ));
                }
                (if limit == 0 { u64::MAX } else { limit }, rest)
            }
            rest => (if is_approximate { DEFAULT_LIMIT_ENTRIES } else { u64::MAX }, rest),
        };
        if kind.eq_ignore_ascii_case(b"minid") {
            let min_id = EntryId::parse(threshold, DEFAULT_SEQUENCE)?;
            return Ok((Self { threshold: Threshold::MinId(min_id), is_approximate, limit }, rest));
        }
        if !kind.eq_ignore_ascii_case(b"maxlen") {
            return Err(CommandError::Syntax);
        }
        let length = integer(threshold).ok_or(CommandError::NotInteger)?;
        let length =
            u64::try_from(length).map_err(|_| CommandError::Fixed("ERR The MAXLEN argument must be >= 0."))?;
        Ok((Self { threshold: Threshold::MaxLen(length), is_approximate, limit }, rest))
    }

    /// Removes the oldest entries beyond the threshold, and returns their number.
    async fn apply(&self, stream: &mut Stream<'_>, policy: Option<DeletePolicy>) -> Result<u64, CommandError> {
        let excess = match self.threshold {
            Threshold::MaxLen(length) => stream.len().saturating_sub(length),
            // The rank of an ID is the number of entries with lower IDs.
            Threshold::MinId(id) => stream.rank(id).await?,
        };
        // The policy may retain some of the oldest entries. With MAXLEN, newer entries are then removed instead,
        // so every entry is a candidate.
        let candidates = if matches!(self.threshold, Threshold::MaxLen(_)) { stream.len() } else { excess };
        let mut count = excess.min(self.limit);
        let policy = policy.unwrap_or(DeletePolicy::KeepRef);
        // Round only for KEEPREF. With the other policies, Redis also removes parts of nodes.
        if self.is_approximate && policy == DeletePolicy::KeepRef {
            count = round_down_to_nodes(stream, count).await?;
        }
        stream_removal::trim(stream, count, candidates, policy).await
    }
}

/// Returns how many of the oldest `count` entries would fill whole nodes in Redis.
///
/// Annulus stores no node boundaries, and cannot compute them, because a transaction can trim more entries than it
/// can read. This function therefore assumes that all entries have the size of the oldest one, and that entries
/// have been removed only by trimming.
async fn round_down_to_nodes(stream: &mut Stream<'_>, count: u64) -> Result<u64, CommandError> {
    if count == 0 || count == stream.len() {
        return Ok(count);
    }
    let Some(oldest) = stream.entries(0..1).await?.pop() else { return Ok(0) };
    let values = oldest.fields.iter().skip(1).step_by(2);
    let entry_bytes = ENTRY_OVERHEAD_BYTES + values.map(|value| VALUE_OVERHEAD_BYTES + value.len()).sum::<usize>();
    let node_entries = (NODE_BYTES_MAX / entry_bytes).clamp(1, NODE_ENTRIES_MAX) as u64;
    let total_removed = stream.head.added.saturating_sub(stream.len() - count);
    Ok(count.saturating_sub(total_removed % node_entries))
}

/// The options of XADD.
#[derive(Default)]
pub(super) struct AddOptions<'a> {
    only_existing: bool,
    trim: Option<Trim>,
    pub(super) policy: Option<DeletePolicy>,
    /// The ID of the idempotent producer, and the ID of its message. The message ID is `None` with IDMPAUTO, where
    /// the entry's content identifies the message.
    pub(super) producer: Option<(&'a Bytes, Option<&'a Bytes>)>,
}

impl<'a> AddOptions<'a> {
    /// Parses the arguments after the key, and also returns those from the entry's ID on.
    pub(super) fn parse(mut rest: &'a [Bytes]) -> Result<(Self, &'a [Bytes]), CommandError> {
        let mut options = Self::default();
        while let [word, tail @ ..] = rest {
            match (word.to_ascii_lowercase().as_slice(), tail) {
                (b"nomkstream", _) => (options.only_existing, rest) = (true, tail),
                (b"keepref" | b"delref" | b"acked", _) if options.policy.is_none() => {
                    options.policy = DeletePolicy::parse(word);
                    rest = tail;
                }
                (b"idmp" | b"idmpauto", _) if options.producer.is_some() => {
                    return Err(syntax_error("IDMP/IDMPAUTO specified multiple times"));
                }
                (b"idmp", [producer, message, tail @ ..]) => {
                    options.producer = Some((producer, Some(message)));
                    rest = tail;
                }
                (b"idmpauto", [producer, tail @ ..]) => (options.producer, rest) = (Some((producer, None)), tail),
                (b"maxlen" | b"minid", _) => {
                    let (trim, tail) = Trim::parse(rest)?;
                    if options.trim.replace(trim).is_some() {
                        return Err(syntax_error("MAXLEN and MINID options at the same time are not compatible"));
                    }
                    rest = tail;
                }
                _ => break,
            }
        }
        Ok((options, rest))
    }

    /// Returns the identity by which duplicates of an entry are detected, if it has a producer.
    fn message_id(&self, id: &Bytes, fields: &[Bytes]) -> Result<Option<MessageId>, CommandError> {
        let Some((producer, message)) = self.producer else { return Ok(None) };
        match message {
            Some(_) if producer.is_empty() => Err(syntax_error("IDMP requires a non-empty producer ID")),
            None if producer.is_empty() => Err(syntax_error("IDMPAUTO requires a non-empty producer ID")),
            Some(message) if message.is_empty() => Err(syntax_error("IDMP requires a non-empty idempotent ID")),
            _ if *id != "*" => Err(syntax_error("IDMP/IDMPAUTO can be used only with auto-generated IDs")),
            Some(message) => Ok(Some(MessageId::new(producer, message))),
            None => Ok(Some(MessageId::of_content(producer, fields))),
        }
    }
}

fn syntax_error(problem: &str) -> CommandError {
    CommandError::Other(format!("ERR syntax error, {problem}"))
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMP producer message | IDMPAUTO producer] [MAXLEN | MINID …] * | id field value …`
pub(crate) async fn xadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (options, rest) = AddOptions::parse(&arguments[2..])?;
    let entry = rest.split_first().filter(|(_, fields)| !fields.is_empty() && fields.len().is_multiple_of(2));
    let (id, fields) = entry.ok_or_else(|| CommandError::Arity(String::from("xadd")))?;
    let message = options.message_id(id, fields)?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    if !stream.exists() && options.only_existing {
        return Ok(Reply::Null);
    }
    let id = new_id(id, stream.head.last, store.now_ms())?;
    if let Some(message) = message
        && let Some(original) = Box::pin(stream.deduplicate(message, id)).await?
    {
        return stream.save().await.map(|()| Reply::Text(original.to_string()));
    }
    stream.push(&Entry { id, fields: fields.to_vec() }).await?;
    // Publish the event here instead of deriving it from the command. An XADD of a duplicate also writes the key,
    // but has no event.
    store.notify(&arguments[1], "xadd");
    if let Some(trim) = options.trim
        && trim.apply(&mut stream, options.policy).await? > 0
    {
        store.notify(&arguments[1], "xtrim");
    }
    stream.save().await?;
    Ok(Reply::Text(id.to_string()))
}

/// Returns the ID for a new entry. `text` is `*`, `MS-*` or an explicit ID, and `last` is the last ID added to the stream.
fn new_id(text: &Bytes, last: EntryId, now_ms: u64) -> Result<EntryId, CommandError> {
    let exhausted =
        CommandError::Fixed("ERR The stream has exhausted the last possible ID, unable to add more items");
    if *text == "*" {
        let now = EntryId { ms: now_ms, sequence: 0 };
        return if now > last { Ok(now) } else { last.next().ok_or(exhausted) };
    }
    let id = match text.strip_suffix(b"-*") {
        None => EntryId::parse(text, DEFAULT_SEQUENCE)?,
        Some(ms) => {
            let id = EntryId::parse(ms, DEFAULT_SEQUENCE)?;
            if id.ms == last.ms {
                EntryId { sequence: last.sequence.saturating_add(1), ..id }
            } else {
                // Sequence numbers start at 0, but 0-0 is not a valid ID.
                EntryId { sequence: u64::from(id.ms == 0), ..id }
            }
        }
    };
    if id == EntryId::MIN {
        return Err(CommandError::Fixed("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if id <= last {
        return Err(CommandError::Fixed(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item",
        ));
    }
    Ok(id)
}

/// `XTRIM key MAXLEN | MINID … [KEEPREF | DELREF | ACKED]`
pub(crate) async fn xtrim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let leading_policy = DeletePolicy::parse(&arguments[2]);
    let (trim, rest) = Trim::parse(&arguments[2 + usize::from(leading_policy.is_some())..])?;
    let policy = match rest {
        [] => leading_policy,
        [word] if leading_policy.is_none() => Some(DeletePolicy::parse(word).ok_or(CommandError::Syntax)?),
        _ => return Err(CommandError::Syntax),
    };
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let removed = trim.apply(&mut stream, policy).await?;
    if removed > 0 {
        stream.save().await?;
    }
    Ok(Reply::number(removed))
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`
pub(crate) async fn xcfgset(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut stream = Stream::open(store, &arguments[1]).await?;
    if !stream.exists() {
        return Err(CommandError::Fixed("ERR no such key"));
    }
    let (options, []) = arguments[2..].as_chunks() else { return Err(CommandError::Syntax) };
    if options.is_empty() {
        return Err(CommandError::Fixed("ERR At least one parameter must be specified"));
    }
    let mut duration_seconds = None;
    let mut messages_max = None;
    for [name, value] in options {
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        let (setting, value_max, unit) = match name.as_str() {
            "IDMP-DURATION" => (&mut duration_seconds, 86_400, "seconds"),
            "IDMP-MAXSIZE" => (&mut messages_max, 10_000, "entries"),
            _ => return Err(CommandError::Syntax),
        };
        let value = integer(value).ok_or(CommandError::NotInteger)?;
        if setting.replace(value.unsigned_abs()).is_some() {
            return Err(CommandError::Other(format!("ERR {name} specified multiple times")));
        }
        if !(1..=value_max).contains(&value) {
            return Err(CommandError::Other(format!("ERR {name} must be between 1 and {value_max} {unit}")));
        }
    }
    stream.configure_producers(duration_seconds, messages_max).await?;
    stream.save().await.map(|()| Reply::OK)
}
