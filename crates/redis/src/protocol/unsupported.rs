//! Redis commands that Annulus does not support, and the reasons.
//!
//! Annulus rejects a command if it cannot provide the command's guarantees. Every such error has the form
//! `ERR ANNULUS unsupported: 'NAME' REASON`.

/// Returns why a Redis command is not supported, or `None` if `FAMILIES` does not list the name. The name is case-insensitive.
pub(crate) fn reason(name: &[u8]) -> Option<&'static str> {
    let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
    let matches = |known: &str| known == name || (known.ends_with('.') && name.starts_with(known));
    let family = FAMILIES.iter().find(|family| family.names.split_whitespace().any(matches))?;
    Some(family.reason)
}

/// Commands that are unsupported for the same reason.
struct Family {
    /// Lowercase command names, separated by spaces. A name that ends with a dot stands for all commands with that prefix.
    names: &'static str,
    reason: &'static str,
}

/// The reason for rejecting the script debugger.
pub(crate) const DEBUGGER: &str = "is not available: scripts cannot run for longer than one second";

static FAMILIES: &[Family] = &[
    Family {
        names: "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim \
                arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext \
                arop arring arscan arseek arset cf. cms. tdigest. topk. ts.",
        reason: "operates on an unsupported type: Annulus has no vector sets, arrays, time series, Cuckoo filters or sketches",
    },
    Family { names: "xidmprecord", reason: "is internal to the persistence of Redis; use XADD with IDMP" },
    Family { names: "ft.", reason: "is not available: Annulus has no search indexes" },
    Family {
        names: "bgrewriteaof bgsave clusterscan commandlog debug failover migrate pfdebug pfselftest psync replconf replicaof \
                save shutdown slaveof swapdb sync lolwut trimslots",
        reason: "administers a Redis server; Annulus is managed by its operator and reports its state in INFO, \
                 /metrics and /ui",
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_commands_are_distinguished_from_unknown_ones() {
        assert!(reason(b"Shutdown").is_some_and(|reason| reason.contains("operator")));
        assert_eq!(reason(b"frobnicate"), None);
    }
}
