//! `INFO`: describes this node in the sections that Redis tools read, plus an Annulus section.

use crate::broker::{NameFilter, Subscription};
use crate::clients::statistics::CommandStats;
use crate::database::Database;
use crate::protocol::REDIS_VERSION;
use crate::protocol::reply::Reply;
use crate::state::clients::SessionSummary;
use crate::state::server::Server;
use crate::state::slots::{host_and_port, node_id};
use crate::store::{Overview, eviction_policy};
use crate::users::user::User;
use bytes::Bytes;
use std::fmt::Write as _;

/// `INFO [section …]`
pub(crate) fn answer(server: &Server, user: Option<&User>, wanted: &[Bytes]) -> Reply {
    let selects_defaults = |wanted: &Bytes| {
        [&b"all"[..], b"default", b"everything"].iter().any(|name| wanted.eq_ignore_ascii_case(name))
    };
    let wants_defaults = wanted.is_empty() || wanted.iter().any(selects_defaults);
    let overview = server.store.overview();
    let mut text = String::new();
    let mut append_section = |name: &str, lines: String| {
        let separator = if text.is_empty() { "" } else { "\r\n" };
        // Writing to a string cannot fail.
        let _ = write!(text, "{separator}# {name}\r\n{lines}");
    };
    let is_requested = |names: &[&str]| {
        wanted.iter().any(|wanted| names.iter().any(|name| wanted.eq_ignore_ascii_case(name.as_bytes())))
    };
    for (name, fields) in sections(server, &overview) {
        if wants_defaults || is_requested(&[name]) {
            append_section(name, fields.iter().map(|(field, value)| format!("{field}:{value}\r\n")).collect());
        }
    }
    if wants_defaults || is_requested(&["keyspace"]) {
        append_section("Keyspace", keyspace(&overview, user));
    }
    if wants_defaults || is_requested(&["errorstats"]) {
        append_section("Errorstats", server.errors.info_lines());
    }
    // Redis omits this section by default, because it is long.
    if is_requested(&["all", "everything", "commandstats"]) {
        append_section(
            "Commandstats",
            server.metrics.command_stats().iter().map(CommandStats::info_line).collect::<String>(),
        );
    }
    Reply::verbatim(text)
}

type Fields = Vec<(&'static str, String)>;

fn sections(server: &Server, overview: &Overview) -> Vec<(&'static str, Fields)> {
    vec![
        ("Server", identity(server, overview)),
        ("Clients", clients(server)),
        ("Memory", memory(server)),
        ("Persistence", persistence(server)),
        ("Stats", counters(server, overview)),
        ("Replication", replication(overview)),
        ("CPU", cpu_seconds()),
        ("Modules", super::modules::info()),
        (
            "Cluster",
            vec![("cluster_enabled", u8::from(!server.store.limits().redis.report_standalone).to_string())],
        ),
        ("Annulus", annulus(overview)),
    ]
}

fn identity(server: &Server, overview: &Overview) -> Fields {
    let uptime_seconds = server.store.now_ms().saturating_sub(server.started_ms) / 1000;
    vec![
        ("redis_version", REDIS_VERSION.to_owned()),
        ("server_name", String::from("annulus")),
        ("annulus_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("annulus_commit", annulus_version::commit().to_owned()),
        // With "cluster" here, some clients would needlessly disable databases and cross-slot commands. Cluster-aware clients
        // detect the cluster by `CLUSTER` or `cluster_enabled` instead.
        ("redis_mode", String::from("standalone")),
        ("os", std::env::consts::OS.to_owned()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", std::process::id().to_string()),
        ("run_id", node_id(overview.incarnation)),
        ("tcp_port", port(server, overview).to_string()),
        ("server_time_usec", (server.store.now_ms() * 1000).to_string()),
        ("uptime_in_seconds", uptime_seconds.to_string()),
        ("uptime_in_days", (uptime_seconds / 86_400).to_string()),
        ("availability_zone", server.store.zone().unwrap_or_default()),
    ]
}

fn clients(server: &Server) -> Fields {
    let all: Vec<SessionSummary> = server.clients.all().iter().map(|client| *client.summary.lock()).collect();
    let count = |predicate: fn(&SessionSummary) -> bool| {
        all.iter().filter(|summary| predicate(summary)).count().to_string()
    };
    vec![
        ("connected_clients", server.clients.count().to_string()),
        ("maxclients", server.store.limits().connections_max.to_string()),
        ("blocked_clients", server.clients.blocked_count().to_string()),
        // `redirect` is set for every client that has tracking enabled, even without `REDIRECT`.
        ("tracking_clients", count(|summary| summary.redirect.is_some())),
        ("pubsub_clients", count(|summary| summary.is_subscribed())),
    ]
}

fn memory(server: &Server) -> Fields {
    let resident_bytes = resident_bytes().unwrap_or(0);
    let peak_bytes = read_proc_bytes("/proc/self/status", "VmHWM:").unwrap_or(0).max(resident_bytes);
    let system_bytes = read_proc_bytes("/proc/meminfo", "MemTotal:").unwrap_or(0);
    vec![
        ("used_memory", resident_bytes.to_string()),
        ("used_memory_human", format_human(resident_bytes)),
        ("used_memory_rss", resident_bytes.to_string()),
        ("used_memory_rss_human", format_human(resident_bytes)),
        ("used_memory_peak", peak_bytes.to_string()),
        ("used_memory_peak_human", format_human(peak_bytes)),
        ("used_memory_peak_perc", format!("{:.2}%", resident_bytes as f64 * 100.0 / peak_bytes.max(1) as f64)),
        ("total_system_memory", system_bytes.to_string()),
        ("total_system_memory_human", format_human(system_bytes)),
        // `used_memory` is the resident set size, so the ratio is always 1.
        ("mem_fragmentation_ratio", String::from("1.00")),
        ("mem_clients_normal", server.memory.held_bytes().to_string()),
        // Report no limit, because tools would compare it with `used_memory`, whereas eviction depends on disk use.
        ("maxmemory", String::from("0")),
        ("maxmemory_human", format_human(0)),
        ("maxmemory_policy", eviction_policy(&*server.store).to_owned()),
    ]
}

fn persistence(server: &Server) -> Fields {
    vec![
        ("loading", u8::from(server.store.ring().is_none()).to_string()),
        // Every write is on disk before it is acknowledged, and there are no snapshots.
        ("aof_enabled", String::from("1")),
        ("aof_rewrite_in_progress", String::from("0")),
        ("aof_last_bgrewrite_status", String::from("ok")),
        ("aof_last_write_status", String::from("ok")),
        ("rdb_changes_since_last_save", String::from("0")),
        ("rdb_bgsave_in_progress", String::from("0")),
        ("rdb_last_save_time", (server.store.now_ms() / 1000).to_string()),
        ("rdb_last_bgsave_status", String::from("ok")),
    ]
}

fn counters(server: &Server, overview: &Overview) -> Fields {
    let totals = server.metrics.totals();
    let rates = server.metrics.rates();
    let subscribed_count = |subscription| {
        let names = NameFilter::Matching(Bytes::from_static(b"*"));
        let all_tenants = b"";
        server.broker.subscribers(subscription, &names, all_tenants, &[]).len().to_string()
    };
    vec![
        ("total_connections_received", totals.accepted.to_string()),
        ("total_commands_processed", totals.commands.to_string()),
        ("instantaneous_ops_per_sec", format!("{:.0}", rates.commands)),
        ("total_net_input_bytes", totals.bytes_in.to_string()),
        ("total_net_output_bytes", totals.bytes_out.to_string()),
        ("instantaneous_input_kbps", format!("{:.2}", rates.bytes_in / 1024.0)),
        ("instantaneous_output_kbps", format!("{:.2}", rates.bytes_out / 1024.0)),
        ("rejected_connections", totals.rejected_connections.to_string()),
        ("expired_keys", overview.expired.to_string()),
        ("keyspace_hits", totals.hits.to_string()),
        ("keyspace_misses", totals.misses.to_string()),
        ("evicted_keys", overview.evicted.to_string()),
        ("pubsub_channels", subscribed_count(Subscription::Channel)),
        ("pubsub_patterns", subscribed_count(Subscription::Pattern)),
        ("pubsubshard_channels", subscribed_count(Subscription::ShardChannel)),
        ("total_error_replies", server.errors.total().to_string()),
    ]
}

/// Every node reports itself as a master without replicas, because every node accepts writes and none follows another.
fn replication(overview: &Overview) -> Fields {
    vec![
        ("role", String::from("master")),
        ("connected_slaves", String::from("0")),
        ("master_replid", node_id(overview.incarnation)),
        ("master_repl_offset", String::from("0")),
    ]
}

/// Returns the port that is advertised to clients, or the default port until the node has a ring.
fn port(server: &Server, overview: &Overview) -> u16 {
    let view = server.store.ring();
    let member = view.as_ref().and_then(|view| view.ring().member_by_incarnation(overview.incarnation));
    member.map_or(6379, |member| host_and_port(&member.client_address).1)
}

fn annulus(overview: &Overview) -> Fields {
    vec![
        ("annulus_name", overview.name.clone()),
        ("annulus_incarnation", overview.incarnation.to_string()),
        ("annulus_ready", u8::from(overview.ready).to_string()),
        ("annulus_epoch", overview.epoch.to_string()),
        ("annulus_keys_stored", overview.keys.to_string()),
        ("annulus_bytes_stored", overview.bytes.to_string()),
        ("annulus_hints", overview.hints.to_string()),
        ("annulus_hint_bytes", overview.hint_bytes.to_string()),
        ("annulus_copying_partitions", overview.copying_partitions.to_string()),
        ("annulus_moved_bytes", overview.moved_bytes.to_string()),
        ("annulus_unreachable", overview.unreachable.join(",")),
        ("annulus_disk_bytes_free", overview.disk_bytes_free.to_string()),
        ("annulus_disk_bytes_total", overview.disk_bytes_total.to_string()),
    ]
}

/// Reports how many keys of each database this node stores. As in Redis Cluster, the counts cover only this node, whereas `DBSIZE`
/// counts the whole cluster. `expires` is always 0, because keys with an expiry are not counted separately.
/// Databases that the user may not access are omitted.
fn keyspace(overview: &Overview, user: Option<&User>) -> String {
    Database::of_clients()
        .zip(overview.databases)
        .filter(|&(database, keys)| keys > 0 && user.is_some_and(|user| user.may_access_database(database)))
        .map(|(database, keys)| format!("db{}:keys={keys},expires=0,avg_ttl=0\r\n", database.number()))
        .collect()
}

/// Returns the resident memory of this process in bytes, if the operating system reports it.
fn resident_bytes() -> Option<u64> {
    read_proc_bytes("/proc/self/status", "VmRSS:")
}

/// Reads the number of kilobytes that follows `label` in a `/proc` file, and returns it in bytes.
fn read_proc_bytes(file: &str, label: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let kilobytes: u64 =
        text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes << 10)
}

/// Formats a size in Redis's human-readable form.
fn format_human(bytes: u64) -> String {
    let units = [("G", 30), ("M", 20), ("K", 10)];
    let unit = units.into_iter().find(|(_, power)| bytes >> power > 0);
    unit.map_or_else(
        || format!("{bytes}B"),
        |(unit, power)| format!("{:.2}{unit}", bytes as f64 / f64::from(1u32 << power)),
    )
}

/// Returns the CPU time of this process, if the operating system reports it.
fn cpu_seconds() -> Fields {
    const TICKS_PER_SECOND: f64 = 100.0;
    let Ok(status) = std::fs::read_to_string("/proc/self/stat") else { return Vec::new() };
    // Field 2 is a name in parentheses that may contain spaces, so start at field 3. The CPU times are fields 14 and 15.
    let Some((_, fields)) = status.rsplit_once(") ") else { return Vec::new() };
    let ticks: Vec<f64> = fields.split(' ').skip(11).take(2).filter_map(|field| field.parse().ok()).collect();
    let [user, system] = ticks[..] else { return Vec::new() };
    vec![
        ("used_cpu_sys", format!("{:.6}", system / TICKS_PER_SECOND)),
        ("used_cpu_user", format!("{:.6}", user / TICKS_PER_SECOND)),
    ]
}
