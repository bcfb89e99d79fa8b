//! Rounds arrays of numbers, for the option `FPHA` of `JSON.SET`. Redis stores such arrays in binary, and returns each number as the
//! shortest decimal that identifies it. Annulus stores that decimal.

use super::value::{Json, Number};
use super::{Budget, JsonError};

/// Finding the shortest decimal of a number counts as this many steps.
const NUMBER_STEPS: usize = 32;
/// This many significant digits identify any 16-bit number.
const DIGITS_MAX: usize = 5;

/// A floating-point type. Error messages contain these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precision {
    BF16,
    F16,
    F32,
    F64,
}

impl Precision {
    pub(crate) fn parse(word: &[u8]) -> Option<Self> {
        let all = [("bf16", Self::BF16), ("fp16", Self::F16), ("fp32", Self::F32), ("fp64", Self::F64)];
        all.into_iter()
            .find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, precision)| precision)
    }

    /// Rounds the elements of all arrays that contain only numbers.
    pub(crate) fn apply(self, value: &mut Json<'_>, budget: &mut Budget) -> Result<(), JsonError> {
        match value {
            Json::Array(elements) => {
                let has_only_numbers = elements.iter().all(|element| matches!(element, Json::Number(_)));
                elements.iter_mut().try_for_each(|element| match element {
                    Json::Number(number) if has_only_numbers => {
                        budget.spend(NUMBER_STEPS)?;
                        let rounded = self.round(number.to_float()).and_then(Number::from_float);
                        *number = rounded.ok_or_else(|| JsonError::OutOfRange(format!("{self:?}")))?;
                        Ok(())
                    }
                    element => self.apply(element, budget),
                })
            }
            Json::Object(members) => members.iter_mut().try_for_each(|(_, value)| self.apply(value, budget)),
            _ => Ok(()),
        }
    }

    /// Returns the shortest decimal for the nearest number of this type. On overflow, returns `None` or an infinity.
    fn round(self, number: f64) -> Option<f64> {
        let (fraction_bits, exponent_max) = match self {
            Self::BF16 => (7, 127),
            Self::F16 => (10, 15),
            Self::F32 => return (number as f32).to_string().parse().ok(),
            Self::F64 => return Some(number),
        };
        let nearest = |number: f64| {
            // Subnormal numbers have the same spacing as the smallest normal ones.
            let spacing = 2f64.powi(exponent(number).max(1 - exponent_max) - fraction_bits);
            (number / spacing).round_ties_even() * spacing
        };
        let rounded = Some(nearest(number)).filter(|&rounded| exponent(rounded) <= exponent_max)?;
        // An integer keeps all its digits: 65,504 does not become 65,500.
        if rounded.fract() == 0.0 {
            return Some(rounded);
        }
        let mut decimals = (0..DIGITS_MAX).filter_map(|places| format!("{rounded:.places$e}").parse().ok());
        decimals.find(|&decimal| nearest(decimal).to_bits() == rounded.to_bits())
    }
}

/// Returns the binary exponent, without its bias.
fn exponent(number: f64) -> i32 {
    (number.abs().to_bits() >> (f64::MANTISSA_DIGITS - 1)) as i32 - (f64::MAX_EXP - 1)
}
