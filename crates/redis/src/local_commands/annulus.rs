//! `ANNULUS`: a connection's consistency settings, and the placement of keys.

use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::state::session::Session;
use crate::state::slots::slot_ranges;
use crate::store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;

/// `ANNULUS CONSISTENCY | RING | ROUTES | WHERE key | HELP`: the subcommands that read no data.
pub(crate) fn answer(server: &Server, session: &mut Session, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"consistency", options) => consistency(session, options),
        (b"ring", []) => describe_ring(server),
        (b"routes", []) => routes(server),
        (b"where", [key]) => locate(server, key),
        (b"help", []) => Ok(help()),
        // `ANNULUS GET key` reads data and is executed elsewhere. It gets here only with the wrong number of arguments.
        (b"ring" | b"routes" | b"where" | b"help" | b"get", _) => {
            Err(CommandError::subcommand_arity("annulus", &subcommand))
        }
        _ => Err(CommandError::UnknownSubcommand { subcommand: excerpt(arguments.get(1)), command: "ANNULUS" }),
    }
}

/// `CONSISTENCY [DEFAULT | r w STRICT | r w SLOPPY]`: sets the connection's quorums or, without options, returns them.
///
/// `SLOPPY` does not force sloppy quorums. It only undoes `STRICT`, so that the cluster's setting applies. This mode is therefore
/// reported as `default`.
fn consistency(session: &mut Session, options: &[Bytes]) -> Result<Reply, CommandError> {
    session.consistency = match options {
        [] => {
            let Consistency { read, write, strict, .. } = session.consistency;
            let quorum_reply = |quorum: Option<u8>| {
                quorum.map_or(Reply::Word("default"), |quorum| Reply::Integer(i64::from(quorum)))
            };
            let mode = Reply::Word(if strict { "strict" } else { "default" });
            return Ok(Reply::Array(vec![quorum_reply(read), quorum_reply(write), mode]));
        }
        [option] if option.eq_ignore_ascii_case(b"default") => Consistency::default(),
        [read, write, mode] => {
            let strict = match mode.to_ascii_lowercase().as_slice() {
                b"strict" => true,
                b"sloppy" => false,
                _ => return Err(CommandError::Syntax),
            };
            let parse_quorum = |text: &Bytes| {
                let count = integer(text).and_then(|count| u8::try_from(count).ok()).filter(|&count| count > 0);
                count.map(Some).ok_or(CommandError::NotInteger)
            };
            Consistency {
                read: parse_quorum(read)?,
                write: parse_quorum(write)?,
                strict,
                ..Consistency::default()
            }
        }
        _ => return Err(CommandError::Syntax),
    };
    Ok(Reply::OK)
}

/// `RING`: returns the ring's epoch (its version number), number of partitions, quorums and members.
fn describe_ring(server: &Server) -> Result<Reply, CommandError> {
    let view = server.store.ring().ok_or(RequestError::NoRing)?;
    let ring = view.ring();
    let unreachable = server.store.overview().unreachable;
    let members = ring.members.iter().map(|member| {
        Reply::Map(vec![
            (Reply::Word("name"), Reply::Text(member.name.clone())),
            (Reply::Word("address"), Reply::Text(member.client_address.clone())),
            (Reply::Word("reachable"), Reply::Integer(i64::from(!unreachable.contains(&member.name)))),
        ])
    });
    let quorums = ring.quorums;
    Ok(Reply::Map(vec![
        (Reply::Word("epoch"), Reply::number(view.epoch())),
        (Reply::Word("partitions"), Reply::number(u64::from(view.count().get()))),
        (Reply::Word("n"), Reply::Integer(i64::from(quorums.n))),
        (Reply::Word("r"), Reply::Integer(i64::from(quorums.r))),
        (Reply::Word("w"), Reply::Integer(i64::from(quorums.w))),
        (Reply::Word("sloppy"), Reply::Integer(i64::from(quorums.sloppy))),
        (Reply::Word("members"), Reply::Array(members.collect())),
    ]))
}

/// `ROUTES`: returns a line `first last address` for each range of hash slots, with the address of its first reachable replica. Unlike
/// `CLUSTER SLOTS`, it does not make the nodes treat the sender as a cluster client. With zone-local reads, a fit replica in this
/// node's zone takes precedence.
///
/// There are no routes if a client that reads from another node could miss its own writes: if r + w ≤ n, or if several nodes are
/// unreachable, because they might form the other side of a network partition.
fn routes(server: &Server) -> Result<Reply, CommandError> {
    let view = server.store.ring().ok_or(RequestError::NoRing)?;
    let quorums = view.ring().quorums;
    let overview = server.store.overview();
    if quorums.r.saturating_add(quorums.w) <= quorums.n || overview.unreachable.len() > 1 {
        return Ok(Reply::Bulk(Bytes::new()));
    }
    let prefers_zone = server.store.limits().zone_local_reads;
    let me = view.ring().member_by_incarnation(overview.incarnation).filter(|_| prefers_zone);
    let is_nearby = |member: &&MemberIndex| {
        let is_fast_neighbor = |me| view.are_in_same_zone(me, **member) && !overview.ranking.marks(me, **member);
        me.is_some_and(|me| is_fast_neighbor(me.index)) && !overview.ranking.is_unfit(**member)
    };
    let lines = slot_ranges(&view, &overview).into_iter().filter_map(|range| {
        let member = view.member(*range.members.iter().find(is_nearby).or(range.members.first())?)?;
        Some(format!("{} {} {}\n", range.first, range.last, member.client_address))
    });
    Ok(Reply::Bulk(lines.collect::<String>().into()))
}

/// `WHERE key`: returns the key's token (its position on the ring), hash slot, partition (token range), replicas and fallbacks.
fn locate(server: &Server, key: &Bytes) -> Result<Reply, CommandError> {
    let view = server.store.ring().ok_or(RequestError::NoRing)?;
    let token = view.token(key);
    let partition = view.partition(token);
    let placement = view.placement(partition);
    let preference = placement.map(|placement| placement.preference.clone()).unwrap_or_default();
    // While the partition moves to other nodes, it has a second list of replicas. At first, that list has the new replicas, which
    // are copying the data. Once they have taken over, it has the old replicas.
    let pending = placement.and_then(|placement| placement.pending.as_ref()).map(|pending| pending.list.clone());
    Ok(Reply::Map(vec![
        (Reply::Word("token"), Reply::Text(format!("{:016x}", token.0))),
        (Reply::Word("slot"), Reply::Integer(i64::from(dynamo::token::slot(key)))),
        (Reply::Word("partition"), Reply::number(u64::from(partition))),
        (Reply::Word("preference-list"), member_names(&view, &preference)),
        (Reply::Word("moving"), member_names(&view, &pending.unwrap_or_default())),
        (Reply::Word("fallbacks"), member_names(&view, &view.fallbacks(partition).collect::<Vec<_>>())),
    ]))
}

fn member_names(view: &RingView, members: &[MemberIndex]) -> Reply {
    let names = members.iter().filter_map(|&index| view.member(index)).map(|member| member.name.clone());
    Reply::Array(names.map(Reply::Text).collect())
}

fn help() -> Reply {
    let lines = [
        "ANNULUS CONSISTENCY [DEFAULT | r w STRICT | r w SLOPPY]: this connection's read and write quorums.",
        "ANNULUS DEL key context: deletes the values that the context covers.",
        "ANNULUS GET key [BYTES bytes [AFTER context]]: all concurrent values and their context, or a page of them.",
        "ANNULUS PUT key value [CONTEXT context] [EX seconds | PX ms | EXAT seconds | PXAT ms]: replaces the values that the context covers.",
        "ANNULUS RING: epoch, quorums and members.",
        "ANNULUS ROUTES: the node that serves reads of each range of hash slots fastest.",
        "ANNULUS WHERE key: partition, preference list and fallbacks.",
    ];
    Reply::Array(lines.into_iter().map(Reply::Word).collect())
}
