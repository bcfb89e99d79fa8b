//! The subcommands of *container commands*: commands such as `CONFIG`, whose first argument selects the operation.

/// A container command and its subcommands.
struct Container {
    command: &'static str,
    /// Supported subcommands, each as `name:arity`. The arity includes the command and subcommand names; -N means at least N.
    supported: &'static str,
    /// Subcommands that Redis has but Annulus does not. They are listed because ACL rules may still name them.
    unsupported: &'static str,
}

static CONTAINERS: &[Container] = &[
    Container {
        command: "acl",
        supported: "cat:-2 dryrun:-4 genpass:-2 getuser:3 help:2 list:2 users:2 whoami:2",
        unsupported: "deluser load log save setuser",
    },
    Container {
        command: "annulus",
        supported: "consistency:-2 del:4 get:-3 put:-4 ring:2 routes:2 where:3",
        unsupported: "",
    },
    Container {
        command: "client",
        supported: "caching:3 getname:2 getredir:2 help:2 id:2 info:2 kill:-3 list:-2 no-evict:3 no-touch:3 reply:3 setinfo:4 \
                 setname:3 tracking:-3 trackinginfo:2 unblock:-3 unpause:2",
        unsupported: "pause",
    },
    Container {
        command: "cluster",
        supported: "countkeysinslot:3 getkeysinslot:4 help:2 info:2 keyslot:3 myid:2 myshardid:2 nodes:2 replicas:3 shards:2 \
                 slaves:3 slots:2",
        unsupported: "addslots addslotsrange bumpepoch count-failure-reports delslots delslotsrange failover flushslots \
                  forget links meet replicate reset saveconfig set-config-epoch setslot slot-stats",
    },
    Container {
        command: "command",
        supported: "count:2 docs:-2 getkeys:-3 getkeysandflags:-3 help:2 info:-2 list:-2",
        unsupported: "",
    },
    Container { command: "config", supported: "get:-3 help:2 resetstat:2 set:-4", unsupported: "rewrite" },
    Container {
        command: "function",
        supported: "delete:3 dump:2 flush:-2 help:2 kill:2 list:-2 load:-3 restore:-3 stats:2",
        unsupported: "",
    },
    Container { command: "hotkeys", supported: "get:2 help:2 reset:2 start:-2 stop:2", unsupported: "" },
    Container {
        command: "latency",
        supported: "doctor:2 help:2 histogram:-2 history:3 latest:2 reset:-2",
        unsupported: "graph",
    },
    Container { command: "memory", supported: "help:2 usage:-3", unsupported: "doctor malloc-stats purge stats" },
    Container { command: "module", supported: "list:2", unsupported: "help load loadex unload" },
    Container { command: "object", supported: "encoding:3 freq:3 help:2 refcount:3", unsupported: "idletime" },
    Container {
        command: "pubsub",
        supported: "channels:-2 help:2 numpat:2 numsub:-2 shardchannels:-2 shardnumsub:-2",
        unsupported: "",
    },
    Container { command: "script", supported: "exists:-3 flush:-2 help:2 kill:2 load:3", unsupported: "debug" },
    Container {
        command: "xgroup",
        supported: "create:-5 createconsumer:5 delconsumer:5 destroy:4 help:2 setid:-5",
        unsupported: "",
    },
    Container { command: "xinfo", supported: "consumers:4 groups:3 help:2 stream:-3", unsupported: "" },
    Container { command: "slowlog", supported: "get:-2 help:2 len:2 reset:2", unsupported: "" },
];

/// Returns the supported subcommands of a command.
pub(crate) fn supported(command: &str) -> impl Iterator<Item = &'static str> + use<> {
    supported_with_arity(command).map(|(subcommand, _)| subcommand)
}

/// Returns the supported subcommands with their arities. An arity includes the command and subcommand names; -N means at least N.
pub(crate) fn supported_with_arity(command: &str) -> impl Iterator<Item = (&'static str, i64)> + use<> {
    let supported = container(command).map_or("", |container| container.supported).split_whitespace();
    supported
        .filter_map(|entry| entry.split_once(':'))
        .filter_map(|(name, arity)| Some((name, arity.parse().ok()?)))
}

/// Returns all subcommands known to Redis or Annulus, including unsupported ones.
pub(crate) fn all(command: &str) -> impl Iterator<Item = &'static str> + use<> {
    let unsupported = container(command).map_or("", |container| container.unsupported);
    supported(command).chain(unsupported.split_whitespace())
}

/// Looks up a subcommand case-insensitively. Returns its index in [`all`] and its name.
pub(crate) fn find(command: &str, subcommand: &[u8]) -> Option<(usize, &'static str)> {
    all(command).enumerate().find(|(_, known)| known.as_bytes().eq_ignore_ascii_case(subcommand))
}

fn container(command: &str) -> Option<&'static Container> {
    CONTAINERS.iter().find(|container| container.command == command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::Spec;

    #[test]
    fn every_container_is_a_known_command() {
        for container in CONTAINERS {
            assert!(Spec::find(container.command.as_bytes()).is_some(), "{}", container.command);
        }
        assert_eq!(find("config", b"GET"), Some((0, "get")));
        assert!(find("config", b"rewrite").is_some() && find("get", b"x").is_none());
        assert_eq!(supported("get").count(), 0);
        assert!(supported_with_arity("config").eq([("get", -3), ("help", 2), ("resetstat", 2), ("set", -4)]));
    }
}
