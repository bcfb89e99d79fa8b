//! Lists keys for a program, outside its transaction. `transaction/snapshot_store/listings.rs` adds the program's own writes.

use crate::catalogue::table::{Id, Spec};
use crate::commands::keys;
use crate::commands::scan::{self, ScanOptions};
use crate::database::Database;
use crate::keyspace::{Scope, Store};
use crate::protocol::error::CommandError;
use crate::state::server::Server;
use crate::store::Consistency;
use crate::transaction::messages::{Command, Listing, Query};
use crate::users::user::User;
use bytes::Bytes;
use std::collections::BTreeSet;

/// Returns the listings that these commands need, without results. Those of scripts are known only once they run.
pub(super) fn needed_by(commands: &[Command]) -> Vec<Listing> {
    let mut listings: Vec<Listing> = Vec::new();
    let mut flushed = BTreeSet::new();
    for Command { arguments, database } in commands {
        let Some(spec) = Spec::find(&arguments[0]) else { continue };
        let database = Database::from_number(*database).unwrap_or_default();
        if spec.is_flush() && scan::check_flush_options(&arguments[1..]).is_ok() {
            flushed.extend(Database::flushed_by((spec.id == Id::Flushdb).then_some(database)));
        }
        // The program itself reports invalid arguments.
        let Ok(Some(listing)) = Listing::of(spec.id, arguments, database) else { continue };
        match listings.iter_mut().find(|known| known.answers(&listing)) {
            Some(known) if known.query() == Query::Random => known.count += 1,
            None if !flushed.contains(&database) => listings.push(listing),
            Some(_) | None => {}
        }
    }
    listings
}

/// Adds the results for `requests` to a program's listings.
pub(super) async fn fetch(
    server: &Server,
    requests: Vec<Listing>,
    listings: &mut Vec<Listing>,
    consistency: Consistency,
    user: Option<&User>,
) -> Result<(), CommandError> {
    let bytes_max = server.store.limits().connection_reply_bytes_max;
    let key_bytes = |listing: &Listing| listing.keys.iter().map(Bytes::len).sum::<usize>();
    let mut bytes: usize = listings.iter().map(key_bytes).sum();
    for request in requests {
        if server.refuses_cross_slot() {
            return Err(CommandError::CrossSlot);
        }
        let database = Database::from_number(request.database).unwrap_or_default();
        let scope = Scope { consistency, database, ..Scope::default() };
        // The semaphore is never closed, so acquiring a permit cannot fail.
        let _permit = server.scan_permits.acquire().await;
        let listing = list(&Store { user, ..Store::new(&*server.store, scope) }, request).await?;
        bytes += key_bytes(&listing);
        if bytes > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
        listings.push(listing);
    }
    Ok(())
}

async fn list(store: &Store<'_>, request: Listing) -> Result<Listing, CommandError> {
    let kind = request.type_name.as_ref();
    let count = usize::try_from(request.count).unwrap_or(usize::MAX).min(scan::COUNT_MAX);
    let (keys, next) = match request.query() {
        Query::Count => return Ok(Listing { key_count: keys::count(store).await?, ..request }),
        Query::Random => (choose_keys(store, request.count).await?, 0),
        // A count of 0 requests all matching keys. The next cursor is then 0, which ends the scan.
        Query::Keys if count == 0 => {
            (scan::matching_keys(store, &request.pattern, kind, request.cursor).await?, 0)
        }
        Query::Keys => {
            let options = ScanOptions { pattern: Some(&request.pattern), count, kind };
            scan::scan_page(store, request.cursor, &options).await?
        }
    };
    Ok(Listing { keys, next, ..request })
}

async fn choose_keys(store: &Store<'_>, count: u64) -> Result<Vec<Bytes>, CommandError> {
    let mut keys = Vec::new();
    for _ in 0..count {
        let Some(key) = scan::choose_key(store).await? else { break };
        keys.push(key);
    }
    Ok(keys)
}
