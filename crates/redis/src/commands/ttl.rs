//! `EXPIRE`, `TTL`, their variants, `PERSIST` and `GETEX`.
//!
//! In `Change::Expire`, `at_ms` is the new expiry time (`None` removes the expiry), `only` is the precondition, and `read` requests
//! the key's value.
//!
//! Changing the expiry time does not change the value's write timestamp. A concurrent write through another replica therefore wins,
//! as if the expiry time had been changed just before that write.

use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::string;
use bytes::Bytes;
use dynamo::object::{Change, ExpiryCondition, Outcome, Visible};

/// The unit of a time argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// As in EXPIRE.
    Seconds,
    /// As in PEXPIRE.
    Milliseconds,
}

/// Whether a time argument is relative or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// As in EXPIRE.
    Now,
    /// As in EXPIREAT.
    Epoch,
}

/// Converts a time argument to milliseconds since 1970. The result may be negative.
pub(super) fn to_epoch_ms(
    command: &'static str,
    number: i64,
    (unit, origin): (Unit, Origin),
    now_ms: u64,
) -> Result<i64, CommandError> {
    let base = if origin == Origin::Now { i64::try_from(now_ms).unwrap_or(i64::MAX) } else { 0 };
    let at_ms = number.checked_mul(unit.milliseconds()).and_then(|offset_ms| offset_ms.checked_add(base));
    at_ms.ok_or(CommandError::ExpireTime(command))
}

/// Like `to_epoch_ms`, but fails unless `number` is positive, as `SET` and similar commands require.
pub(super) fn expires_at(
    command: &'static str,
    number: i64,
    unit_and_origin: (Unit, Origin),
    now_ms: u64,
) -> Result<u64, CommandError> {
    let at_ms = u64::try_from(to_epoch_ms(command, number, unit_and_origin, now_ms)?).ok();
    at_ms.filter(|_| number > 0).ok_or(CommandError::ExpireTime(command))
}

/// Returns the unit and origin of the time that follows an option such as EX.
pub(super) fn parse_time_option(word: &[u8]) -> Option<(Unit, Origin)> {
    match word {
        b"ex" => Some((Unit::Seconds, Origin::Now)),
        b"px" => Some((Unit::Milliseconds, Origin::Now)),
        b"exat" => Some((Unit::Seconds, Origin::Epoch)),
        b"pxat" => Some((Unit::Milliseconds, Origin::Epoch)),
        _ => None,
    }
}

/// `EXPIRE key time [NX | XX | GT | LT]` and its variants. A time in the past deletes the key.
pub(crate) async fn expire(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
    unit: Unit,
    origin: Origin,
) -> Result<Reply, CommandError> {
    let only = parse_condition(&arguments[3..])?;
    let number = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let at_ms = Some(u64::try_from(to_epoch_ms(command, number, (unit, origin), store.now_ms())?).unwrap_or(0));
    Ok(Reply::Integer(store.change_as_integer(&arguments[1], Change::Expire { at_ms, only, read: false }).await?))
}

/// Parses `NX`, `XX`, `GT` and `LT`. `Absent` and `Present` refer to the key's current expiry time, not to the key.
fn parse_condition(options: &[Bytes]) -> Result<ExpiryCondition, CommandError> {
    let mut absent = false;
    let mut present = false;
    let mut later = false;
    let mut earlier = false;
    for option in options {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" => absent = true,
            b"xx" => present = true,
            b"gt" => later = true,
            b"lt" => earlier = true,
            _ => return Err(CommandError::Other(format!("ERR Unsupported option {}", excerpt(Some(option))))),
        }
    }
    if absent && (present || later || earlier) {
        return Err(CommandError::Fixed("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if later && earlier {
        return Err(CommandError::Fixed("ERR GT and LT options at the same time are not compatible"));
    }
    Ok(match (absent, present, later, earlier) {
        (true, ..) => ExpiryCondition::Absent,
        (_, true, later, earlier) => ExpiryCondition::Present { later, earlier },
        (_, _, true, _) => ExpiryCondition::Later,
        (_, _, _, true) => ExpiryCondition::Earlier,
        _ => ExpiryCondition::Always,
    })
}

/// `PERSIST key`
pub(crate) async fn persist(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let change = Change::Expire { at_ms: None, only: ExpiryCondition::Always, read: false };
    Ok(Reply::Integer(store.change_as_integer(key, change).await?))
}

/// `GETEX key [EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds | PERSIST]`
pub(crate) async fn getex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let at_ms = match &arguments[2..] {
        [] => return Ok(string::read(store, &arguments[1]).await?.map_or(Reply::Null, Reply::Bulk)),
        [option] if option.eq_ignore_ascii_case(b"persist") => None,
        [option, number] => {
            let unit_and_origin = parse_time_option(&option.to_ascii_lowercase()).ok_or(CommandError::Syntax)?;
            let number = integer(number).ok_or(CommandError::NotInteger)?;
            Some(expires_at("getex", number, unit_and_origin, store.now_ms())?)
        }
        _ => return Err(CommandError::Syntax),
    };
    let change = Change::Expire { at_ms, only: ExpiryCondition::Always, read: true };
    match string::change(store, &arguments[1], change).await? {
        Outcome::Replaced { before: Some(before), .. } => Ok(Reply::Bulk(before)),
        _ => Ok(Reply::Null),
    }
}

/// `TTL key`: replies with -1 if the key has no expiry time, and -2 if it does not exist.
pub(crate) async fn ttl(store: &Store<'_>, key: &Bytes, unit: Unit) -> Result<Reply, CommandError> {
    let found = store.read(key).await?;
    let now_ms = store.now_ms();
    Ok(expiry_reply(found.visible(), |at_ms| unit.rounded(at_ms.saturating_sub(now_ms))))
}

/// `EXPIRETIME key`: replies with -1 if the key has no expiry time, and -2 if it does not exist.
pub(crate) async fn expiretime(store: &Store<'_>, key: &Bytes, unit: Unit) -> Result<Reply, CommandError> {
    Ok(expiry_reply(store.read(key).await?.visible(), |at_ms| unit.rounded(at_ms)))
}

impl Unit {
    /// Returns the number of milliseconds in one unit.
    pub(super) fn milliseconds(self) -> i64 {
        match self {
            Self::Seconds => 1000,
            Self::Milliseconds => 1,
        }
    }

    /// Converts milliseconds to this unit, rounding to the nearest integer.
    fn rounded(self, time_ms: u64) -> i64 {
        let time = match self {
            Self::Seconds => time_ms.saturating_add(500) / 1000,
            Self::Milliseconds => time_ms,
        };
        i64::try_from(time).unwrap_or(i64::MAX)
    }
}

/// Replies with the result of `convert` for the key's expiry time, or with -1 or -2. `found` is the key's value as clients see it:
/// `None` if the key is missing, deleted or expired.
fn expiry_reply(found: Option<Visible<'_>>, convert: impl FnOnce(u64) -> i64) -> Reply {
    Reply::Integer(match found.map(|visible| visible.expires_at_ms) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => convert(at_ms),
    })
}
