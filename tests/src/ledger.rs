//! Records which writes a workload sent and which were acknowledged, and checks reads against them. Performs no I/O.

use std::collections::BTreeMap;

/// The versions of one key, numbered from 1. Each value contains its key and version, so any value that is read identifies its write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Versions {
    /// Highest version that was sent.
    attempted: u64,
    /// Highest version that was acknowledged, or zero.
    acknowledged: u64,
}

/// The keys of one writer. Each key has a single writer, which writes its versions sequentially.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    keys: BTreeMap<String, Versions>,
}

/// The result of checking a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The newest acknowledged version, or a newer one that was sent.
    Good,
    /// No value, or a version older than the acknowledged one.
    Lost,
    /// A value that was never sent for this key.
    Wrong,
}

/// The totals from reading back and checking all keys of a ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Keys with an acknowledged version.
    pub acknowledged: u64,
    /// Keys whose acknowledged version is lost.
    pub lost: u64,
    /// Keys with a value that was never sent.
    pub wrong: u64,
}

impl Ledger {
    /// Returns the next version to send for a key, and records it as attempted.
    pub fn attempt(&mut self, key: &str) -> u64 {
        let versions = self.keys.entry(key.to_owned()).or_default();
        versions.attempted += 1;
        versions.attempted
    }

    /// Records that a version was acknowledged.
    pub fn acknowledge(&mut self, key: &str, version: u64) {
        let versions = self.keys.entry(key.to_owned()).or_default();
        versions.acknowledged = versions.acknowledged.max(version);
    }

    /// Returns the keys with an acknowledged version.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().filter(|(_, versions)| versions.acknowledged > 0).map(|(key, _)| key.as_str())
    }

    /// Checks the result of a read, which is `None` if the key was missing. The read must have started after all recorded
    /// acknowledgements.
    #[must_use]
    pub fn check_read(&self, key: &str, read: Option<&[u8]>) -> Verdict {
        let versions = self.keys.get(key).copied().unwrap_or_default();
        let Some(value) = read else {
            return if versions.acknowledged == 0 { Verdict::Good } else { Verdict::Lost };
        };
        match version_of(key, value) {
            Some(version) if version > versions.attempted || version == 0 => Verdict::Wrong,
            Some(version) if version < versions.acknowledged => Verdict::Lost,
            Some(_) => Verdict::Good,
            None => Verdict::Wrong,
        }
    }

    /// Merges another ledger's keys into this one.
    pub fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
    }
}

/// Returns the value for a key and version: `key#version#`, padded to `length` with pseudo-random bytes that depend on both.
#[must_use]
pub fn value(key: &str, version: u64, length: usize) -> Vec<u8> {
    let mut value = format!("{key}#{version}#").into_bytes();
    // Hash the version and the key (FNV-1a), and use the hash to seed a linear congruential generator.
    let mut state = version.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ key.len() as u64;
    for byte in key.bytes() {
        state = (state ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3);
    }
    while value.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        value.push((state >> 56) as u8);
    }
    value
}

/// Returns the version in a value, if the value is exactly the one generated for that key and version.
fn version_of(key: &str, read: &[u8]) -> Option<u64> {
    let rest = read.strip_prefix(key.as_bytes())?.strip_prefix(b"#")?;
    let end = rest.iter().position(|&byte| byte == b'#')?;
    let version = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
    (value(key, version, read.len()) == read).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_versions_must_be_read_back() {
        const LENGTH: usize = 100;
        let mut ledger = Ledger::default();
        let first = ledger.attempt("k");
        ledger.acknowledge("k", first);
        let second = ledger.attempt("k");
        assert_eq!(ledger.check_read("k", Some(&value("k", first, LENGTH))), Verdict::Good);
        assert_eq!(
            ledger.check_read("k", Some(&value("k", second, LENGTH))),
            Verdict::Good,
            "sent, not acknowledged"
        );
        ledger.acknowledge("k", second);
        assert_eq!(ledger.check_read("k", Some(&value("k", first, LENGTH))), Verdict::Lost);
        assert_eq!(ledger.check_read("k", None), Verdict::Lost);
        assert_eq!(ledger.check_read("k", Some(&value("k", 3, LENGTH))), Verdict::Wrong, "never sent");
        assert_eq!(ledger.check_read("k", Some(&value("j", second, LENGTH))), Verdict::Wrong);
        let mut torn = value("k", second, LENGTH);
        torn[LENGTH - 1] ^= 1;
        assert_eq!(ledger.check_read("k", Some(&torn)), Verdict::Wrong);
    }
}
