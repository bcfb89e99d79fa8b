//! PUBLISH, SPUBLISH, PUBSUB, and the `notify-keyspace-events` setting.

use crate::broker::events::EventClasses;
use crate::broker::{Message, NameFilter, Subscription};
use crate::catalogue::help;
use crate::catalogue::table::Id;
use crate::database::Database;
use crate::keyspace::{Store, read_majority};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{KeyValue, RequestError};
use crate::users::user::tenant_name;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The key that stores the enabled classes of keyspace events, as Redis's flag letters, such as `KEA`. The key is in
/// `Database::SCRIPTS`, a database that clients cannot see.
const EVENT_CLASSES_KEY: &str = "notify-keyspace-events";

/// `PUBLISH channel message`, `SPUBLISH channel message`. `command` says which of the two was sent.
pub(crate) async fn publish(store: &Store<'_>, command: Id, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (channel, payload) = (arguments[1].clone(), arguments[2].clone());
    let message = Message { channel, payload, sharded: command == Id::Spublish, tenant: tenant_name(store.user) };
    Ok(Reply::number(store.publish(message).await?))
}

/// `PUBSUB CHANNELS [pattern] | NUMSUB [channel …] | NUMPAT | SHARDCHANNELS [pattern] | SHARDNUMSUB [channel …]`.
///
/// Normally reports on the whole cluster. A cluster-aware client queries every node and sums the results, so it gets only this
/// node's subscribers. Channels that the user may not access are omitted, as are the subscribers of other tenants.
pub(crate) async fn pubsub(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let everything = Bytes::from_static(b"*");
    let sharded = subcommand.starts_with(b"shard");
    let subscription = if sharded { Subscription::ShardChannel } else { Subscription::Channel };
    let subscribers = async |subscription, names| {
        // A script sees no subscribers.
        let Ok(cluster) = store.cluster() else { return BTreeMap::new() };
        // The store recognizes a cluster-aware client by its IP address.
        let client_ip = store.scope.client;
        let mut found = cluster.subscribers(subscription, names, client_ip, tenant_name(store.user)).await;
        found.retain(|name, _| store.user.is_none_or(|user| user.may_list_channel(name)));
        found
    };
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"channels" | b"shardchannels", pattern @ ([] | [_])) => {
            let pattern = pattern.first().unwrap_or(&everything).clone();
            let found = subscribers(subscription, NameFilter::Matching(pattern)).await;
            Ok(Reply::Array(found.into_keys().map(Reply::Bulk).collect()))
        }
        (b"numsub" | b"shardnumsub", names) => {
            let found = match names {
                [] => BTreeMap::new(),
                names => subscribers(subscription, NameFilter::Exact(names.to_vec())).await,
            };
            let count = |name| Reply::number(found.get(name).copied().unwrap_or(0));
            let counts = names.iter().flat_map(|name| [Reply::Bulk(name.clone()), count(name)]);
            Ok(Reply::Array(counts.collect()))
        }
        (b"numpat", []) => {
            Ok(Reply::count(subscribers(Subscription::Pattern, NameFilter::Matching(everything)).await.len()))
        }
        // Replies to `PUBSUB HELP`, and rejects anything else.
        _ => help::or_unknown("PUBSUB", arguments),
    }
}

/// Returns the classes of keyspace events that are enabled cluster-wide, and the hybrid logical clock timestamp at which they
/// were set (zero if never).
///
/// # Errors
/// Fails if too few replicas respond.
pub async fn stored_classes(store: &dyn KeyValue) -> Result<(EventClasses, u64), RequestError> {
    let object = read_majority(store, &Database::SCRIPTS.stored_key(&EVENT_CLASSES_KEY.into())).await?;
    let letters = object.visible_ignoring_expiry().map(|visible| visible.string()).unwrap_or_default();
    let set_at = object.max_timestamp().map_or(0, |timestamp| timestamp.0);
    Ok((EventClasses::parse(&letters).unwrap_or_default(), set_at))
}

/// Stores which classes of keyspace events are enabled.
pub(crate) async fn set_classes(store: &dyn KeyValue, classes: EventClasses) -> Result<(), RequestError> {
    let store = Store::for_database(store, Database::SCRIPTS);
    store.overwrite(EVENT_CLASSES_KEY.into(), classes.to_string().into(), /* no_expiry */ None).await.map(drop)
}
