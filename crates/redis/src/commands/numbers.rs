//! INCR and its variants.

use super::sorted_sets::parse_nearest_float;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::{hash, string};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Refusal};

/// Number of decimal places in the result of a float increment, as in Redis.
const FRACTION_DIGITS: u32 = 17;

/// `INCR key`, `DECR key`
pub(crate) async fn increment(store: &Store<'_>, key: &Bytes, by: i64) -> Result<Reply, CommandError> {
    Ok(Reply::Integer(string::change_as_integer(store, key, Change::Increment { by }).await?))
}

/// `INCRBY key number`
pub(crate) async fn incrby(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    increment(store, &arguments[1], integer(&arguments[2]).ok_or(CommandError::NotInteger)?).await
}

/// `DECRBY key number`
pub(crate) async fn decrby(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let by = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let by = by.checked_neg().ok_or(CommandError::Fixed("ERR decrement would overflow"))?;
    increment(store, &arguments[1], by).await
}

/// `INCRBYFLOAT key number`
pub(crate) async fn incrbyfloat(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let found = store.read(key).await?;
    let bytes_max = store.limits().value_bytes_max;
    let before = string::load_at_most(store, key, &found, bytes_max, CommandError::Fixed(NOT_FLOAT)).await?;
    let sum = add_floats(before.as_ref().map_or(b"0", |before| &before[..]), &arguments[2], NOT_FLOAT)?;
    overwrite_keeping_ttl(store, key, sum.clone()).await?;
    Ok(Reply::Bulk(sum))
}

/// Overwrites a string and preserves its expiry time.
pub(crate) async fn overwrite_keeping_ttl(
    store: &Store<'_>,
    key: &Bytes,
    value: Bytes,
) -> Result<(), CommandError> {
    let precondition = Condition::Always;
    let change = Change::Replace { bytes: Some(value), expiry: Expiry::Keep, only: precondition, read: false };
    store.change(key, change).await.map(drop)
}

/// `HINCRBY key field number`
pub(crate) async fn hincrby(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, field) = (&arguments[1], &arguments[2]);
    let by = integer(&arguments[3]).ok_or(CommandError::NotInteger)?;
    let mut after = 0;
    let increment_field = |before: Option<Bytes>| {
        let before = before.map_or(Some(0), |before| integer(&before));
        let before = before.ok_or(CommandError::Fixed("ERR hash value is not an integer"))?;
        after = before.checked_add(by).ok_or(CommandError::Refused(Refusal::Overflow))?;
        Ok(Bytes::from(after.to_string()))
    };
    hash::update(store, key, field, increment_field).await?;
    Ok(Reply::Integer(after))
}

/// `HINCRBYFLOAT key field number`
pub(crate) async fn hincrbyfloat(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, field) = (&arguments[1], &arguments[2]);
    if !parse_nearest_float(&arguments[3]).ok_or(CommandError::Fixed(NOT_FLOAT))?.is_finite() {
        return Err(CommandError::Fixed("ERR value is NaN or Infinity"));
    }
    let increment_field = |before: Option<Bytes>| {
        add_floats(
            before.as_ref().map_or(b"0", |before| &before[..]),
            &arguments[3],
            "ERR hash value is not a float",
        )
    };
    Ok(Reply::Bulk(hash::update(store, key, field, increment_field).await?))
}

pub(super) const NOT_FLOAT: &str = "ERR value is not a valid float";

/// Returns the sum, formatted as in Redis. `not_float` is the error for a `before` that is not a number.
///
/// Redis adds in extended precision and prints 17 decimal places, so 0.1 + 0.2 gives 0.3. This function imitates that with
/// fixed-point numbers, and falls back to `f64` for numbers that do not fit.
pub(super) fn add_floats(before: &[u8], by: &[u8], not_float: &'static str) -> Result<Bytes, CommandError> {
    let exact =
        parse_fixed_point(before).zip(parse_fixed_point(by)).and_then(|(before, by)| before.checked_add(by));
    if let Some(sum) = exact {
        return Ok(Bytes::from(format_fixed_point(sum)));
    }
    let before = parse_nearest_float(before).ok_or(CommandError::Fixed(not_float))?;
    let by = parse_nearest_float(by).ok_or(CommandError::Fixed(NOT_FLOAT))?;
    let sum = before + by;
    if !sum.is_finite() {
        return Err(CommandError::Fixed("ERR increment would produce NaN or Infinity"));
    }
    let text = format!("{sum:.17}");
    let text = trim_zeros(&text);
    Ok(Bytes::from(if text == "-0" { "0" } else { text }.to_owned()))
}

/// Parses a decimal number as a fixed-point integer with `FRACTION_DIGITS` decimal places. Returns `None` if the text is
/// invalid, or has too many digits or too large an exponent.
fn parse_fixed_point(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (text, exponent) = match text.split_once(['e', 'E']) {
        Some((text, exponent)) => {
            (text, exponent.parse::<i32>().ok().filter(|exponent| exponent.unsigned_abs() <= 18)?)
        }
        None => (text, 0),
    };
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let fraction_digits = u32::try_from(fraction.len()).ok().filter(|&length| length <= FRACTION_DIGITS)?;
    if !is_digits(whole) || !is_digits(fraction) || (whole.is_empty() && fraction.is_empty()) || whole.len() > 20 {
        return None;
    }
    let parse = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<i128>().ok() };
    let whole = parse(whole)?.checked_mul(10i128.pow(FRACTION_DIGITS))?;
    let fraction = parse(fraction)?.checked_mul(10i128.pow(FRACTION_DIGITS - fraction_digits))?;
    let power = 10i128.pow(exponent.unsigned_abs());
    let number = whole.checked_add(fraction)?;
    let number = if exponent < 0 { number / power } else { number.checked_mul(power)? };
    Some(if negative { -number } else { number })
}

fn format_fixed_point(number: i128) -> String {
    let unit = 10u128.pow(FRACTION_DIGITS);
    let magnitude = number.unsigned_abs();
    let sign = if number < 0 { "-" } else { "" };
    let text = format!("{sign}{}.{:017}", magnitude / unit, magnitude % unit);
    trim_zeros(&text).to_owned()
}

fn trim_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::add_floats;

    #[test]
    fn float_sums_are_formatted_as_in_redis() {
        for (before, by, sum) in [
            ("10.50", "0.1", "10.6"),
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0e2", "5200"),
            ("3", "-3", "0"),
            ("-1.5", "0.25", "-1.25"),
            ("0", "-0.5", "-0.5"),
            ("17179869184", "1.5", "17179869185.5"),
            ("1.5", "1e-2147483648", "1.5"),
        ] {
            assert_eq!(add_floats(before.as_bytes(), by.as_bytes(), "").unwrap(), sum, "{before} {by}");
        }
        assert!(
            add_floats(b"abc", b"1", "").is_err()
                && add_floats(b"1", b"", "").is_err()
                && add_floats(b" 1", b"1", "").is_err()
        );
    }
}
