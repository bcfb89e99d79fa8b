//! `ANNULUS`: a connection's consistency settings, and the placement of keys.

use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::state::session::Session;
use crate::store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;

/// `ANNULUS CONSISTENCY | RING | WHERE key | HELP`: the subcommands that do not need the store.
pub(crate) fn answer(server: &Server, session: &mut Session, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"consistency", options) => consistency(session, options),
        (b"ring", []) => ring(server),
        (b"where", [key]) => locate(server, key),
        (b"help", []) => Ok(help()),
        (b"ring" | b"where" | b"help" | b"get", _) => Err(CommandError::subcommand_arity("annulus", &subcommand)),
        _ => Err(CommandError::UnknownSubcommand { subcommand: excerpt(arguments.get(1)), command: "ANNULUS" }),
    }
}

/// `CONSISTENCY [DEFAULT | r w STRICT | SLOPPY]`
fn consistency(session: &mut Session, options: &[Bytes]) -> Result<Reply, CommandError> {
    session.consistency = match options {
        [] => {
            let Consistency { read, write, strict, .. } = session.consistency;
            let replicas =
                |replicas: Option<u8>| replicas.map_or(Reply::Word("default"), |r| Reply::Integer(i64::from(r)));
            let mode = Reply::Word(if strict { "strict" } else { "default" });
            return Ok(Reply::Array(vec![replicas(read), replicas(write), mode]));
        }
        [option] if option.eq_ignore_ascii_case(b"default") => Consistency::default(),
        [read, write, mode] => {
            let strict = match mode.to_ascii_lowercase().as_slice() {
                b"strict" => true,
                b"sloppy" => false,
                _ => return Err(CommandError::Syntax),
            };
            let replicas = |text: &Bytes| {
                let count = integer(text).and_then(|count| u8::try_from(count).ok()).filter(|&count| count > 0);
                count.map(Some).ok_or(CommandError::NotInteger)
            };
            Consistency { read: replicas(read)?, write: replicas(write)?, strict, ..Consistency::default() }
        }
        _ => return Err(CommandError::Syntax),
    };
    Ok(Reply::OK)
}

fn ring(server: &Server) -> Result<Reply, CommandError> {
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

fn locate(server: &Server, key: &Bytes) -> Result<Reply, CommandError> {
    let view = server.store.ring().ok_or(RequestError::NoRing)?;
    let token = view.token(key);
    let partition = view.partition(token);
    let placement = view.placement(partition);
    let preference = placement.map(|placement| placement.preference.clone()).unwrap_or_default();
    let pending = placement.and_then(|placement| placement.pending.as_ref()).map(|pending| pending.list.clone());
    Ok(Reply::Map(vec![
        (Reply::Word("token"), Reply::Text(format!("{:016x}", token.0))),
        (Reply::Word("slot"), Reply::Integer(i64::from(dynamo::token::slot(key)))),
        (Reply::Word("partition"), Reply::number(u64::from(partition))),
        (Reply::Word("preference-list"), names(&view, &preference)),
        (Reply::Word("moving"), names(&view, &pending.unwrap_or_default())),
        (Reply::Word("fallbacks"), names(&view, &view.fallbacks(partition).collect::<Vec<_>>())),
    ]))
}

fn names(view: &RingView, members: &[MemberIndex]) -> Reply {
    let names = members.iter().filter_map(|&index| view.member(index)).map(|member| member.name.clone());
    Reply::Array(names.map(Reply::Text).collect())
}

fn help() -> Reply {
    let lines = [
        "ANNULUS CONSISTENCY [DEFAULT | r w STRICT | r w SLOPPY]: this connection's read and write quorums.",
        "ANNULUS GET key: all concurrent values and their context.",
        "ANNULUS RING: epoch, quorums and members.",
        "ANNULUS WHERE key: partition, preference list and fallbacks.",
    ];
    Reply::Array(lines.into_iter().map(Reply::Word).collect())
}
