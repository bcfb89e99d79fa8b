//! `ACL`: read-only queries about the configured users.

use super::command;
use crate::catalogue::categories::CATEGORIES;
use crate::catalogue::help;
use crate::catalogue::table::Spec;
use crate::database::Database;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::state::session::Session;
use bytes::Bytes;

/// Maximum size of a generated password, in bits.
const PASSWORD_BITS_MAX: i64 = 4096;
const PASSWORD_BITS_DEFAULT: usize = 256;

/// `ACL WHOAMI | USERS | LIST | CAT [category] | GETUSER name | DRYRUN name command … | GENPASS [bits]`
pub(crate) fn answer(server: &Server, session: &Session, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let users = || server.acl.users();
    Ok(match (subcommand.as_slice(), &arguments[2..]) {
        (b"whoami", []) => Reply::Text(session.user.as_ref().map_or_else(String::new, |user| user.name.clone())),
        (b"users", []) => Reply::Array(users().keys().cloned().map(Reply::Text).collect()),
        (b"list", []) => Reply::Array(users().values().map(|user| Reply::Text(user.to_acl_line())).collect()),
        (b"getuser", [name]) => {
            let users = users();
            std::str::from_utf8(name)
                .ok()
                .and_then(|name| users.get(name))
                .map_or(Reply::Null, |user| user.describe())
        }
        (b"dryrun", [name, command_line @ ..]) if !command_line.is_empty() => {
            dry_run(server, session.database, name, command_line)?
        }
        (b"genpass", []) => generate_password(PASSWORD_BITS_DEFAULT),
        (b"genpass", [bits]) => {
            let bits = Some(integer(bits).ok_or(CommandError::NotInteger)?)
                .filter(|bits| (1..=PASSWORD_BITS_MAX).contains(bits));
            generate_password(bits.and_then(|bits| usize::try_from(bits).ok()).ok_or(CommandError::Fixed(
                "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
            ))?)
        }
        (b"cat", []) => Reply::Array(CATEGORIES.into_iter().map(Reply::Word).collect()),
        (b"cat", [category]) => {
            let lowercase = category.to_ascii_lowercase();
            if !CATEGORIES.iter().any(|known| known.as_bytes() == lowercase) {
                return Err(CommandError::Other(format!("ERR Unknown category '{}'", excerpt(Some(category)))));
            }
            command::names_in_category(&lowercase)
        }
        (b"setuser" | b"deluser" | b"load" | b"save" | b"log", _) => {
            return Err(CommandError::Unsupported {
                command: format!("acl {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
                reason: "is not available: users are defined by KeyValueUser resources or by the ACL file",
            });
        }
        // Answers `ACL HELP`. Anything else is an unknown subcommand, or has the wrong number of arguments.
        _ => return help::or_unknown("ACL", arguments),
    })
}

/// `ACL DRYRUN`: reports whether a user may execute `command_line`, a command with its arguments, in `database`.
fn dry_run(
    server: &Server,
    database: Database,
    user_name: &Bytes,
    command_line: &[Bytes],
) -> Result<Reply, CommandError> {
    let users = server.acl.users();
    let user = std::str::from_utf8(user_name).ok().and_then(|name| users.get(name));
    let unknown = || CommandError::Other(format!("ERR User '{}' not found", excerpt(Some(user_name))));
    let user = user.ok_or_else(unknown)?;
    let Some(spec) = Spec::find(&command_line[0]) else {
        return Err(CommandError::Other(format!("ERR Command '{}' not found", excerpt(Some(&command_line[0])))));
    };
    if !spec.accepts_arity(command_line.len()) {
        return Err(CommandError::Arity(spec.name.to_owned()));
    }
    Ok(match user.permits(database, spec, command_line) {
        _ if spec.allows_unauthenticated() => Reply::OK,
        Ok(()) => Reply::OK,
        Err(error) => Reply::Text(error.to_string().trim_start_matches("NOPERM ").to_owned()),
    })
}

/// Returns enough random hexadecimal digits for `bits` bits.
fn generate_password(bits: usize) -> Reply {
    Reply::Text(
        (0..bits.div_ceil(4)).map(|_| char::from(b"0123456789abcdef"[rand::random_range(0..16)])).collect(),
    )
}
