//! The Redis modules whose commands are built in. Libraries look for them in `MODULE LIST`, `HELLO` and `INFO`.

use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::reply::Reply;
use bytes::Bytes;
use dynamo::ring::DATA_LEVEL_MODULE_TYPES;

/// The name of each module, and the group of its commands.
const MODULES: [(&str, &str); 2] = [("ReJSON", "json"), ("bf", "bloom")];
/// Version 2.8.0, which accompanies Redis 7.4.
const VERSION: i64 = 20_800;

fn names(level: u32) -> impl Iterator<Item = &'static str> {
    MODULES.into_iter().map(|(name, _)| name).filter(move |_| level >= DATA_LEVEL_MODULE_TYPES)
}

/// `MODULE LIST`
pub(super) fn answer(level: u32, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    match &arguments[1..] {
        [subcommand] if subcommand.eq_ignore_ascii_case(b"list") => Ok(list(level)),
        [subcommand, ..] => Err(CommandError::Unsupported {
            command: format!("module {}", excerpt(Some(subcommand)).to_ascii_lowercase()),
            reason: "is not available: nodes do not load modules",
        }),
        [] => Err(CommandError::Syntax),
    }
}

/// Describes the modules that are available at a data level.
pub(super) fn list(level: u32) -> Reply {
    let describe = |name| {
        Reply::Map(vec![
            (Reply::Word("name"), Reply::Word(name)),
            (Reply::Word("ver"), Reply::Integer(VERSION)),
            (Reply::Word("path"), Reply::Word("")),
            (Reply::Word("args"), Reply::Array(Vec::new())),
        ])
    };
    Reply::Array(names(level).map(describe).collect())
}

/// Returns the fields of `INFO modules`.
pub(super) fn info(level: u32) -> Vec<(&'static str, String)> {
    let describe = |name| format!("name={name},ver={VERSION},api=1,filters=0,usedby=[],using=[],options=[]");
    names(level).map(|name| ("module", describe(name))).collect()
}

/// Returns the group of a module's commands.
pub(super) fn command_group(module: &[u8]) -> Option<&'static str> {
    MODULES.into_iter().find(|(name, _)| module.eq_ignore_ascii_case(name.as_bytes())).map(|(_, group)| group)
}
