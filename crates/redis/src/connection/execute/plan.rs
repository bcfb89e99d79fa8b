//! Chooses how a command is executed.

use crate::catalogue::table::{Id, Plan, Spec};
use crate::commands::{annulus, slot_keys, streams};
use crate::local_commands::config;
use bytes::Bytes;

/// Returns the execution plan for a command with these arguments. The arity must have been checked.
pub(in crate::connection) fn plan(spec: &Spec, arguments: &[Bytes]) -> Plan {
    let blocks = |in_group| streams::parse_read(arguments, in_group).is_ok_and(|wanted| wanted.timeout.is_some());
    match spec.id {
        Id::Annulus if !annulus::is_get(arguments) => Plan::Local,
        Id::Cluster if slot_keys::is_key_query(arguments) => Plan::PerKey,
        Id::Config if config::is_cluster_wide(arguments) => Plan::PerKey,
        Id::Xread if !blocks(false) => Plan::PerKey,
        Id::Xreadgroup if !blocks(true) => Plan::Program,
        _ => spec.plan,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_depends_on_command_and_arguments() {
        for (line, expected) in [
            ("PING", Plan::Local),
            ("MULTI", Plan::Local),
            ("GET a", Plan::PerKey),
            ("MGET a b", Plan::PerKey),
            ("SET a 1", Plan::PerKey),
            ("INCR a", Plan::PerKey),
            ("DBSIZE", Plan::PerKey),
            ("PUBLISH channel message", Plan::PerKey),
            ("HGET a f", Plan::PerKey),
            ("HSET a f 1", Plan::Program),
            ("RENAME a b", Plan::Program),
            ("EVAL x 1 a", Plan::Program),
            ("EVAL_RO x 1 a", Plan::Program),
            ("BLPOP a 0", Plan::Blocking),
            ("LPOP a", Plan::Program),
            // Commands whose plan depends on their arguments.
            ("ANNULUS RING", Plan::Local),
            ("ANNULUS GET a", Plan::PerKey),
            ("ANNULUS WHERE a", Plan::Local),
            ("CLUSTER SLOTS", Plan::Local),
            ("CONFIG GET timeout", Plan::Local),
            ("CONFIG GET notify-*", Plan::PerKey),
            ("CONFIG SET Notify-Keyspace-Events KEA", Plan::PerKey),
            ("CLUSTER KEYSLOT a", Plan::Local),
            ("CLUSTER COUNTKEYSINSLOT 1", Plan::PerKey),
            ("CLUSTER GETKEYSINSLOT 1 10", Plan::PerKey),
            ("XREAD STREAMS a 0", Plan::PerKey),
            ("XREAD BLOCK 0 STREAMS a $", Plan::Blocking),
            ("XREAD STREAMS block 0", Plan::PerKey),
            ("XREADGROUP GROUP g c STREAMS a >", Plan::Program),
            ("XREADGROUP GROUP g c BLOCK 0 STREAMS a >", Plan::Blocking),
            ("XREADGROUP GROUP block 0 STREAMS a >", Plan::Program),
        ] {
            let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            assert_eq!(plan(Spec::find(&arguments[0]).unwrap(), &arguments), expected, "{line}");
        }
    }
}
