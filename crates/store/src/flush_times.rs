//! The *flush times* of a cluster, in the form that nodes exchange and that backups store: for each database, by number, the timestamp
//! of its last `FLUSHDB` or `FLUSHALL`. The entry of a database that was never flushed is zero, or is missing.

use crate::database::Database;
use dynamo::hlc::Hlc;
use dynamo::object::Object;

/// Returns the flush time of a database, or zero if it was never flushed.
#[must_use]
pub fn flush_time(times: &[u64], database: Database) -> Hlc {
    Hlc(times.get(usize::from(database.number())).copied().unwrap_or(0))
}

/// Returns the object of a stored key as a read returns it: [without](Object::flushed) the values that a flush hides.
#[must_use]
pub fn without_flushed(times: &[u64], key: &[u8], object: Object) -> Object {
    object.flushed(flush_time(times, Database::of_key(key)))
}

/// Adds the flushes that another node has reported to the known ones.
pub fn merge_flush_times(known: &mut Vec<u64>, reported: &[u64]) {
    known.resize(known.len().max(reported.len()), 0);
    known.iter_mut().zip(reported).for_each(|(known, &time)| *known = time.max(*known));
}
