//! `CLUSTER`: presents the ring as a Redis Cluster.
//!
//! The ring divides the 16384 hash slots into equal ranges, its *partitions*. Each has a preference list of the members that store it.
//! The first reachable member of the list is reported as the master of the partition's slots, and the other reachable members as
//! replicas. A cluster client therefore sends each key directly to a node that stores it. Any node still serves any key, so a client
//! with a stale topology gets correct results, and never receives a `MOVED`.
//!
//! A member's Redis node ID is derived from its incarnation.

use crate::catalogue::help;
use crate::config::ClientTls;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use crate::state::clients::Client;
use crate::state::server::Server;
use crate::state::slots::{host_and_port, node_id, slot_ranges, slots_reply_without_replicas};
use crate::store::{Overview, RequestError};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, RingView};
use dynamo::token::{SLOTS, slot};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// `CLUSTER subcommand …`
pub(crate) fn answer(server: &Server, client: &Client, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    if matches!(subcommand.as_slice(), b"slots" | b"shards" | b"nodes")
        && let Some(remote) = client.endpoints.remote
    {
        // Remember that this is a cluster client. Such a client combines the replies of all nodes itself, so commands such as
        // `CLIENT LIST` must send it only this node's share.
        server.broker.record_cluster_client(remote.ip());
    }
    let ring = || server.store.ring().ok_or(RequestError::NoRing);
    match (subcommand.as_slice(), &arguments[2..]) {
        // Since version 6.4, node-redis closes its connection to a master that another range lists as a replica.
        (b"slots", []) if client.names.lock().library.starts_with("node-redis") => {
            Ok(slots_reply_without_replicas(&*ring()?, &server.store.overview()))
        }
        (b"slots", []) => Ok(Reply::Encoded(server.slots.get(&*ring()?, &server.store.overview()))),
        (b"shards", []) => {
            let tls = server.store.limits().redis.tls;
            Ok(shards(&*ring()?, &server.store.overview(), tls))
        }
        (b"nodes", []) => {
            let overview = server.store.overview();
            Ok(Reply::verbatim(nodes(&*ring()?, &overview)))
        }
        (b"info", []) => Ok(Reply::verbatim(cluster_info(server))),
        (b"myid", []) => Ok(Reply::Text(node_id(server.store.overview().incarnation))),
        (b"keyslot", [key]) => Ok(Reply::Integer(i64::from(slot(key)))),
        // Each master has its own shard, so the node ID also serves as the shard ID.
        (b"myshardid", []) => Ok(Reply::Text(node_id(server.store.overview().incarnation))),
        // The reply is empty for every member, to match `CLUSTER NODES`, which lists all members as masters.
        (b"replicas" | b"slaves", [id]) => {
            let is_member =
                ring()?.ring().members.iter().any(|member| node_id(member.incarnation).as_bytes() == id);
            let unknown = || CommandError::Other(format!("ERR Unknown node {}", excerpt(Some(id))));
            if is_member { Ok(Reply::Array(Vec::new())) } else { Err(unknown()) }
        }
        (b"slot-stats", _) => Err(CommandError::Unsupported {
            command: String::from("cluster slot-stats"),
            reason: "is not available: use HOTKEYS or kubectl annulus top to find the busiest keys",
        }),
        (b"links" | b"count-failure-reports", _) => Err(CommandError::Unsupported {
            command: format!("cluster {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
            reason: "is not available: see /metrics and /ui for the ring and which nodes are reachable",
        }),
        (
            b"addslots" | b"addslotsrange" | b"bumpepoch" | b"delslots" | b"delslotsrange" | b"failover"
            | b"flushslots" | b"forget" | b"meet" | b"replicate" | b"reset" | b"saveconfig" | b"set-config-epoch"
            | b"setslot" | b"migration" | b"syncslots",
            _,
        ) => Err(CommandError::Unsupported {
            command: format!("cluster {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
            reason: "is not available: the operator manages the ring, based on the KeyValueCluster resource",
        }),
        _ => help::or_unknown("CLUSTER", arguments),
    }
}

/// `CLUSTER SHARDS`: reports all slot ranges of a master as one shard, because some clients keep only one shard per master. The
/// shard's replicas are the replicas of any of those ranges.
fn shards(view: &RingView, overview: &Overview, tls: ClientTls) -> Reply {
    let mut shards: BTreeMap<MemberIndex, (Vec<Reply>, Vec<MemberIndex>)> = BTreeMap::new();
    for range in slot_ranges(view, overview) {
        let Some((&master, replicas)) = range.members.split_first() else { continue };
        let (slots, shard_replicas) = shards.entry(master).or_default();
        slots.extend([Reply::Integer(i64::from(range.first)), Reply::Integer(i64::from(range.last))]);
        for &replica in replicas {
            if !shard_replicas.contains(&replica) {
                shard_replicas.push(replica);
            }
        }
    }
    let shard = |(master, (slots, replicas)): (MemberIndex, (Vec<Reply>, Vec<MemberIndex>))| {
        let members =
            [(master, "master")].into_iter().chain(replicas.into_iter().map(|replica| (replica, "replica")));
        let nodes = members
            .filter_map(|(index, role)| Some(shard_node(view.member(index)?, role, &overview.unreachable, tls)));
        Reply::Map(vec![
            (Reply::Word("slots"), Reply::Array(slots)),
            (Reply::Word("nodes"), Reply::Array(nodes.collect())),
        ])
    };
    Reply::Array(shards.into_iter().map(shard).collect())
}

fn shard_node(member: &Member, role: &'static str, unreachable: &[String], tls: ClientTls) -> Reply {
    let (host, port) = host_and_port(&member.client_address);
    let health = if unreachable.contains(&member.name) { "failed" } else { "online" };
    // TLS and plaintext use the same port. Like Redis, omit `port` if TLS is required, and `tls-port` if TLS is disabled.
    let plain = (tls != ClientTls::Required).then_some("port");
    let ports = plain.into_iter().chain((tls != ClientTls::None).then_some("tls-port"));
    let mut node = vec![(Reply::Word("id"), Reply::Text(node_id(member.incarnation)))];
    node.extend(ports.map(|name| (Reply::Word(name), Reply::Integer(i64::from(port)))));
    node.extend([
        (Reply::Word("ip"), Reply::Text(host.to_owned())),
        (Reply::Word("endpoint"), Reply::Text(host.to_owned())),
        (Reply::Word("role"), Reply::Word(role)),
        (Reply::Word("replication-offset"), Reply::Integer(0)),
        (Reply::Word("health"), Reply::Word(health)),
    ]);
    Reply::Map(node)
}

/// `CLUSTER NODES`: returns one line for each member. All members are reported as masters, because no member is a dedicated replica.
fn nodes(view: &RingView, overview: &Overview) -> String {
    let mut slots: BTreeMap<MemberIndex, String> = BTreeMap::new();
    for range in slot_ranges(view, overview) {
        let Some(master) = range.members.first() else { continue };
        let text = slots.entry(*master).or_default();
        // Writing to a string cannot fail.
        let _ = if range.first == range.last {
            write!(text, " {}", range.first)
        } else {
            write!(text, " {}-{}", range.first, range.last)
        };
    }
    let mut text = String::new();
    for member in &view.ring().members {
        let (host, port) = host_and_port(&member.client_address);
        let myself = if member.incarnation == overview.incarnation { "myself," } else { "" };
        let (flags, link) = if overview.unreachable.contains(&member.name) {
            ("master,fail?", "disconnected")
        } else {
            ("master", "connected")
        };
        let slots = slots.get(&member.index).map_or("", String::as_str);
        let _ = writeln!(
            text,
            "{} {host}:{port}@{port} {myself}{flags} - 0 0 {} {link}{slots}",
            node_id(member.incarnation),
            view.epoch(),
        );
    }
    text
}

fn cluster_info(server: &Server) -> String {
    let view = server.store.ring();
    let (state, slots) = if view.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
    let members = view.as_ref().map_or(0, |view| view.ring().members.len());
    // The owner of a partition is the first member of its preference list.
    let owner_count = view.as_ref().map_or(0, |view| {
        let owners: std::collections::BTreeSet<MemberIndex> = view.ring().owners().into_iter().collect();
        owners.len()
    });
    let epoch = view.as_ref().map_or(0, |view| view.epoch());
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{members}\r\ncluster_size:{owner_count}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )
}
