//! Fuzzes the parsers of Kubernetes quantities and durations. No input may make them panic or allocate much memory.

use annulus_fuzz::{fuzz, mutate_text, with_memory_limit};
use annulus_operator::quantity;

#[test]
fn quantity_and_duration_parsers_survive_any_input() {
    let valid_inputs =
        ["10Gi", "1.5G", "1e9", "500m", "+5Mi", "340282366920938463463374607431768211455", "90s", "1h30m"];
    // `mutate_text` corrupts its input at random, and may append a suffix of this string.
    let suffix_source = "9999999999999999Eie-30s";
    fuzz("quantities and durations", |rng| {
        let text = rng.pick(&valid_inputs).to_string();
        let text = mutate_text(rng, &text, suffix_source);
        let memory_budget = 4 * text.len() + 256;
        // The parsed number of bytes must round-trip, unless it is far larger than any disk.
        if let Some(bytes) =
            with_memory_limit(memory_budget, || quantity::bytes(&text)).filter(|bytes| *bytes < 1 << 70)
        {
            assert_eq!(quantity::bytes(&bytes.to_string()), Some(bytes), "{text}");
        }
        if let Some(seconds) = with_memory_limit(memory_budget, || quantity::seconds(&text)) {
            assert_eq!(quantity::seconds(&format!("{seconds}s")), Some(seconds), "{text}");
        }
    });
}
