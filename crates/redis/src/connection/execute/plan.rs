//! Chooses the `Plan` by which a command is executed:
//!
//! * `Local`: the connection replies without accessing the store.
//! * `PerKey`: one call to the store for each key. The call may be a transaction, as for `INCR`. Commands such as `DBSIZE`, which
//!   need the store but have no keys, also have this plan.
//! * `Program`: one transaction on all keys, which is sent to the leader of their hash slot.
//! * `Blocking`: the command waits until there is data to pop or read.

use crate::catalogue::events::is_plain_write;
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::commands::{annulus, slot_keys, streams};
use crate::local_commands::{config, latency};
use bytes::Bytes;

/// Returns the execution plan for a command with these arguments. `spec` is the command's entry in the command table, which has
/// its default plan. The caller must have checked the number of arguments.
pub(in crate::connection) fn plan(spec: &Spec, arguments: &[Bytes]) -> Plan {
    let has_block_option = || streams::parse_read(arguments, spec.id).is_ok_and(|query| query.timeout.is_some());
    match spec.id {
        Id::Annulus if spec.access == Access::Read && !annulus::is_get(arguments) => Plan::Local,
        Id::Cluster if slot_keys::is_key_query(arguments) => Plan::PerKey,
        // `notify-keyspace-events`, the only cluster-wide setting, is read and written through the store.
        Id::Config if config::is_cluster_wide(arguments) => Plan::PerKey,
        Id::Latency if latency::is_doctor(arguments) => Plan::PerKey,
        Id::Msetex if !is_plain_write(spec.id, arguments) => Plan::Program,
        Id::Xread if !has_block_option() => Plan::PerKey,
        Id::Xreadgroup if !has_block_option() => Plan::Program,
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
            ("MSETEX 1 nx 1", Plan::PerKey),
            ("MSETEX 1 a 1 NX", Plan::Program),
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
