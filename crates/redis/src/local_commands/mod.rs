//! Commands that a node answers without reading or writing keys: those about the connection, the ring and the server.

pub(crate) mod acl;
// The `ANNULUS` command: a connection's consistency settings, and the placement of keys.
pub(crate) mod annulus;
pub(crate) mod client;
pub(crate) mod client_filter;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod hot_keys;
pub(crate) mod info;
pub(crate) mod latency;
mod modules;
pub(crate) mod tracking;

use crate::catalogue::table::{Id, Spec};
use crate::commands::arguments::parse_database;
use crate::commands::stateless::{ping, time, wait, waitaof};
use crate::protocol::REDIS_VERSION;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::clients::Client;
use crate::state::server::Server;
use crate::state::session::Session;
use crate::state::subscriptions::{changes_subscriptions, update_subscriptions};
use crate::store::write_quorum;
use crate::users::acl::Login;
use bytes::Bytes;

/// Answers a command that touches no key. `spec` is its entry in the command table, and `arguments` starts with its name.
///
/// `client` is the part of the connection's state that other connections can see, and `session` is the private part.
pub(crate) fn answer(
    server: &Server,
    client: &Client,
    session: &mut Session,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    match spec.id {
        Id::Ping if session.is_in_subscriber_mode() => {
            let message = arguments.get(1).cloned().unwrap_or_default();
            Ok(Reply::Array(vec![Reply::Word("pong"), Reply::Bulk(message)]))
        }
        Id::Ping => ping(arguments),
        Id::Echo => Ok(Reply::Bulk(arguments[1].clone())),
        Id::Hello => hello(server, client, session, arguments),
        Id::Auth => auth(server, client, session, arguments),
        Id::Acl => acl::answer(server, session, arguments),
        Id::Role => Ok(Reply::Array(vec![Reply::Word("master"), Reply::Integer(0), Reply::Array(Vec::new())])),
        Id::Slowlog => server.slow_log.answer(arguments),
        Id::Latency => latency::answer(server, arguments),
        Id::Module => modules::answer(arguments),
        Id::Monitor => monitor(server, client, session),
        Id::Lastsave => Ok(Reply::number(server.store.now_ms() / 1000)),
        Id::Select => select(session, &arguments[1]),
        Id::Multi | Id::Discard | Id::Unwatch => session.transaction.answer(spec.id),
        Id::Reset => Ok(reset(server, client, session)),
        id if changes_subscriptions(id) => {
            update_subscriptions(server, client, &mut session.subscriptions, id, &arguments[1..])
        }
        Id::Annulus => annulus::answer(server, session, arguments),
        Id::Asking | Id::Quit | Id::Readonly | Id::Readwrite => Ok(Reply::OK),
        Id::Client => client::answer(server, client, session, arguments),
        Id::Command => command::answer(arguments),
        Id::Cluster => cluster::answer(server, client, arguments),
        Id::Config => config::answer(server, arguments),
        Id::Info => Ok(info::answer(server, session.user.as_deref(), &arguments[1..])),
        Id::Time => Ok(time(server.store.now_ms() * 1000)),
        Id::Wait => wait(write_quorum(&*server.store), arguments),
        Id::Waitaof => waitaof(write_quorum(&*server.store), arguments),
        _ => Err(CommandError::unknown_command(arguments)),
    }
}

/// `HELLO [protocol [AUTH user password] [SETNAME name]]`
fn hello(
    server: &Server,
    client: &Client,
    session: &mut Session,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let protocol = match arguments.get(1) {
        None => session.protocol,
        Some(version) => match integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err(CommandError::Fixed("NOPROTO unsupported protocol version")),
            None => return Err(CommandError::Fixed("ERR Protocol version is not an integer or out of range")),
        },
    };
    let mut client_name = None;
    let mut login = client.login();
    let mut options = arguments.get(2..).unwrap_or_default();
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"auth", [user, password, rest @ ..]) => {
                login = Some(authenticate(server, client, user, password)?);
                rest
            }
            (b"setname", [name, rest @ ..]) => {
                client_name = Some(client::checked_name(name)?);
                rest
            }
            _ => {
                let option = excerpt(Some(option));
                return Err(CommandError::Other(format!("ERR Syntax error in HELLO option '{option}'")));
            }
        };
    }
    if login.is_none() {
        return Err(CommandError::Fixed(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH \
             <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the \
             same time",
        ));
    }
    session.log_in(login, client);
    tracking::register_broadcast(server, session);
    if let Some(name) = client_name {
        client.names.lock().name = name;
    }
    session.set_protocol(protocol, client);
    let mut fields = vec![
        (Reply::Word("server"), Reply::Word("redis")),
        (Reply::Word("version"), Reply::Word(REDIS_VERSION)),
        (Reply::Word("proto"), Reply::Integer(protocol.number().into())),
        (Reply::Word("id"), Reply::number(client.id)),
        (Reply::Word("mode"), Reply::Word("standalone")),
        (Reply::Word("role"), Reply::Word("master")),
        (Reply::Word("modules"), modules::list()),
    ];
    fields.extend(server.store.zone().map(|zone| (Reply::Word("availability_zone"), Reply::Text(zone))));
    Ok(Reply::Map(fields))
}

fn authenticate(server: &Server, client: &Client, user: &Bytes, password: &Bytes) -> Result<Login, CommandError> {
    let login = server.acl.authenticate(user, password, client.endpoints.remote);
    login.map_err(|error| {
        server.metrics.audit.login_failed("resp", client.endpoints.remote, user);
        CommandError::Other(format!("WRONGPASS {error}"))
    })
}

/// `AUTH [user] password`. If no users are configured, `AUTH password` fails, so that the client does not wrongly assume that a
/// password protects the server.
fn auth(
    server: &Server,
    client: &Client,
    session: &mut Session,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let (user, password) = match arguments {
        [_, _] if !server.acl.is_configured() => {
            return Err(CommandError::Fixed(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        [_, password] => (&Bytes::from_static(b"default"), password),
        [_, user, password] => (user, password),
        _ => return Err(CommandError::Syntax),
    };
    let login = authenticate(server, client, user, password)?;
    session.log_in(Some(login), client);
    tracking::register_broadcast(server, session);
    Ok(Reply::OK)
}

/// `MONITOR`
fn monitor(server: &Server, client: &Client, session: &mut Session) -> Result<Reply, CommandError> {
    if !session.user.as_ref().is_some_and(|user| user.may_monitor()) {
        return Err(CommandError::Fixed("NOPERM MONITOR needs read access to all databases, keys and channels"));
    }
    if client.sidecar.load(std::sync::atomic::Ordering::Relaxed) {
        let reason = "is not available through a sidecar: connect to a node";
        return Err(CommandError::Unsupported { command: String::from("monitor"), reason });
    }
    session.is_monitor = true;
    server.monitors.add(client);
    Ok(Reply::OK)
}

fn select(session: &mut Session, number: &Bytes) -> Result<Reply, CommandError> {
    session.select(parse_database(number)?);
    Ok(Reply::OK)
}

fn reset(server: &Server, client: &Client, session: &mut Session) -> Reply {
    session.set_protocol(Protocol::Resp2, client);
    if session.is_monitor {
        server.monitors.remove(client);
    }
    session.subscriptions.clear(&server.broker, client);
    *session = Session::default();
    // Log in as a new connection would. If the server requires authentication, this logs the client out.
    session.log_in(server.acl.anonymous(), client);
    client.names.lock().name.clear();
    Reply::Status("RESET")
}
