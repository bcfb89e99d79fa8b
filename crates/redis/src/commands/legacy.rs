//! Keeps commands compatible with nodes of earlier releases.
//!
//! Versions up to 0.3.0, which run at data level 2 or below, support neither hash field expiry nor GEOADD.

use super::geo::to_zadd;
use crate::catalogue::table::Spec;
use crate::protocol::error::CommandError;
use crate::protocol::unsupported;
use crate::store::KeyValue;
use bytes::Bytes;
use dynamo::ring::{DATA_LEVEL_3, DATA_LEVEL_6};

/// Rejects a command that needs a higher data level than the ring has. Some nodes might not know the
/// command, or might be unable to read the data that it writes. `spec` is the command's row in the command table.
pub(crate) fn check_level(store: &dyn KeyValue, spec: &'static Spec) -> Result<(), CommandError> {
    let reason = match spec {
        _ if spec.uses_field_expiry() && store.level() < DATA_LEVEL_3 => unsupported::EXPIRING_FIELDS,
        _ if spec.needs_level_6() && store.level() < DATA_LEVEL_6 => unsupported::NEEDS_LEVEL_6,
        _ => return Ok(()),
    };
    Err(CommandError::Unsupported { command: spec.name.to_owned(), reason })
}

/// Rewrites a GEOADD as the equivalent ZADD, which nodes of every release support. If the GEOADD is invalid, returns it unchanged.
pub(crate) fn as_zadd(arguments: Vec<Bytes>) -> Vec<Bytes> {
    to_zadd(&arguments).unwrap_or(arguments)
}
