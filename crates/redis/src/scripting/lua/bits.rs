//! The Lua library `bit`: 32-bit operations, compatible with LuaBitOp.

use mlua::{Lua, Table, Variadic};

/// Rounds a number to the nearest integer, as Redis does, and returns its low 32 bits.
#[allow(clippy::cast_possible_truncation, reason = "the higher bits are discarded on purpose")]
fn to_i32(number: f64) -> i32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32
}

/// Builds the `bit` table. `super::function` creates a Lua function that first checks the script's time limit.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let unary = |operation: fn(i32) -> i32| {
        super::function(lua, move |_, number: f64| Ok(f64::from(operation(to_i32(number)))))
    };
    let variadic = |operation: fn(i32, i32) -> i32| {
        super::function(lua, move |_, (first, more): (f64, Variadic<f64>)| {
            Ok(f64::from(more.iter().fold(to_i32(first), |result, &number| operation(result, to_i32(number)))))
        })
    };
    let shift = |operation: fn(i32, u32) -> i32| {
        super::function(lua, move |_, (number, count): (f64, f64)| {
            Ok(f64::from(operation(to_i32(number), (to_i32(count) & 31).unsigned_abs())))
        })
    };
    library.set("tobit", unary(|number| number)?)?;
    library.set("bnot", unary(|number| !number)?)?;
    library.set("bswap", unary(i32::swap_bytes)?)?;
    library.set("band", variadic(|first, second| first & second)?)?;
    library.set("bor", variadic(|first, second| first | second)?)?;
    library.set("bxor", variadic(|first, second| first ^ second)?)?;
    library.set("lshift", shift(i32::wrapping_shl)?)?;
    library.set("rshift", shift(|number, count| number.cast_unsigned().wrapping_shr(count).cast_signed())?)?;
    library.set("arshift", shift(i32::wrapping_shr)?)?;
    library.set("rol", shift(i32::rotate_left)?)?;
    library.set("ror", shift(i32::rotate_right)?)?;
    // `digits` is the number of low hexadecimal digits to return. A negative number selects upper case.
    let to_hex = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, to_i32);
        let text = format!("{:08x}", to_i32(number));
        let text = text[8 - (digits.unsigned_abs() as usize).min(8)..].to_owned();
        Ok(if digits < 0 { text.to_uppercase() } else { text })
    };
    library.set("tohex", super::function(lua, to_hex)?)?;
    Ok(library)
}
