//! `CONFIG`: reports the Redis settings that clients query, with the values that apply to Annulus. Only a few can be set.

use crate::broker::events::EventClasses;
use crate::catalogue::help;
use crate::commands::pubsub;
use crate::database::Database;
use crate::glob;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::state::slow_log::SlowLog;
use crate::store::eviction_policy;
use bytes::Bytes;
use dynamo::ring::EvictionOrder;

/// Executes `CONFIG GET`, `SET`, `RESETSTAT` or `HELP` on this node.
pub(crate) fn answer(server: &Server, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"get", patterns @ [_, ..]) => {
            let wanted = |name: &str| {
                let matches = |pattern: &Bytes| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes());
                patterns.iter().any(matches)
            };
            let settings = settings(server).into_iter().filter(|(name, _)| wanted(name));
            Ok(Reply::Map(settings.map(|(name, value)| (Reply::Word(name), Reply::Text(value))).collect()))
        }
        (b"set", [_, ..]) if arguments.len().is_multiple_of(2) => set(server, &arguments[2..]),
        (b"resetstat", []) => {
            server.metrics.reset_statistics();
            server.errors.reset();
            Ok(Reply::OK)
        }
        (b"set" | b"rewrite", _) => Err(CommandError::Unsupported {
            command: format!("config {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
            reason: CONFIGURED_ELSEWHERE,
        }),
        _ => help::or_unknown("CONFIG", arguments),
    }
}

/// Whether a command involves `notify-keyspace-events`, the only cluster-wide setting.
pub(crate) fn is_cluster_wide(arguments: &[Bytes]) -> bool {
    match arguments.get(1) {
        Some(get) if get.eq_ignore_ascii_case(b"get") => {
            arguments[2..].iter().any(|name| glob::matches(&name.to_ascii_lowercase(), NOTIFICATIONS.as_bytes()))
        }
        Some(set) if set.eq_ignore_ascii_case(b"set") => requested_event_classes(arguments).is_some(),
        _ => false,
    }
}

/// Returns the value that a `CONFIG SET` gives for `notify-keyspace-events`, if any.
fn requested_event_classes(arguments: &[Bytes]) -> Option<&Bytes> {
    let (pairs, _) = arguments.get(2..)?.as_chunks();
    pairs.iter().find(|[name, _]| name.eq_ignore_ascii_case(NOTIFICATIONS.as_bytes())).map(|[_, value]| value)
}

/// Like [`answer`], for a command that involves `notify-keyspace-events`. A new value is persisted in the store, and announced to
/// the other nodes.
pub(crate) async fn answer_cluster_wide(server: &Server, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    if !arguments[1].eq_ignore_ascii_case(b"set") {
        // As a side effect, `announce_listeners` reloads the setting from the store, so the reply has the current value.
        server.store.announce_listeners().await;
        return answer(server, arguments);
    }
    let reply = answer(server, arguments)?;
    if let Some(classes) = requested_event_classes(arguments).and_then(|letters| EventClasses::parse(letters)) {
        pubsub::set_classes(&*server.store, classes).await?;
        server.store.announce_listeners().await;
    }
    Ok(reply)
}

/// `CONFIG SET`: applies all settings or none. It accepts:
/// * the slow log settings, which it applies to this node;
/// * `notify-keyspace-events`, which it only validates, because [`answer_cluster_wide`] applies the value;
/// * the [`IGNORED_SETTINGS`], which have no effect;
/// * any other known setting, if the new value equals the current one.
fn set(server: &Server, pairs: &[Bytes]) -> Result<Reply, CommandError> {
    let settings = settings(server);
    let mut seen_names = Vec::new();
    let mut updates = Vec::new();
    for pair in pairs.as_chunks::<2>().0 {
        let name = pair[0].to_ascii_lowercase();
        let Some((name, current_value)) = settings.iter().find(|(known, _)| known.as_bytes() == name) else {
            return Err(not_settable(&excerpt(Some(&pair[0])).to_ascii_lowercase()));
        };
        let failed = |reason: &str| {
            CommandError::Other(format!(
                "ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"
            ))
        };
        if seen_names.contains(name) {
            return Err(failed("duplicate parameter"));
        }
        seen_names.push(*name);
        let number = integer(&pair[1]).ok_or_else(|| failed("argument couldn't be parsed into an integer"));
        match *name {
            SLOW_LOG_THRESHOLD => updates.push((SLOW_LOG_THRESHOLD, number?)),
            SLOW_LOG_LENGTH => {
                let length = Some(number?).filter(|&length| SlowLog::is_valid_entries_max(length));
                updates.push((SLOW_LOG_LENGTH, length.ok_or_else(|| not_settable(name))?));
            }
            NOTIFICATIONS => {
                EventClasses::parse(&pair[1]).ok_or_else(|| failed(UNKNOWN_CLASS))?;
            }
            _ if IGNORED_SETTINGS.iter().any(|(known, _)| known == name) => drop(number?),
            // An alias of the current policy is the same value.
            "maxmemory-policy"
                if EvictionOrder::from_name(&pair[1]).is_some_and(|order| order.name() == current_value) => {}
            _ if current_value.as_bytes() != pair[1] => return Err(not_settable(name)),
            _ => {}
        }
    }
    for (name, number) in updates {
        match name {
            SLOW_LOG_THRESHOLD => server.slow_log.set_threshold_micros(number),
            _ => server.slow_log.set_entries_max(usize::try_from(number).unwrap_or(0)),
        }
    }
    Ok(Reply::OK)
}

fn not_settable(name: &str) -> CommandError {
    CommandError::Unsupported { command: format!("config set {name}"), reason: CONFIGURED_ELSEWHERE }
}

/// The `SLOWLOG` settings, which apply to this node until it restarts.
const SLOW_LOG_THRESHOLD: &str = "slowlog-log-slower-than";
const SLOW_LOG_LENGTH: &str = "slowlog-max-len";

/// The enabled classes of keyspace events, for the whole cluster.
const NOTIFICATIONS: &str = "notify-keyspace-events";
/// The reason given for an invalid value of `notify-keyspace-events`.
const UNKNOWN_CLASS: &str =
    "Invalid event class character. Use 'Ag$lshzxetdKET'; the other classes of Redis are not supported";

/// The error text that follows the command's name when a setting cannot be changed.
const CONFIGURED_ELSEWHERE: &str = "is not available: a cluster is configured by its KeyValueCluster resource";

/// Redis's encoding thresholds for small collections, with Redis's default values. Setting them has no effect.
const IGNORED_SETTINGS: [(&str, &str); 14] = [
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

fn settings(server: &Server) -> Vec<(&'static str, String)> {
    let limits = server.store.limits();
    let mut settings = vec![
        // Every write is on disk before it is acknowledged.
        ("appendfsync", String::from("always")),
        ("appendonly", String::from("yes")),
        ("cluster-enabled", String::from(if limits.redis.report_standalone { "no" } else { "yes" })),
        ("databases", Database::COUNT.to_string()),
        ("latency-monitor-threshold", String::from("0")),
        ("maxclients", limits.connections_max.to_string()),
        ("maxmemory", String::from("0")),
        ("maxmemory-policy", eviction_policy(&*server.store).to_owned()),
        (NOTIFICATIONS, server.broker.events.classes().0.to_string()),
        ("proto-max-bulk-len", limits.value_bytes_max.max(limits.key_bytes_max).to_string()),
        ("replicaof", String::new()),
        ("replica-read-only", String::from("no")),
        ("save", String::new()),
        ("slaveof", String::new()),
        ("slave-read-only", String::from("no")),
        (SLOW_LOG_THRESHOLD, server.slow_log.threshold_micros().to_string()),
        (SLOW_LOG_LENGTH, server.slow_log.entries_max().to_string()),
        ("timeout", String::from("0")),
    ];
    settings.extend(IGNORED_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    settings
}
