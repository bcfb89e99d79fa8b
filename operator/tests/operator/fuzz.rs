//! Fuzzes the parsers of quantities and durations: any input must be parsed or rejected.

use annulus_fuzz::{damaged_text, fuzz, within};
use annulus_operator::quantity;

#[test]
fn quantity_and_duration_parsers_survive_any_input() {
    let good = ["10Gi", "1.5G", "1e9", "500m", "+5Mi", "340282366920938463463374607431768211455", "90s", "1h30m"];
    fuzz("sizes and lengths of time", |noise| {
        let text = noise.pick(&good).to_string();
        let text = damaged_text(noise, &text, "9999999999999999Eie-30s");
        let room = 4 * text.len() + 256;
        // The parsed number of bytes must round-trip, unless it is far larger than any disk.
        if let Some(bytes) = within(room, || quantity::bytes(&text)).filter(|bytes| *bytes < 1 << 70) {
            assert_eq!(quantity::bytes(&bytes.to_string()), Some(bytes), "{text}");
        }
        if let Some(seconds) = within(room, || quantity::seconds(&text)) {
            assert_eq!(quantity::seconds(&format!("{seconds}s")), Some(seconds), "{text}");
        }
    });
}
