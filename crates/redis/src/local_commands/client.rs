//! `CLIENT`: inspects and manages connections.

use super::client_filter::{ClientFilter, SkipMe};
use super::tracking::{choose_caching, redirect, track, tracking_info};
use crate::broker::ClientLister;
use crate::catalogue::table::COMMANDS;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::clients::{Client, Unblock};
use crate::state::command::Command;
use crate::state::server::Server;
use crate::state::session::{ReplyMode, Session};
use bytes::Bytes;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;

/// `CLIENT subcommand …`
pub(crate) fn answer(
    server: &Server,
    client: &Client,
    session: &mut Session,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let now_ms = server.store.now_ms();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"id", []) => Ok(Reply::number(client.id)),
        (b"info", []) => Ok(Reply::verbatim(client.info_line(now_ms, "client|info") + "\n")),
        (b"list", filter) => list(server, client.id, filter, now_ms),
        (b"getname", []) => {
            let name = client.names.lock().name.clone();
            Ok(if name.is_empty() { Reply::Null } else { Reply::Text(name) })
        }
        (b"setname", [name]) => {
            client.names.lock().name = checked_name(name)?;
            Ok(Reply::OK)
        }
        (b"setinfo", [attribute, value]) => set_info(client, attribute, value),
        (b"no-evict" | b"no-touch", [switch]) => match switch.to_ascii_lowercase().as_slice() {
            b"on" | b"off" => Ok(Reply::OK),
            _ => Err(CommandError::Syntax),
        },
        (b"reply", [mode]) => set_reply_mode(session, mode),
        (b"kill", [address]) => {
            match kill_matching(server, client.id, &ClientFilter::for_address(address), now_ms) {
                0 => Err(CommandError::Fixed("ERR No such client")),
                _ => Ok(Reply::OK),
            }
        }
        (b"kill", filter @ [_, _, ..]) => {
            let invalid_id_error = "ERR client-id should be greater than 0";
            let filter = ClientFilter::parse(filter, invalid_id_error)?;
            if let Some(user) = filter.user().filter(|user| !server.acl.has_user(user)) {
                return Err(CommandError::Other(format!("ERR No such user '{}'", excerpt(Some(user)))));
            }
            Ok(Reply::count(kill_matching(server, client.id, &filter, now_ms)))
        }
        // The next four subcommands are for client-side caching.
        (b"getredir", []) => Ok(redirect(&session.tracking)),
        (b"trackinginfo", []) => Ok(tracking_info(&session.tracking)),
        (b"tracking", [switch, options @ ..]) => track(server, session, switch, options),
        (b"caching", [choice]) => choose_caching(session, choice),
        (b"unblock", [id]) => unblock(server, id, Unblock::Timeout),
        (b"unblock", [id, reason]) => match reason.to_ascii_lowercase().as_slice() {
            b"timeout" => unblock(server, id, Unblock::Timeout),
            b"error" => unblock(server, id, Unblock::Error),
            _ => Err(CommandError::Fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        },
        // Clients are never paused.
        (b"unpause", []) => Ok(Reply::OK),
        (b"help", []) => Ok(help()),
        (b"pause", [_, ..]) => Err(CommandError::Unsupported {
            command: String::from("client pause"),
            reason: "is not available: one client may not block others",
        }),
        (
            b"kill" | b"pause" | b"unpause" | b"tracking" | b"caching" | b"id" | b"info" | b"getname" | b"setname"
            | b"setinfo" | b"no-evict" | b"no-touch" | b"reply" | b"help" | b"getredir" | b"trackinginfo"
            | b"unblock",
            _,
        ) => Err(CommandError::subcommand_arity("client", &subcommand)),
        _ => Err(CommandError::UnknownSubcommand { subcommand: excerpt(arguments.get(1)), command: "CLIENT" }),
    }
}

/// Maximum size of the `CLIENT LIST` output that a node sends to another node: enough for 10,000 connections with typical names.
const LISTED_BYTES_MAX: usize = 4 << 20;
/// `CLIENT LIST` adds a multiple of this stride to the IDs of other nodes' connections, a different multiple for each node. The
/// resulting IDs still fit in a JavaScript number.
const NODE_ID_STRIDE: u64 = 100_000_000_000;
/// A placeholder for the error text that `ClientFilter::parse` returns for an invalid ID. Used where the error is discarded.
const UNUSED_ERROR_TEXT: &str = "";

/// Maximum length of a client or library name, in bytes.
const NAME_BYTES_MAX: usize = 1024;

/// Validates a client name, which must be printable in `CLIENT LIST`.
pub(crate) fn checked_name(name: &Bytes) -> Result<String, CommandError> {
    printable(name)
        .ok_or(CommandError::Fixed("ERR Client names cannot contain spaces, newlines or special characters."))
}

fn printable(text: &Bytes) -> Option<String> {
    let printable = text.len() <= NAME_BYTES_MAX && text.iter().all(u8::is_ascii_graphic);
    printable.then(|| String::from_utf8_lossy(text).into_owned())
}

fn list(server: &Server, caller_id: u64, filter: &[Bytes], now_ms: u64) -> Result<Reply, CommandError> {
    let invalid_id_error = "ERR Invalid client ID";
    let filter = ClientFilter::parse(filter, invalid_id_error)?;
    let mut clients = server.clients.all();
    clients.retain(|client| filter.matches(client, caller_id, SkipMe::No, now_ms));
    let line = |client: &Client| {
        if client.id == caller_id { client.info_line(now_ms, "client|list") } else { list_line(client, now_ms) }
    };
    Ok(Reply::verbatim(clients.iter().map(|client| line(client) + "\n").collect()))
}

/// Whether a `CLIENT` command is a `LIST` that includes other nodes' connections. With an `ID` filter, it lists only this node's.
pub(crate) fn lists_all_nodes(arguments: &[Bytes]) -> bool {
    let [_, subcommand, filter @ ..] = arguments else { return false };
    subcommand.eq_ignore_ascii_case(b"list")
        && ClientFilter::parse(filter, UNUSED_ERROR_TEXT).is_ok_and(|filter| !filter.has_ids())
}

/// Appends the connections of other nodes to a reply of CLIENT LIST, up to the reply size limit.
pub(crate) async fn append_remote_clients(server: &Server, command: &mut Command) {
    let Some(Ok(Reply::Verbatim(_, text))) = &mut command.outcome else { return };
    let mut all = text.to_vec();
    for lines in server.store.clients_of_other_nodes(&command.arguments[2..], command.scope.client).await {
        if all.len() + lines.len() <= server.store.limits().connection_reply_bytes_max {
            all.extend_from_slice(lines.as_bytes());
        }
    }
    *text = all.into();
}

/// Lists this node's connections for a `CLIENT LIST` that another node has received.
#[derive(Debug)]
pub(crate) struct ServerClientLister(pub(crate) Weak<Server>);

impl ClientLister for ServerClientLister {
    fn users(&self) -> Vec<(std::net::SocketAddr, String)> {
        let clients = self.0.upgrade().map(|server| server.clients.all()).unwrap_or_default();
        clients.iter().filter_map(|client| Some((client.endpoints.remote?, client.user()?.name.clone()))).collect()
    }

    fn list(&self, filter: &[Bytes], own_ring_index: u16) -> String {
        let (Some(server), Ok(filter)) = (self.0.upgrade(), ClientFilter::parse(filter, UNUSED_ERROR_TEXT)) else {
            return String::new();
        };
        let now_ms = server.store.now_ms();
        let mut lines = String::new();
        // The caller is connected to another node, so use an ID that no connection has.
        for client in server
            .clients
            .all()
            .iter()
            .filter(|client| filter.matches(client, /* caller_id */ 0, SkipMe::No, now_ms))
        {
            if lines.len() >= LISTED_BYTES_MAX {
                break;
            }
            // Offset the ID. Otherwise a caller that passes it to `CLIENT KILL` would close an unrelated connection on its own node.
            let id = client.id + (u64::from(own_ring_index) + 1) * NODE_ID_STRIDE;
            let line = list_line(client, now_ms);
            lines.push_str(&format!("id={id} {}\n", line.split_once(' ').unwrap_or_default().1));
        }
        lines
    }
}

fn list_line(client: &Client, now_ms: u64) -> String {
    let command = COMMANDS.get(client.last_command.load(Relaxed)).map_or("NULL", |spec| spec.name);
    client.info_line(now_ms, command)
}

fn set_info(client: &Client, attribute: &Bytes, value: &Bytes) -> Result<Reply, CommandError> {
    let value = printable(value).ok_or(CommandError::Fixed(
        "ERR lib-name and lib-ver cannot contain spaces, newlines or special characters.",
    ))?;
    let mut names = client.names.lock();
    match attribute.to_ascii_lowercase().as_slice() {
        b"lib-name" => names.library = value,
        b"lib-ver" => names.library_version = value,
        _ => return Err(CommandError::Fixed("ERR Unrecognized option for CLIENT SETINFO")),
    }
    Ok(Reply::OK)
}

fn set_reply_mode(session: &mut Session, mode: &Bytes) -> Result<Reply, CommandError> {
    session.reply_mode = match (mode.to_ascii_lowercase().as_slice(), session.reply_mode) {
        (b"on", _) => ReplyMode::On,
        (b"off", _) => ReplyMode::Off,
        (b"skip", ReplyMode::Off) => ReplyMode::Off,
        (b"skip", _) => ReplyMode::SkipThisAndNext,
        _ => return Err(CommandError::Syntax),
    };
    Ok(Reply::OK)
}

/// `CLIENT UNBLOCK`: unblocks a connection, if it is blocked.
fn unblock(server: &Server, id: &Bytes, reason: Unblock) -> Result<Reply, CommandError> {
    let id = integer(id).ok_or(CommandError::NotInteger)?;
    let unblocked = u64::try_from(id).is_ok_and(|id| server.clients.unblock(id, reason));
    Ok(Reply::Integer(i64::from(unblocked)))
}

/// Kills the connections that match the filter, and returns their number.
fn kill_matching(server: &Server, caller_id: u64, filter: &ClientFilter, now_ms: u64) -> usize {
    let mut clients = server.clients.all();
    clients.retain(|client| filter.matches(client, caller_id, SkipMe::Yes, now_ms));
    clients.iter().for_each(|client| client.kill());
    clients.len()
}

fn help() -> Reply {
    let lines = [
        "CLIENT <subcommand> [<arg> ...]. Subcommands are:",
        "GETNAME, SETNAME <name>, SETINFO <LIB-NAME|LIB-VER> <value>",
        "    Get or set the name of this connection, or set its library information.",
        "ID, INFO, LIST [<filter> <value> ...]",
        "    Describe this connection, or list the connections of all nodes.",
        "KILL <ip:port>, KILL <filter> <value> [<filter> <value> ...]",
        "    Close connections after the commands they have sent. Filters are ID, TYPE, USER, ADDR, LADDR, MAXAGE, SKIPME.",
        "NO-EVICT <ON|OFF>, NO-TOUCH <ON|OFF>",
        "    Accepted, but ignored.",
        "REPLY <ON|OFF|SKIP>",
        "    Control whether replies are sent.",
        "TRACKING <ON|OFF> [REDIRECT <id>] [BCAST [PREFIX <prefix> ...]] [OPTIN] [OPTOUT] [NOLOOP], CACHING <YES|NO>, TRACKINGINFO",
        "    Control client-side caching. Each cached key is invalidated after one second.",
        "UNBLOCK <id> [TIMEOUT|ERROR]",
        "    Unblock a connection that is waiting in a blocking command.",
    ];
    Reply::Array(lines.into_iter().map(Reply::Status).collect())
}
