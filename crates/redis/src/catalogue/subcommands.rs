//! The subcommands of container commands, such as CONFIG.

/// Subcommands of one command.
struct Family {
    command: &'static str,
    /// Supported subcommands, each as `name:arity`. The arity includes the command and subcommand names; -N means at least N.
    served: &'static str,
    /// Subcommands that only Redis supports. ACL rules may still name them.
    refused: &'static str,
}

static FAMILIES: &[Family] = &[
    Family {
        command: "acl",
        served: "cat:-2 dryrun:-4 genpass:-2 getuser:3 help:2 list:2 users:2 whoami:2",
        refused: "deluser load log save setuser",
    },
    Family { command: "annulus", served: "consistency:-2 get:3 ring:2 where:3", refused: "" },
    Family {
        command: "client",
        served: "caching:3 getname:2 getredir:2 help:2 id:2 info:2 kill:-3 list:-2 no-evict:3 no-touch:3 reply:3 setinfo:4 \
                 setname:3 tracking:-3 trackinginfo:2 unblock:-3 unpause:2",
        refused: "pause",
    },
    Family {
        command: "cluster",
        served: "countkeysinslot:3 getkeysinslot:4 help:2 info:2 keyslot:3 myid:2 myshardid:2 nodes:2 replicas:3 shards:2 \
                 slaves:3 slots:2",
        refused: "addslots addslotsrange bumpepoch count-failure-reports delslots delslotsrange failover flushslots \
                  forget links meet replicate reset saveconfig set-config-epoch setslot slot-stats",
    },
    Family {
        command: "command",
        served: "count:2 docs:-2 getkeys:-3 getkeysandflags:-3 help:2 info:-2 list:-2",
        refused: "",
    },
    Family { command: "config", served: "get:-3 help:2 resetstat:2 set:-4", refused: "rewrite" },
    Family {
        command: "function",
        served: "delete:3 dump:2 flush:-2 help:2 kill:2 list:-2 load:-3 restore:-3 stats:2",
        refused: "",
    },
    Family {
        command: "latency",
        served: "help:2 histogram:-2 history:3 latest:2 reset:-2",
        refused: "doctor graph",
    },
    Family { command: "memory", served: "help:2 usage:-3", refused: "doctor malloc-stats purge stats" },
    Family { command: "module", served: "list:2", refused: "help load loadex unload" },
    Family { command: "object", served: "encoding:3 freq:3 help:2 refcount:3", refused: "idletime" },
    Family {
        command: "pubsub",
        served: "channels:-2 help:2 numpat:2 numsub:-2 shardchannels:-2 shardnumsub:-2",
        refused: "",
    },
    Family { command: "script", served: "exists:-3 flush:-2 help:2 kill:2 load:3", refused: "debug" },
    Family {
        command: "xgroup",
        served: "create:-5 createconsumer:5 delconsumer:5 destroy:4 help:2 setid:-5",
        refused: "",
    },
    Family { command: "xinfo", served: "consumers:4 groups:3 help:2 stream:-3", refused: "" },
    Family { command: "slowlog", served: "get:-2 help:2 len:2 reset:2", refused: "" },
];

/// Returns the supported subcommands of a command.
pub(crate) fn served(command: &str) -> impl Iterator<Item = &'static str> + use<> {
    served_with_arity(command).map(|(subcommand, _)| subcommand)
}

/// Returns the supported subcommands with their arities. An arity includes the command and subcommand names; -N means at least N.
pub(crate) fn served_with_arity(command: &str) -> impl Iterator<Item = (&'static str, i64)> + use<> {
    let served = family(command).map_or("", |family| family.served).split_whitespace();
    served.filter_map(|of| of.split_once(':')).filter_map(|(name, arity)| Some((name, arity.parse().ok()?)))
}

/// Returns all subcommands known to Redis or Annulus, including unsupported ones.
pub(crate) fn all(command: &str) -> impl Iterator<Item = &'static str> + use<> {
    let refused = family(command).map_or("", |family| family.refused);
    served(command).chain(refused.split_whitespace())
}

/// Looks up a subcommand case-insensitively. Returns its index in [`all`] and its name.
pub(crate) fn find(command: &str, subcommand: &[u8]) -> Option<(usize, &'static str)> {
    all(command).enumerate().find(|(_, known)| known.as_bytes().eq_ignore_ascii_case(subcommand))
}

fn family(command: &str) -> Option<&'static Family> {
    FAMILIES.iter().find(|family| family.command == command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::Spec;

    #[test]
    fn every_subcommand_family_belongs_to_a_known_command() {
        for family in FAMILIES {
            assert!(Spec::find(family.command.as_bytes()).is_some(), "{}", family.command);
        }
        assert_eq!(find("config", b"GET"), Some((0, "get")));
        assert!(find("config", b"rewrite").is_some() && find("get", b"x").is_none());
        assert_eq!(served("get").count(), 0);
        assert!(served_with_arity("config").eq([("get", -3), ("help", 2), ("resetstat", 2), ("set", -4)]));
    }
}
