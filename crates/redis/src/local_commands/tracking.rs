//! `CLIENT TRACKING` and related subcommands, which configure invalidations for client-side caching.

use crate::broker::Mailbox;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::clients::{Clients, MAILBOX_BYTES_MAX};
use crate::state::server::Server;
use crate::state::session::Session;
use crate::state::tracking::{Tracking, TrackingMode, TrackingOptions};
use bytes::Bytes;
use std::sync::Arc;

const MODE_SWITCH_ERROR: &str = "ERR You can't switch BCAST, OPTIN or OPTOUT mode before disabling tracking for this client, and then \
                          re-enabling it with a different mode.";

/// `CLIENT TRACKING ON [REDIRECT id] [PREFIX prefix …] [BCAST] [OPTIN | OPTOUT] [NOLOOP] | OFF`
pub(super) fn track(
    server: &Server,
    session: &mut Session,
    on_or_off: &Bytes,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let mut options = parse(&server.clients, arguments)?;
    let current = &session.tracking.options;
    match on_or_off.to_ascii_lowercase().as_slice() {
        b"on" if session.protocol == Protocol::Resp2 && options.redirect.is_none() => {
            return Err(CommandError::Fixed("ERR CLIENT TRACKING needs RESP3: send HELLO 3 first"));
        }
        b"on" if is_incompatible_mode(current.mode, options.mode) => {
            return Err(CommandError::Fixed(MODE_SWITCH_ERROR));
        }
        b"on" => {
            // Keep the prefixes of earlier calls, in front of the new ones.
            options.prefixes.splice(0..0, current.prefixes.iter().cloned());
            check_prefixes(&options.prefixes)?;
            // Update `session.tracking` instead of replacing it, because keys that the client read earlier must still be invalidated.
            let tracking = &mut session.tracking;
            tracking.options = options;
            tracking.is_redirect_broken = false;
            if tracking.options.mode == Some(TrackingMode::Broadcast) {
                tracking.changed_keys.get_or_insert_with(|| Arc::new(Mailbox::new(MAILBOX_BYTES_MAX)));
                register_broadcast(server, session);
            }
        }
        b"off" => session.tracking = Tracking::default(),
        _ => return Err(CommandError::Syntax),
    }
    Ok(Reply::OK)
}

/// Tells the broker which changed keys a connection in broadcast mode receives. Call it whenever its prefixes or its user change.
pub(crate) fn register_broadcast(server: &Server, session: &Session) {
    if let (Some(mailbox), Some(user)) = (&session.tracking.changed_keys, &session.user) {
        let hidden = Database::of_clients().filter(|&database| !user.may_access_database(database)).collect();
        server.broker.enable_broadcast_tracking(&session.tracking.options.prefixes, hidden, mailbox);
    }
}

/// Whether the modes are incompatible, so that tracking has to be turned off before switching.
fn is_incompatible_mode(current: Option<TrackingMode>, requested: Option<TrackingMode>) -> bool {
    match (current, requested) {
        (None, _) | (_, None) => false,
        (Some(TrackingMode::OptIn), Some(TrackingMode::OptOut))
        | (Some(TrackingMode::OptOut), Some(TrackingMode::OptIn)) => true,
        (Some(current), Some(requested)) => {
            (current == TrackingMode::Broadcast) != (requested == TrackingMode::Broadcast)
        }
    }
}

/// Parses the options after `ON` or `OFF`. The returned `mode` is always set; in a session, `None` means that tracking is off.
fn parse(clients: &Clients, arguments: &[Bytes]) -> Result<TrackingOptions, CommandError> {
    let mut options = TrackingOptions::default();
    let mut modes = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(option) = arguments.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"bcast" => modes.push(TrackingMode::Broadcast),
            b"optin" => modes.push(TrackingMode::OptIn),
            b"optout" => modes.push(TrackingMode::OptOut),
            b"noloop" => options.no_loop = true,
            b"prefix" => {
                // Copy the prefix, because a slice of the request would keep the connection's whole read buffer in memory.
                options.prefixes.push(Bytes::copy_from_slice(arguments.next().ok_or(CommandError::Syntax)?))
            }
            b"redirect" if options.redirect.is_some() => {
                return Err(CommandError::Fixed("ERR A client can only redirect to a single other client"));
            }
            b"redirect" => {
                let id = integer(arguments.next().ok_or(CommandError::Syntax)?).ok_or(CommandError::NotInteger)?;
                let client = u64::try_from(id).ok().filter(|id| clients.has(*id));
                options.redirect = Some(client.ok_or(CommandError::Fixed(
                    "ERR The client ID you want redirect to does not exist: it has to be connected to the same node",
                ))?);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    modes.dedup();
    options.mode = Some(match modes.as_slice() {
        [] => TrackingMode::Default,
        [mode] => *mode,
        modes if modes.contains(&TrackingMode::Broadcast) => {
            return Err(CommandError::Fixed("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        _ => return Err(CommandError::Fixed("ERR You can't specify both OPTIN mode and OPTOUT mode")),
    });
    if !options.prefixes.is_empty() && options.mode != Some(TrackingMode::Broadcast) {
        return Err(CommandError::Fixed("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    Ok(options)
}

fn check_prefixes(prefixes: &[Bytes]) -> Result<(), CommandError> {
    // The limits are needed because each prefix is compared with all other prefixes, and with every changed key.
    if prefixes.len() > 1000 || prefixes.iter().map(Bytes::len).sum::<usize>() > 64 << 10 {
        return Err(CommandError::Fixed("ERR too many prefixes: a client may have 1000, of 64 KiB in total"));
    }
    let overlaps = |(index, prefix): (usize, &Bytes)| {
        prefixes[..index].iter().any(|other| prefix.starts_with(other) || other.starts_with(prefix))
    };
    if prefixes.iter().enumerate().any(overlaps) {
        return Err(CommandError::Fixed("ERR Prefixes for a single client must not overlap."));
    }
    Ok(())
}

/// `CLIENT CACHING YES | NO`, which applies to the next command.
pub(super) fn choose_caching(session: &mut Session, choice: &Bytes) -> Result<Reply, CommandError> {
    let tracking = &mut session.tracking;
    tracking.caching_choice = Some(match (choice.to_ascii_lowercase().as_slice(), tracking.options.mode) {
        (b"yes", Some(TrackingMode::OptIn)) => true,
        (b"no", Some(TrackingMode::OptOut)) => false,
        (_, None) => {
            return Err(CommandError::Fixed(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
            ));
        }
        (b"yes", _) => {
            return Err(CommandError::Fixed(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        (b"no", _) => {
            return Err(CommandError::Fixed(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(CommandError::Syntax),
    });
    Ok(Reply::OK)
}

/// `CLIENT GETREDIR`: the ID of the client that receives the invalidations, 0 if they are not redirected, or -1 if tracking is off.
pub(super) fn redirect(tracking: &Tracking) -> Reply {
    let TrackingOptions { mode, redirect, .. } = &tracking.options;
    if mode.is_some() { Reply::number(redirect.unwrap_or(0)) } else { Reply::Integer(-1) }
}

/// `CLIENT TRACKINGINFO`
pub(super) fn tracking_info(tracking: &Tracking) -> Reply {
    let TrackingOptions { mode, no_loop, prefixes, .. } = &tracking.options;
    let mode_flag = match mode {
        None | Some(TrackingMode::Default) => None,
        Some(TrackingMode::OptIn) => Some("optin"),
        Some(TrackingMode::OptOut) => Some("optout"),
        Some(TrackingMode::Broadcast) => Some("bcast"),
    };
    let flags = [
        Some(if mode.is_some() { "on" } else { "off" }),
        mode_flag,
        tracking.caching_choice.map(|yes| if yes { "caching-yes" } else { "caching-no" }),
        no_loop.then_some("noloop"),
        tracking.is_redirect_broken.then_some("broken_redirect"),
    ];
    let prefixes = match mode {
        // Broadcast mode without prefixes tracks all keys, which is reported as one empty prefix.
        Some(TrackingMode::Broadcast) if prefixes.is_empty() => vec![Reply::Bulk(Bytes::new())],
        _ => prefixes.iter().cloned().map(Reply::Bulk).collect(),
    };
    Reply::Map(vec![
        (Reply::Word("flags"), Reply::Set(flags.into_iter().flatten().map(Reply::Word).collect())),
        (Reply::Word("redirect"), redirect(tracking)),
        (Reply::Word("prefixes"), Reply::Array(prefixes)),
    ])
}
