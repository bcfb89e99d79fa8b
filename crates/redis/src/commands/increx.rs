//! `INCREX`, which increments a counter within bounds and sets its expiry, as a rate limiter does.

use super::numbers::{NOT_FLOAT, add_floats};
use super::sorted_sets::parse_nearest_float;
use super::ttl::{Origin, Unit, expires_at, parse_time_option};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::types::string;
use bytes::Bytes;
use std::mem::replace;

const CROSSED_BOUNDS: CommandError = CommandError::Fixed("ERR LBOUND can't be greater than UBOUND");

/// `INCREX key [BYFLOAT number | BYINT number] [SATURATE] [LBOUND number] [UBOUND number] [EX seconds | PX milliseconds |
/// EXAT seconds | PXAT milliseconds | PERSIST] [ENX]`. Replies with the value and the increment that was applied.
pub(crate) async fn increx(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let options = Options::parse(&arguments[2..])?;
    let now_ms = store.now_ms();
    let to_expiry =
        |(time, unit)| expires_at("increx", integer(time).ok_or(CommandError::NotInteger)?, unit, now_ms);
    let requested_ms = options.time.map(to_expiry).transpose()?;
    let found = store.read(key).await?;
    let not_number = if options.is_float { CommandError::Fixed(NOT_FLOAT) } else { CommandError::NotInteger };
    let before = string::load_at_most(store, key, &found, store.limits().value_bytes_max, not_number).await?;
    let before = before.unwrap_or(Bytes::from_static(b"0"));
    let (after, reply) = if options.is_float {
        options.add_float(&before, store.scope.protocol)?
    } else {
        options.add_integer(&before)?
    };
    let Some(after) = after else { return Ok(reply) };
    let current_ms = found.visible().and_then(|visible| visible.expires_at_ms);
    let (expires_at_ms, event) =
        match requested_ms.filter(|_| !options.only_without_expiry || current_ms.is_none()) {
            Some(at_ms) if at_ms <= now_ms => return Ok(store.delete(key.clone()).await.map(|_| reply)?),
            Some(at_ms) => (Some(at_ms), Some("expire")),
            None if options.persists => (None, current_ms.and(Some("persist"))),
            None => (current_ms, None),
        };
    store.overwrite(key.clone(), after, expires_at_ms).await?;
    if let Some(event) = event {
        store.notify(key, event);
    }
    Ok(reply)
}

#[derive(Default)]
struct Options<'a> {
    increment: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    /// Whether a result beyond a bound is replaced by that bound, instead of being rejected.
    saturates: bool,
    time: Option<(&'a [u8], (Unit, Origin))>,
    persists: bool,
    only_without_expiry: bool,
}

/// The value to store, unless the increment is rejected, and the reply.
type Sum = (Option<Bytes>, Reply);

impl<'a> Options<'a> {
    fn parse(words: &'a [Bytes]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().map(|value| &value[..]).ok_or(CommandError::Syntax);
            options.is_float |= word.eq_ignore_ascii_case(b"byfloat");
            let is_repeated = match word.to_ascii_lowercase().as_slice() {
                b"byint" | b"byfloat" => options.increment.replace(value()?).is_some(),
                b"lbound" => options.lower.replace(value()?).is_some(),
                b"ubound" => options.upper.replace(value()?).is_some(),
                b"saturate" => replace(&mut options.saturates, true),
                b"persist" => replace(&mut options.persists, true),
                b"enx" => replace(&mut options.only_without_expiry, true),
                other => options
                    .time
                    .replace((value()?, parse_time_option(other).ok_or(CommandError::Syntax)?))
                    .is_some(),
            };
            if is_repeated || (options.persists && (options.time.is_some() || options.only_without_expiry)) {
                return Err(CommandError::Syntax);
            }
        }
        if options.only_without_expiry && options.time.is_none() {
            return Err(CommandError::Fixed("ERR ENX flag requires an expiration"));
        }
        Ok(options)
    }

    fn add_integer(&self, before: &[u8]) -> Result<Sum, CommandError> {
        let parse = |name: &str, text: Option<&[u8]>, default| {
            let invalid = || CommandError::Other(format!("ERR {name} is not an integer or out of range"));
            text.map_or(Some(default), integer).ok_or_else(invalid)
        };
        let increment = parse("Increment", self.increment, 1)?;
        let lower = parse("LBOUND", self.lower, i64::MIN)?;
        let upper = parse("UBOUND", self.upper, i64::MAX)?;
        if lower > upper {
            return Err(CROSSED_BOUNDS);
        }
        let before = integer(before).ok_or(CommandError::NotInteger)?;
        let after = before.saturating_add(increment).clamp(lower, upper);
        let reply = |value, applied| Reply::Array(vec![Reply::Integer(value), Reply::Integer(applied)]);
        if !self.saturates && before.checked_add(increment) != Some(after) {
            return Ok((None, reply(before, 0)));
        }
        let applied =
            after.checked_sub(before).ok_or(CommandError::Fixed("ERR applied increment would overflow"))?;
        Ok((Some(after.to_string().into()), reply(after, applied)))
    }

    /// Computes on text, as `INCRBYFLOAT` does, so that 0.1 + 0.2 is 0.3.
    fn add_float(&self, before: &[u8], protocol: Protocol) -> Result<Sum, CommandError> {
        let parse = |name: &str, text: &[u8]| {
            parse_nearest_float(text)
                .ok_or_else(|| CommandError::Other(format!("ERR {name} is not a valid float")))
        };
        let add = |left: &[u8], right: &[u8]| add_floats(left, right, NOT_FLOAT);
        let increment = self.increment.unwrap_or(b"1");
        let lower = self.lower.unwrap_or(b"-inf");
        let upper = self.upper.unwrap_or(b"inf");
        if parse("Increment", increment)?.is_infinite() {
            return Err(CommandError::Fixed("ERR BYFLOAT increment cannot be Infinity"));
        }
        let bounds = parse("LBOUND", lower)?..=parse("UBOUND", upper)?;
        if bounds.is_empty() {
            return Err(CROSSED_BOUNDS);
        }
        let (before, sum) = (add(before, b"0")?, add(before, increment)?);
        let after = match parse("value", &sum)? {
            number if bounds.contains(&number) => Some(sum),
            _ if !self.saturates => None,
            number => Some(add(if number < *bounds.start() { lower } else { upper }, b"0")?),
        };
        let negated = before.strip_prefix(b"-").map_or_else(|| [b"-", &before[..]].concat(), <[u8]>::to_vec);
        let value = after.clone().unwrap_or(before);
        let applied = add(&value, &negated)?;
        let reply = |text: Bytes| match protocol {
            Protocol::Resp2 => Ok(Reply::Bulk(text)),
            Protocol::Resp3 => parse("value", &text).map(Reply::Double),
        };
        Ok((after, Reply::Array(vec![reply(value)?, reply(applied)?])))
    }
}
