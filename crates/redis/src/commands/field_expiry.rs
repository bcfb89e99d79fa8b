//! Hash field expiry: HEXPIRE, HTTL and their variants, HPERSIST, HGETEX, HSETEX.
//!
//! `arguments[0]` is the command name, and `arguments[1]` is the key. Several commands check the key's type with `visible_as` before
//! they parse their other arguments, so that a WRONGTYPE error takes precedence. `hash_prefixed_keys` converts field names to the form
//! that the methods of `Hash` expect: each name is prefixed with its hash code.

use super::hashes::{INVALID_FIELD_COUNT, parse_fields};
use super::ttl::{Origin, Unit, parse_time_option, to_epoch_ms};
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::hash_prefixed_keys;
use crate::types::hash::{self, FieldCondition, Hash};
use bytes::Bytes;
use dynamo::object::{ExpiryCondition, Kind};

/// The latest expiry time of a field, in milliseconds since 1970. This limit, which Redis has too, is in the year 4199.
const EXPIRY_MS_MAX: u64 = (1 << 46) - 1;

const CONFLICTING_EXPIRY: CommandError =
    CommandError::Fixed("ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified");
const CONFLICTING_CONDITIONS: CommandError =
    CommandError::Fixed("ERR Only one of FXX or FNX arguments can be specified");

/// Converts a time argument to a field's expiry time, in milliseconds since 1970.
fn field_expires_at(
    command: &'static str,
    number: &Bytes,
    unit_and_origin: (Unit, Origin),
    now_ms: u64,
) -> Result<u64, CommandError> {
    let number = integer(number).ok_or(CommandError::NotInteger)?;
    if number < 0 {
        return Err(CommandError::Fixed("ERR invalid expire time, must be >= 0"));
    }
    let at_ms = u64::try_from(to_epoch_ms(command, number, unit_and_origin, now_ms)?).ok();
    at_ms.filter(|&at_ms| at_ms <= EXPIRY_MS_MAX).ok_or(CommandError::ExpireTime(command))
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS numfields field [field …]` and its variants. `unit` is seconds or milliseconds, and
/// `origin` says whether the time is relative to now or to 1970.
///
/// Replies for each field with 1 if the expiry was set, 2 if the time is in the past and the field was deleted, 0 if the
/// condition is not met, or -2 if the field does not exist.
pub(super) async fn hexpire(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
    unit: Unit,
    origin: Origin,
) -> Result<Reply, CommandError> {
    store.read(&arguments[1]).await?.visible_as(Kind::Hash)?;
    let at_ms = field_expires_at(command, &arguments[2], (unit, origin), store.now_ms())?;
    let condition = match arguments[3].to_ascii_lowercase().as_slice() {
        b"nx" => Some(ExpiryCondition::Absent),
        // The field must have an expiry, but the new expiry need not be later or earlier.
        b"xx" => Some(ExpiryCondition::Present { later: false, earlier: false }),
        b"gt" => Some(ExpiryCondition::Later),
        b"lt" => Some(ExpiryCondition::Earlier),
        _ => None,
    };
    let rest = &arguments[if condition.is_some() { 4 } else { 3 }..];
    let fields = hash_prefixed_keys(parse_fields(rest, "ERR Parameter `numFields` should be greater than 0")?);
    let mut hash = Hash::open_for_update(store, &arguments[1], &fields).await?;
    let mut outcomes = Vec::with_capacity(fields.len());
    for field in &fields {
        outcomes.push(match hash.expiry(field).await? {
            None => -2,
            Some(old_expiry) if !condition.is_none_or(|condition| condition.allows(old_expiry, Some(at_ms))) => 0,
            Some(_) => {
                hash.expire(field, Some(at_ms)).await?;
                if at_ms > store.now_ms() { 1 } else { 2 }
            }
        });
    }
    if outcomes.iter().any(|&outcome| outcome > 0) {
        hash.save().await?;
    }
    Ok(Reply::Array(outcomes.into_iter().map(Reply::Integer).collect()))
}

/// `HTTL key FIELDS numfields field [field …]` and its variants. Replies with -1 for a field without expiry, and -2 for a missing
/// field.
pub(super) async fn httl(
    store: &Store<'_>,
    arguments: &[Bytes],
    unit: Unit,
    origin: Origin,
) -> Result<Reply, CommandError> {
    let key_read = store.read(&arguments[1]).await?;
    let mut hash = Hash::from_read(store, &arguments[1], &key_read).await?;
    let fields = hash_prefixed_keys(parse_fields(&arguments[2..], INVALID_FIELD_COUNT)?);
    hash.prefetch(&fields).await?;
    let origin_ms = if origin == Origin::Now { key_read.now_ms() } else { 0 };
    let unit_ms = unit.milliseconds().unsigned_abs();
    let mut times = Vec::with_capacity(fields.len());
    for field in &fields {
        times.push(match hash.expiry(field).await? {
            None => Reply::Integer(-2),
            Some(None) => Reply::Integer(-1),
            Some(Some(at_ms)) => Reply::number((at_ms - origin_ms).div_ceil(unit_ms)),
        });
    }
    Ok(Reply::Array(times))
}

/// `HPERSIST key FIELDS numfields field [field …]`. Replies for each field with 1 if its expiry was removed, -1 if it had no
/// expiry, or -2 if it does not exist.
pub(super) async fn hpersist(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    store.read(&arguments[1]).await?.visible_as(Kind::Hash)?;
    let fields = hash_prefixed_keys(parse_fields(&arguments[2..], INVALID_FIELD_COUNT)?);
    let mut hash = Hash::open_for_update(store, &arguments[1], &fields).await?;
    let mut outcomes = Vec::with_capacity(fields.len());
    for field in &fields {
        outcomes.push(match hash.expiry(field).await? {
            None => -2,
            Some(None) => -1,
            Some(Some(_)) => {
                hash.expire(field, /* no expiry */ None).await?;
                1
            }
        });
    }
    if outcomes.contains(&1) {
        hash.save().await?;
    }
    Ok(Reply::Array(outcomes.into_iter().map(Reply::Integer).collect()))
}

/// `HGETEX key [EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds | PERSIST] FIELDS numfields field [field …]`
pub(super) async fn hgetex(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    store.read(&arguments[1]).await?.visible_as(Kind::Hash)?;
    let option = arguments[2].to_ascii_lowercase();
    // `expiry` is `None` to keep the expiry times, `Some(None)` to remove them, and `Some(Some(_))` to set them.
    let (expiry, rest) = match parse_time_option(&option) {
        Some(unit_and_origin) => (
            Some(Some(field_expires_at(command, &arguments[3], unit_and_origin, store.now_ms())?)),
            &arguments[4..],
        ),
        None if option == b"persist" => (Some(None), &arguments[3..]),
        None => (None, &arguments[2..]),
    };
    if rest.len() < 2 {
        return Err(CommandError::Arity(command.to_owned()));
    }
    let fields = hash_prefixed_keys(parse_fields(rest, INVALID_FIELD_COUNT)?);
    let mut hash = Hash::open_for_update(store, &arguments[1], &fields).await?;
    let mut values = Vec::with_capacity(fields.len());
    let mut is_changed = false;
    for field in &fields {
        let value = hash.value(field).await?;
        if let Some(at_ms) = expiry.filter(|_| value.is_some()) {
            hash.expire(field, at_ms).await?;
            is_changed = true;
        }
        values.push(value.map_or(Reply::Null, Reply::Bulk));
    }
    if is_changed {
        hash.save().await?;
    }
    Ok(Reply::Array(values))
}

/// The parsed arguments of HSETEX.
struct HsetexArguments<'a> {
    /// Whether all fields must exist (FXX), or none may exist (FNX).
    condition: FieldCondition,
    /// `None` keeps the expiry times of the fields (KEEPTTL), `Some(None)` removes them, and `Some(Some(_))` sets them.
    expiry: Option<Option<u64>>,
    /// Alternating fields and values.
    pairs: &'a [Bytes],
}

impl<'a> HsetexArguments<'a> {
    /// Parses the arguments after the key.
    fn parse(command: &'static str, mut words: &'a [Bytes], now_ms: u64) -> Result<Self, CommandError> {
        let arity_error = || CommandError::Arity(command.to_owned());
        // `expiry_option` is `None` until an expiry option is found, and then contains the value for `Self::expiry`.
        let mut expiry_option = None;
        let mut condition = FieldCondition::Always;
        loop {
            let [word, rest @ ..] = words else { return Err(arity_error()) };
            let option = word.to_ascii_lowercase();
            words = match (option.as_slice(), parse_time_option(&option)) {
                (b"fields", _) => {
                    let [count, pairs @ ..] = rest else { return Err(arity_error()) };
                    let count = integer(count).and_then(|count| u32::try_from(count).ok());
                    let count = count.filter(|&count| count > 0 && count <= i32::MAX.unsigned_abs());
                    let count = count.ok_or(CommandError::Fixed("ERR invalid number of fields"))?;
                    if pairs.len() as u64 != u64::from(count) * 2 {
                        return Err(arity_error());
                    }
                    return Ok(Self { condition, expiry: expiry_option.unwrap_or(Some(None)), pairs });
                }
                (b"fnx" | b"fxx", _) if condition != FieldCondition::Always => return Err(CONFLICTING_CONDITIONS),
                (b"fnx" | b"fxx", _) => {
                    condition =
                        if option == b"fxx" { FieldCondition::AllExist } else { FieldCondition::NoneExists };
                    rest
                }
                (b"keepttl", _) | (_, Some(_)) if expiry_option.is_some() => return Err(CONFLICTING_EXPIRY),
                (b"keepttl", _) => {
                    expiry_option = Some(None);
                    rest
                }
                (_, Some(unit_and_origin)) => {
                    let [number, rest @ ..] = rest else { return Err(arity_error()) };
                    expiry_option = Some(Some(Some(field_expires_at(command, number, unit_and_origin, now_ms)?)));
                    rest
                }
                _ => return Err(CommandError::Other(format!("ERR unknown argument: {}", excerpt(Some(word))))),
            }
        }
    }
}

/// `HSETEX key [FNX | FXX] [EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds | KEEPTTL] FIELDS numfields field
/// value [field value …]`. Replies with 1, or with 0 if the FNX or FXX condition is not met.
pub(super) async fn hsetex(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let HsetexArguments { condition, expiry, pairs } =
        HsetexArguments::parse(command, &arguments[2..], store.now_ms())?;
    // `added` is the number of new fields, or `None` if the condition is not met.
    let added = hash::set(store, &arguments[1], pairs, condition, expiry).await?;
    Ok(Reply::Integer(i64::from(added.is_some())))
}
