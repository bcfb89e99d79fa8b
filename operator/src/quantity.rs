//! Parses Kubernetes quantities (`10Gi`, `1.5G`, `1e9`, `500m`) and durations (`90s`, `10m`, `1h30m`).

/// Maximum number of characters before the suffix of a quantity.
const NUMBER_LENGTH_MAX: usize = 24;
/// Maximum magnitude of an exponent. Larger exponents are clamped: `1e99` is parsed as `1e30`.
const EXPONENT_MAX: u32 = 30;

/// Parses a quantity as bytes, rounding up as Kubernetes does. Returns `None` if it is malformed, negative or too large.
#[must_use]
pub fn bytes(text: &str) -> Option<u128> {
    parse(text, 1)
}

/// Formats a size as a quantity, in the largest of `Ti`, `Gi` and `Mi` that divides it. If none does, formats it in bytes.
#[must_use]
pub fn format_bytes(bytes: u128) -> String {
    let mut units = [("Ti", 40), ("Gi", 30), ("Mi", 20)].into_iter();
    let unit = units.find(|(_, shift)| bytes.trailing_zeros() >= *shift);
    unit.map_or_else(|| bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

/// Parses a quantity in thousandths, such as millicores of CPU.
#[must_use]
pub fn thousandths(text: &str) -> Option<u128> {
    parse(text, 1000)
}

/// Parses a duration as seconds. The units are `h`, `m` and `s`, each after a whole number. As in Go, units may repeat and appear
/// in any order. Returns `None` for any other format, or on overflow.
#[must_use]
pub fn seconds(text: &str) -> Option<u64> {
    let mut rest = text;
    let mut total = 0u64;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        let (number, unit) = rest.split_at(end);
        let factor = match unit.as_bytes().first()? {
            b'h' => 3600,
            b'm' => 60,
            b's' => 1,
            _ => return None,
        };
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(factor)?)?;
        rest = &unit[1..];
    }
    (!text.is_empty()).then_some(total)
}

/// Parses a quantity, multiplies it by `multiplier`, and rounds up.
fn parse(text: &str, multiplier: u128) -> Option<u128> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') || number.len() > NUMBER_LENGTH_MAX {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let (numerator, denominator) = suffix_factor(suffix)?;
    let denominator = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?.checked_mul(denominator)?;
    digits.checked_mul(numerator)?.checked_mul(multiplier).map(|product| product.div_ceil(denominator))
}

/// Returns the factor that a suffix stands for, as numerator and denominator.
fn suffix_factor(suffix: &str) -> Option<(u128, u128)> {
    const BINARY: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    const DECIMAL: [&str; 6] = ["k", "M", "G", "T", "P", "E"];
    const FRACTIONAL: [&str; 3] = ["m", "u", "n"];
    let index_in =
        |names: &[&str]| names.iter().position(|name| *name == suffix).and_then(|index| u32::try_from(index).ok());
    if suffix.is_empty() {
        return Some((1, 1));
    }
    if let Some(index) = index_in(&BINARY) {
        return Some((1024u128.pow(index + 1), 1));
    }
    if let Some(index) = index_in(&DECIMAL) {
        return Some((1000u128.pow(index + 1), 1));
    }
    if let Some(index) = index_in(&FRACTIONAL) {
        return Some((1, 1000u128.pow(index + 1)));
    }
    let exponent: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
    let power = 10u128.checked_pow(exponent.unsigned_abs().min(EXPONENT_MAX))?;
    Some(if exponent < 0 { (1, power) } else { (power, 1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_parsed_as_in_kubernetes() {
        let cases = [
            ("10Gi", 10 << 30),
            ("1G", 1_000_000_000),
            ("1.5Gi", 3 << 29),
            ("1024", 1024),
            ("1e3", 1000),
            ("12E0", 12),
            ("1E", 1_000_000_000_000_000_000),
            ("500m", 1),
            ("0.1k", 100),
            ("+5Mi", 5 << 20),
            (".5Ki", 512),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn fractional_cpu_quantities_are_parsed() {
        for (text, expected) in [("500m", 500), ("0.05", 50), ("2", 2000), ("1u", 1)] {
            assert_eq!(thousandths(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn malformed_quantities_and_durations_are_rejected() {
        for text in ["", "Gi", "-1Gi", "1 Gi", "1.2.3", "ten", "1GiB", "1e", ".", "1e99999999999"] {
            assert_eq!(bytes(text), None, "{text:?}");
        }
        for text in ["", "10", "m", "-1m", "1.5h", "10ms", "1d", "99999999999999999999s", "9999999999999999999h"] {
            assert_eq!(seconds(text), None, "{text:?}");
        }
    }

    #[test]
    fn hours_minutes_and_seconds_add_up() {
        for (text, expected) in [("90s", 90), ("10m", 600), ("1h30m", 5400), ("0s", 0), ("1m1m", 120)] {
            assert_eq!(seconds(text), Some(expected), "{text}");
        }
    }
}
