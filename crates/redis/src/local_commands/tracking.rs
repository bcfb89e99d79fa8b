//! `CLIENT TRACKING` and related subcommands, which configure invalidations for client-side caching.

use crate::broker::Mailbox;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::state::clients::{Clients, MAILBOX_BYTES_MAX};
use crate::state::server::Server;
use crate::state::session::Session;
use crate::state::tracking::{Kept, Tracking, Wishes};
use bytes::Bytes;
use std::sync::Arc;

const OTHER_MODE: &str = "ERR You can't switch BCAST, OPTIN or OPTOUT mode before disabling tracking for this client, and then \
                          re-enabling it with a different mode.";

/// `CLIENT TRACKING ON [REDIRECT id] [PREFIX prefix …] [BCAST] [OPTIN | OPTOUT] [NOLOOP] | OFF`
pub(super) fn track(
    server: &Server,
    session: &mut Session,
    switch: &Bytes,
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    let mut wishes = parse(&server.clients, options)?;
    let before = &session.tracking.wishes;
    match switch.to_ascii_lowercase().as_slice() {
        b"on" if session.protocol == Protocol::Resp2 && wishes.redirect.is_none() => {
            return Err(CommandError::Fixed("ERR CLIENT TRACKING needs RESP3: send HELLO 3 first"));
        }
        b"on" if is_another_mode(before.kept, wishes.kept) => return Err(CommandError::Fixed(OTHER_MODE)),
        b"on" => {
            wishes.prefixes.splice(0..0, before.prefixes.iter().cloned());
            check(&wishes.prefixes)?;
            // Update the existing state, because keys that the client read earlier must still be invalidated.
            let tracking = &mut session.tracking;
            (tracking.wishes, tracking.is_broken) = (wishes, false);
            if tracking.wishes.kept == Some(Kept::Anything) {
                let changed = tracking.changed.get_or_insert_with(|| Arc::new(Mailbox::new(MAILBOX_BYTES_MAX)));
                server.broker.tell_of_changes(&tracking.wishes.prefixes, changed);
            }
        }
        b"off" => session.tracking = Tracking::default(),
        _ => return Err(CommandError::Syntax),
    }
    Ok(Reply::OK)
}

/// Whether the modes are incompatible, so that tracking has to be turned off before switching.
fn is_another_mode(before: Option<Kept>, wished: Option<Kept>) -> bool {
    match (before, wished) {
        (None, _) | (_, None) => false,
        (Some(Kept::Chosen), Some(Kept::NotExcepted)) | (Some(Kept::NotExcepted), Some(Kept::Chosen)) => true,
        (Some(before), Some(wished)) => (before == Kept::Anything) != (wished == Kept::Anything),
    }
}

fn parse(clients: &Clients, options: &[Bytes]) -> Result<Wishes, CommandError> {
    let (mut wishes, mut kept, mut options) = (Wishes::default(), Vec::new(), options.iter());
    while let Some(option) = options.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"bcast" => kept.push(Kept::Anything),
            b"optin" => kept.push(Kept::Chosen),
            b"optout" => kept.push(Kept::NotExcepted),
            b"noloop" => wishes.no_loop = true,
            // A slice would retain the whole read buffer.
            b"prefix" => wishes.prefixes.push(Bytes::copy_from_slice(options.next().ok_or(CommandError::Syntax)?)),
            b"redirect" if wishes.redirect.is_some() => {
                return Err(CommandError::Fixed("ERR A client can only redirect to a single other client"));
            }
            b"redirect" => {
                let id = integer(options.next().ok_or(CommandError::Syntax)?).ok_or(CommandError::NotInteger)?;
                let client = u64::try_from(id).ok().filter(|id| clients.has(*id));
                wishes.redirect = Some(client.ok_or(CommandError::Fixed(
                    "ERR The client ID you want redirect to does not exist: it has to be connected to the same node",
                ))?);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    kept.dedup();
    wishes.kept = Some(match kept.as_slice() {
        [] => Kept::All,
        [kept] => *kept,
        kept if kept.contains(&Kept::Anything) => {
            return Err(CommandError::Fixed("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        _ => return Err(CommandError::Fixed("ERR You can't specify both OPTIN mode and OPTOUT mode")),
    });
    if !wishes.prefixes.is_empty() && wishes.kept != Some(Kept::Anything) {
        return Err(CommandError::Fixed("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    Ok(wishes)
}

fn check(prefixes: &[Bytes]) -> Result<(), CommandError> {
    // The limits are needed because each prefix is compared with all others, and with every changed key.
    if prefixes.len() > 1000 || prefixes.iter().map(Bytes::len).sum::<usize>() > 64 << 10 {
        return Err(CommandError::Fixed("ERR too many prefixes: a client may have 1000, of 64 KiB in total"));
    }
    let overlaps = |(at, prefix): (usize, &Bytes)| {
        prefixes[..at].iter().any(|other| prefix.starts_with(other) || other.starts_with(prefix))
    };
    if prefixes.iter().enumerate().any(overlaps) {
        return Err(CommandError::Fixed("ERR Prefixes for a single client must not overlap."));
    }
    Ok(())
}

/// `CLIENT CACHING YES | NO`, which applies to the next command.
pub(super) fn choose_caching(session: &mut Session, choice: &Bytes) -> Result<Reply, CommandError> {
    let tracking = &mut session.tracking;
    tracking.next = Some(match (choice.to_ascii_lowercase().as_slice(), tracking.wishes.kept) {
        (b"yes", Some(Kept::Chosen)) => true,
        (b"no", Some(Kept::NotExcepted)) => false,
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

/// `CLIENT GETREDIR`
pub(super) fn redirect(tracking: &Tracking) -> Reply {
    let Wishes { kept, redirect, .. } = &tracking.wishes;
    if kept.is_some() { Reply::number(redirect.unwrap_or(0)) } else { Reply::Integer(-1) }
}

/// `CLIENT TRACKINGINFO`
pub(super) fn tracking_info(tracking: &Tracking) -> Reply {
    let Wishes { kept, no_loop, prefixes, .. } = &tracking.wishes;
    let mode = match kept {
        None | Some(Kept::All) => None,
        Some(Kept::Chosen) => Some("optin"),
        Some(Kept::NotExcepted) => Some("optout"),
        Some(Kept::Anything) => Some("bcast"),
    };
    let flags = [
        Some(if kept.is_some() { "on" } else { "off" }),
        mode,
        tracking.next.map(|yes| if yes { "caching-yes" } else { "caching-no" }),
        no_loop.then_some("noloop"),
        tracking.is_broken.then_some("broken_redirect"),
    ];
    let prefixes = match kept {
        Some(Kept::Anything) if prefixes.is_empty() => vec![Reply::Bulk(Bytes::new())],
        _ => prefixes.iter().cloned().map(Reply::Bulk).collect(),
    };
    Reply::Map(vec![
        (Reply::Word("flags"), Reply::Set(flags.into_iter().flatten().map(Reply::Word).collect())),
        (Reply::Word("redirect"), redirect(tracking)),
        (Reply::Word("prefixes"), Reply::Array(prefixes)),
    ])
}
