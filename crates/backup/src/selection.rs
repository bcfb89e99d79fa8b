//! The keys that a restore into a running cluster selects, and its *plan*: the effect that it will have on them.

use crate::Error;
use crate::progress::{DatabasePlan, Progress};
use crate::retry::with_retries;
use crate::source::RestoreOptions;
use annulus_redis::collections::referenced_collections;
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, ItemConverter, is_large_bit_array};
use annulus_redis::rdb::{self, IfExists, Item};
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Maximum number of keys that are compared or written at the same time.
pub(crate) const REQUESTS_MAX: usize = 128;
/// A flush up to this long before the source may be the mistake that a restore is meant to undo.
const FLUSH_AGE_MS_MAX: u64 = 24 * 3_600_000;

/// A set of keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    pattern: Option<Bytes>,
    /// Empty for all databases.
    databases: BTreeSet<u64>,
}

/// What a restore does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Replace,
    Create,
    /// The key already has the source's value and expiry.
    Equal,
    /// The key is left unchanged, whatever its value.
    Keep,
    /// The source's key has expired since it was saved.
    Expired,
}

/// How a write treats an existing value of its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    Replace,
    IfAbsent,
    /// The key is written if it is absent or has this [version](annulus_redis::dataset::version_of). Otherwise it is reported as skipped.
    IfUnchanged(Option<u64>),
    /// The value is replaced if it differs. For a large collection, only the differences are written.
    IfDifferent,
}

/// The number of keys with each effect, by database.
#[derive(Debug, Default)]
pub(crate) struct Plan(BTreeMap<u64, DatabasePlan>);

impl Selection {
    pub(crate) fn of(options: &RestoreOptions) -> Self {
        Self {
            pattern: options.keys.clone(),
            databases: options.databases.iter().copied().map(u64::from).collect(),
        }
    }

    pub(crate) fn contains(&self, database: u64, key: &[u8]) -> bool {
        (self.databases.is_empty() || self.databases.contains(&database))
            && self.pattern.as_ref().is_none_or(|pattern| rdb::matches(pattern, key))
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.databases.is_empty() && self.pattern.as_ref().is_none_or(|pattern| pattern == "*")
    }

    /// Whether a pattern applies to all databases, although the user may mean only one.
    pub(crate) fn may_be_ambiguous(&self) -> bool {
        self.databases.is_empty() && !self.has_all_keys()
    }

    pub(crate) fn has_libraries(&self) -> bool {
        self.databases.is_empty() && self.pattern.is_none()
    }
}

/// Completes the phrase "no key …".
impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.databases.is_empty() {
            write!(f, "of database {} ", Vec::from_iter(self.databases.iter().map(u64::to_string)).join(" or "))?;
        }
        self.pattern.iter().try_for_each(|pattern| write!(f, "matches {} and ", String::from_utf8_lossy(pattern)))
    }
}

impl Plan {
    pub(crate) fn add(&mut self, database: u64, effect: Effect) {
        // The keys of other databases in a Redis RDB file are skipped.
        if Database::from_number(database).is_none() {
            return;
        }
        let counts = self.0.entry(database).or_insert(DatabasePlan { database, ..DatabasePlan::default() });
        *match effect {
            Effect::Replace => &mut counts.replaced,
            Effect::Create => &mut counts.created,
            Effect::Equal => &mut counts.equal,
            Effect::Keep => &mut counts.kept,
            Effect::Expired => &mut counts.expired,
        } += 1;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of keys to write.
    pub(crate) fn writes(&self) -> u64 {
        self.0.values().map(|counts| counts.replaced + counts.created).sum()
    }

    pub(crate) fn databases_with_replaced_keys(&self) -> impl Iterator<Item = u64> {
        self.0.values().filter(|counts| counts.replaced > 0).map(|counts| counts.database)
    }

    pub(crate) fn replaces_keys(&self) -> bool {
        self.databases_with_replaced_keys().next().is_some()
    }

    /// Logs and reports the plan. `candidates` are databases that are known to have had selected keys. `flushes` has the timestamp of each
    /// database's last flush, and `source_ms` is the time of the source.
    ///
    /// # Errors
    /// Fails if the user has named no database, and the pattern may refer to keys in several. The databases may
    /// belong to different tenants, and the source may lack the keys of the database that the user means.
    pub(crate) fn announce(
        &self,
        mut candidates: Vec<u64>,
        (flushes, source_ms): (&[u64], u64),
        options: &RestoreOptions,
        progress: &Progress,
    ) -> Result<(), Error> {
        let mut matches = Vec::new();
        for counts @ &DatabasePlan { database, replaced, created, equal, kept, expired } in self.0.values() {
            tracing::info!(database, replaced, created, equal, kept, expired, "plan of the restore");
            matches.push(format!("{} in database {database}", counts.keys()));
        }
        progress.update(|report| report.plan = self.0.values().copied().collect());
        // The user may mean a database that was flushed recently, so such a database is a candidate too. Its flush
        // counts only if it is later than every flush of the databases with matching keys. A `FLUSHALL` therefore
        // adds no candidate.
        let flushes = (0..).zip(flushes.iter().copied());
        let own_flushes = flushes.clone().filter(|(database, _)| self.0.contains_key(database));
        let since = own_flushes
            .map(|(_, time)| time)
            .fold(Hlc::from_wall(source_ms).minus_ms(FLUSH_AGE_MS_MAX).0, u64::max);
        candidates.extend(flushes.filter(|&(_, time)| time > since).map(|(database, _)| database));
        let emptied =
            BTreeSet::from_iter(candidates).into_iter().filter(|database| !self.0.contains_key(database));
        matches.extend(emptied.map(|database| format!("deleted keys in database {database}")));
        if !self.is_empty() && matches.len() > 1 && Selection::of(options).may_be_ambiguous() {
            return Err(Error::Invalid(format!(
                "nothing was restored, because the pattern may refer to keys in several databases: {}; choose one or more with --database",
                matches.join(", ")
            )));
        }
        Ok(())
    }
}

/// Reads the object that the cluster has under an item's key.
pub(crate) async fn current_object(store: &dyn KeyValue, item: &Item) -> Result<Object, Error> {
    let Some(database) = Database::from_number(item.database) else { return Ok(Object::default()) };
    // The read must not return a stale copy. If that copy equalled the item, the key would not be replaced.
    let get = || async { Ok(dataset::read_object(store, &database.stored_key(&item.key)).await?) };
    // A key that the cluster refuses to read cannot exist.
    Ok(with_retries(get).await?.unwrap_or_default())
}

/// Returns the effect of restoring `item` over the object `current`. `original` is the object from which the item was made, if known.
///
/// A large value is not read from the cluster, because it may have outgrown this process's memory. It counts as
/// equal only if the cluster still has the `original` object.
pub(crate) fn effect(
    (item, original): (&Item, Option<&Object>),
    current: &Object,
    if_exists: IfExists,
    now_ms: u64,
) -> Effect {
    if !current.exists_at(now_ms) {
        return Effect::Create;
    }
    if if_exists == IfExists::Keep {
        return Effect::Keep;
    }
    let is_equal = if current.siblings_to_copy(now_ms).is_some() {
        false
    } else if referenced_collections(current).next().is_some() || is_large_bit_array(current) {
        // A head contains the checksums of its pages.
        let version = |object: &Object| {
            let visible = object.visible(now_ms)?;
            Some((visible.encoded_head()?, visible.expires_at_ms, object.max_timestamp()))
        };
        original.and_then(version).is_some_and(|original| Some(original) == version(current))
    } else {
        let stored_key = Database::default().stored_key(&item.key);
        let found = ItemConverter::new(now_ms).add(stored_key, current.clone()).ok().flatten();
        found.is_some_and(|found| match (&found.value, &item.value) {
            (Ok(found_value), Ok(value)) => {
                found.expires_at_ms == item.expires_at_ms && found_value.is_same(value)
            }
            _ => false,
        })
    };
    if is_equal { Effect::Equal } else { Effect::Replace }
}

/// Like [`effect`], for a key with these [siblings](Object::siblings_to_copy).
pub(crate) fn effect_of_siblings(values: &[Value], current: &Object, if_exists: IfExists, now_ms: u64) -> Effect {
    match current.exists_at(now_ms) {
        false => Effect::Create,
        true if if_exists == IfExists::Keep => Effect::Keep,
        true if dataset::has_siblings(current, values, now_ms) => Effect::Equal,
        true => Effect::Replace,
    }
}
