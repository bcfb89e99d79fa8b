//! Keeps commands compatible with nodes of earlier releases.
//!
//! Versions up to 0.3.0, which run at data level 2 or below, support neither hash field expiry nor GEOADD. Version 0.6.0, at level 5
//! or below, lacks the types of modules, and most additions of Redis 8.

use super::geo::to_zadd;
use super::stream_appends::AddOptions;
use super::stream_removal::DeletePolicy;
use super::streams::parse_read;
use crate::catalogue::events::is_plain_write;
use crate::catalogue::table::{Id, Spec};
use crate::protocol::error::CommandError;
use crate::protocol::unsupported;
use crate::store::CommandStore;
use bytes::Bytes;
use dynamo::ring::{DATA_LEVEL_3, DATA_LEVEL_6};

/// Rejects a command that needs a higher data level than the ring has. Some nodes might not know the
/// command or one of its options, or might be unable to read the data that it writes. Its arity must have been checked.
pub(crate) fn check_level(
    store: &dyn CommandStore,
    spec: &'static Spec,
    arguments: &[Bytes],
) -> Result<(), CommandError> {
    let reason = match spec {
        _ if spec.uses_field_expiry() && store.level() < DATA_LEVEL_3 => unsupported::EXPIRING_FIELDS,
        _ if spec.needs_level_6() && store.level() < DATA_LEVEL_6 => unsupported::NEEDS_LEVEL_6,
        _ => match level_6_option(spec, arguments) {
            Some(option) if store.level() < DATA_LEVEL_6 => {
                let command = format!("{} {option}", spec.name);
                return Err(CommandError::Unsupported { command, reason: unsupported::NEEDS_LEVEL_6 });
            }
            _ => return Ok(()),
        },
    };
    Err(CommandError::Unsupported { command: spec.name.to_owned(), reason })
}

/// Returns an option of a command that version 0.6.0 does not have.
fn level_6_option(spec: &Spec, arguments: &[Bytes]) -> Option<&'static str> {
    const POLICY: &str = "keepref|delref|acked";
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    match spec.id {
        Id::Msetex if !is_plain_write(spec.id, arguments) => Some("nx|xx"),
        Id::Bitop => ["diff", "diff1", "andor", "one"].into_iter().find(|name| is(&arguments[1], name)),
        Id::Xadd => {
            let (options, _) = AddOptions::parse(&arguments[2..]).ok()?;
            options.producer.and(Some("idmp|idmpauto")).or(options.policy.and(Some(POLICY)))
        }
        Id::Xtrim => arguments[2..].iter().find_map(|word| DeletePolicy::parse(word).and(Some(POLICY))),
        Id::Xreadgroup => parse_read(arguments, Id::Xreadgroup).ok()?.min_idle_ms.and(Some("claim")),
        Id::Zunion | Id::Zinter | Id::Zunionstore | Id::Zinterstore => {
            // The options follow the command's name, `numkeys` and all keys.
            let options = arguments.get(2 + spec.keys_of(arguments).count()..)?;
            options.iter().any(|word| is(word, "count")).then_some("aggregate count")
        }
        _ => None,
    }
}

/// Rewrites a GEOADD as the equivalent ZADD, which nodes of every release support. If the GEOADD is invalid, returns it unchanged.
pub(crate) fn as_zadd(arguments: Vec<Bytes>) -> Vec<Bytes> {
    to_zadd(&arguments).unwrap_or(arguments)
}
