//! The Redis modules whose commands are built in. Libraries look for them in `MODULE LIST`, `HELLO` and `INFO`.

use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// The name of each module, and the group of its commands.
const MODULES: [(&str, &str); 2] = [("ReJSON", "json"), ("bf", "bloom")];
/// Version 2.8.0, which accompanies Redis 7.4.
const VERSION: i64 = 20_800;

fn names() -> impl Iterator<Item = &'static str> {
    MODULES.into_iter().map(|(name, _)| name)
}

/// `MODULE LIST`
pub(super) fn answer(arguments: &[Bytes]) -> Result<Reply, CommandError> {
    match &arguments[1..] {
        [subcommand] if subcommand.eq_ignore_ascii_case(b"list") => Ok(list()),
        [subcommand, ..] => Err(CommandError::Unsupported {
            command: format!("module {}", excerpt(Some(subcommand)).to_ascii_lowercase()),
            reason: "is not available: nodes do not load modules",
        }),
        [] => Err(CommandError::Syntax),
    }
}

/// Describes the modules.
pub(super) fn list() -> Reply {
    let describe = |name| {
        Reply::Map(vec![
            (Reply::Word("name"), Reply::Word(name)),
            (Reply::Word("ver"), Reply::Integer(VERSION)),
            (Reply::Word("path"), Reply::Word("")),
            (Reply::Word("args"), Reply::Array(Vec::new())),
        ])
    };
    Reply::Array(names().map(describe).collect())
}

/// Returns the fields of `INFO modules`.
pub(super) fn info() -> Vec<(&'static str, String)> {
    let describe = |name| format!("name={name},ver={VERSION},api=1,filters=0,usedby=[],using=[],options=[]");
    names().map(|name| ("module", describe(name))).collect()
}

/// Returns the group of a module's commands.
pub(super) fn command_group(module: &[u8]) -> Option<&'static str> {
    MODULES.into_iter().find(|(name, _)| module.eq_ignore_ascii_case(name.as_bytes())).map(|(_, group)| group)
}
