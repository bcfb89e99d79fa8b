//! Formats a `KeyValueCluster` or a ring as human-readable text. Performs no I/O.

use crate::backups::format_archive;
use crate::cluster::Resource;
use annulus_operator::crd::{KeyValueClusterStatus, RebalanceStatus, SickNode};
use anyhow::Context;
use dynamo::moves;
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, Phase, Ring, RingView};
use dynamo::token;
use std::fmt::Write;

/// Formats the cluster's status and what the operator is waiting for.
pub fn status(resource: &Resource) -> String {
    let status = &resource.status;
    let name = resource.metadata.name.as_deref().unwrap_or("?");
    let mut text = format!(
        "{name}: {}, {}/{} nodes ready, ring epoch {} with {} members",
        or_dash(status.phase.as_ref()),
        status.ready_replicas,
        resource.spec.nodes(),
        or_dash(status.ring.as_ref().map(|ring| ring.epoch)),
        or_dash(status.ring.as_ref().map(|ring| ring.members))
    );
    text.extend(outage(status).map(|message| format!("\n{message}")));
    text.extend(status.rebalance.as_ref().map(format_rebalance));
    for disk in &status.disks {
        if let Some(bytes) = disk.leftover_bytes {
            let _ = write!(text, "\nleftovers: {} still stores {bytes} bytes that have moved", disk.node);
        }
    }
    text.extend(format_archive(status).map(|archive| format!("\narchive: {archive}")));
    if status.phase.as_deref() == Some("Following") {
        let restore = status.restore.as_ref();
        let up_to = or_dash(restore.and_then(|restore| restore.up_to.as_ref()).map(|time| time.0));
        let _ = write!(text, "\nstandby of {}, up to {up_to}", or_dash(restore.map(|restore| &restore.from)));
    }
    text.push_str(&sick_nodes(status));
    for condition in &status.conditions {
        let label = match (condition.type_.as_str(), condition.status == "True", condition.reason.as_str()) {
            (_, _, "NoRing" | "Hibernated") => continue,
            ("AuthRequired", false, _) => "open",
            ("TenantsIsolated", false, "TenantRefused" | "TenantsOverlap") => "tenants",
            ("FaultTolerant", true, _) => "fault tolerant",
            ("FaultTolerant", false, _) => "not fault tolerant",
            ("Balanced", false, _) => "unbalanced",
            _ => continue,
        };
        let _ = write!(text, "\n{label}: {}", condition.message);
    }
    text.extend(status.waiting.iter().map(|reason| format!("\nwaiting: {reason}")));
    text
}

/// Returns the message about the partitions that are unavailable to clients, if there are any.
pub fn outage(status: &KeyValueClusterStatus) -> Option<&str> {
    let available = status.conditions.iter().find(|condition| condition.type_ == "Available")?;
    (available.status == "False" && available.reason == "PartitionsWithoutQuorum")
        .then_some(available.message.as_str())
}

/// Formats the progress of a rebalance, starting with a line break.
fn format_rebalance(rebalance: &RebalanceStatus) -> String {
    let RebalanceStatus { from, to, partitions_left, bytes_moved, bytes_total, .. } = rebalance;
    let nodes = if from == to { format!("among {to}") } else { format!("{from} -> {to}") };
    let eta = or_dash(rebalance.eta.as_ref());
    let progress = progress_bar(rebalance);
    format!(
        "\nrebalance {nodes} nodes: {partitions_left} partitions left, {bytes_moved} of {bytes_total} bytes moved, eta {eta}\n{progress}"
    )
}

/// Formats the faults of sick nodes. Each starts with a line break.
pub fn sick_nodes(status: &KeyValueClusterStatus) -> String {
    let line = |SickNode { node, message, reason }: &SickNode| format!("\nsick: {node}: {message} ({reason})");
    status.sick_nodes.iter().map(line).collect()
}

/// Formats the ring's members. `owns` counts the partitions that a member owns, and `holds` counts those that list it as a replica.
pub fn ring(ring: &Ring) -> String {
    let quorums = &ring.quorums;
    let mut text = format!(
        "epoch {}, {} partitions, n = {}, r = {}, w = {}, {}\n{:<24} {:<8} {:<12} {:>6} {:>6}  address",
        ring.epoch,
        ring.partitions.len(),
        quorums.n,
        quorums.r,
        quorums.w,
        if quorums.sloppy { "sloppy" } else { "strict" },
        "member",
        "state",
        "zone",
        "owns",
        "holds"
    );
    let owners = ring.owners();
    for member in &ring.members {
        let state = match member.state {
            MemberState::Joining => "joining",
            MemberState::Active => "active",
            MemberState::Leaving => "leaving",
        };
        let owns = owners.iter().filter(|&&owner| owner == member.index).count();
        let zone = member.zone.as_deref().unwrap_or("-");
        let holds = ring.assigned_partitions(member.index);
        let name = &member.name;
        let address = &member.client_address;
        let _ = write!(text, "\n{name:<24} {state:<8} {zone:<12} {owns:>6} {holds:>6}  {address}");
    }
    text
}

/// Formats the partitions that are moving, each as `old replicas -> new replicas`. In the *filling* phase, the old replicas serve
/// reads while the new ones copy the data. In the *retiring* phase, the new replicas serve reads. `pending.list` is whichever list
/// does not serve reads.
pub fn moves(ring: &Ring) -> String {
    let progress = moves::progress(ring);
    let mut text = format!(
        "{} of {} partitions to move ({} filling, {} retiring)",
        progress.left, progress.partitions, progress.filling, progress.retiring
    );
    for (partition, placement) in ring.partitions.iter().enumerate() {
        let Some(pending) = &placement.pending else { continue };
        let serving = member_names(ring, &placement.preference);
        let not_serving = member_names(ring, &pending.list);
        let since = placement.epoch;
        let _ = match pending.phase {
            Phase::Filling => {
                write!(text, "\n{partition:>6}  filling   {serving}  ->  {not_serving}  since epoch {since}")
            }
            Phase::Retiring => {
                write!(text, "\n{partition:>6}  retiring  {not_serving}  ->  {serving}  since epoch {since}")
            }
        };
    }
    text
}

/// Formats where a key is stored: its hash slot, token, partition, replicas, their hosts, and its fallbacks.
pub fn key_placement(resource: &Resource, ring: Ring, key: &str) -> anyhow::Result<String> {
    let view = RingView::new(ring).context("the ring document is corrupt")?;
    let token = view.token(key.as_bytes());
    let partition = view.partition(token);
    let placement = view.placement(partition).context("the ring document is corrupt")?;
    let mut text = format!(
        "slot {}, token {:#018x}, partition {partition}\npreference list: {}",
        token::slot(key.as_bytes()),
        token.0,
        member_names(view.ring(), &placement.preference)
    );
    let host = |&index: &MemberIndex| {
        let name = &view.member(index)?.name;
        Some(resource.status.locations.iter().find(|location| location.node == *name)?.host.as_str())
    };
    if let Some(hosts) = placement.preference.iter().map(host).collect::<Option<Vec<_>>>() {
        let _ = write!(text, "\nhosts: {}", hosts.join(", "));
    }
    if let Some(pending) = &placement.pending {
        let _ = write!(text, "\nmoving, also written to: {}", member_names(view.ring(), &pending.list));
    }
    let fallbacks: Vec<_> = view.fallbacks(partition).collect();
    let _ = write!(text, "\nfallbacks: {}", member_names(view.ring(), &fallbacks));
    Ok(text)
}

fn member_names(ring: &Ring, list: &[MemberIndex]) -> String {
    let name = |&index: &MemberIndex| ring.member(index).map_or_else(|| index.to_string(), |m| m.name.clone());
    let names: Vec<String> = list.iter().map(name).collect();
    if names.is_empty() { String::from("-") } else { names.join(", ") }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| String::from("-"), |value| value.to_string())
}

/// Returns a progress bar that is 40 characters wide. It is never full while partitions are left.
fn progress_bar(rebalance: &RebalanceStatus) -> String {
    let filled = rebalance.bytes_moved.saturating_mul(40) / rebalance.bytes_total.max(1);
    let filled = usize::try_from(filled).unwrap_or(0).min(if rebalance.partitions_left > 0 { 39 } else { 40 });
    format!("[{}{}]", "#".repeat(filled), ".".repeat(40 - filled))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixture;
    use serde_json::json;

    #[test]
    fn status_shows_rebalance_progress_and_waiting_reasons() {
        let [from, up_to, gap] = ["2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z", "2026-01-01T00:00:00Z"];
        let resource = fixture(
            5,
            json!({
                "phase": "Rebalancing", "readyReplicas": 5, "ring": {"epoch": 7, "members": 5, "partitions": 64},
                "rebalance": {"from": 3, "to": 5, "partitionsLeft": 12, "bytesMoved": 50, "bytesTotal": 100,
                              "bytesMinimum": 100, "bytesBefore": 0, "eta": "3s"},
                "conditions": [
                    {"type": "AuthRequired", "status": "False", "message": "everyone may do everything"},
                    {"type": "FaultTolerant", "status": "False", "message": "losing host a"},
                    {"type": "Balanced", "status": "True", "message": "even"},
                ],
                "backup": {"archive": {
                    "location": "s3://backups/demo", "since": from, "from": from, "upTo": up_to, "gapAt": gap,
                    "base": {"startedAt": up_to, "percent": 40, "bytes": 9},
                }},
                "sickNodes": [{"node": "demo-1", "reason": "SlowNetwork", "message": "its network is slow"}],
                "disks": [
                    {"node": "demo-0", "liveBytes": 1, "usedBytes": 30, "capacityBytes": 99, "leftoverBytes": 20},
                    {"node": "demo-1", "liveBytes": 1, "usedBytes": 10, "capacityBytes": 99},
                ],
                "waiting": ["demo-4 is copying 12 partitions"],
            }),
        );
        let text = status(&resource);
        assert!(text.starts_with("demo: Rebalancing, 5/5 nodes ready, ring epoch 7 with 5 members"), "{text}");
        assert!(text.contains("3 -> 5 nodes: 12 partitions left, 50 of 100 bytes moved"), "{text}");
        assert!(text.contains("[####################....................]"), "{text}");
        assert!(text.contains("\nleftovers: demo-0 still stores 20 bytes that have moved\narchive"), "{text}");
        assert!(text.contains("\nopen: everyone may do everything\n"), "{text}");
        assert!(text.contains("\nnot fault tolerant: losing host a\nwaiting"), "{text}");
        let archive =
            format!("restorable from {from} to {up_to}; last gap at {gap}; copying a base: 40%, 9 bytes\n");
        assert!(text.contains(&archive), "{text}");
        assert!(text.contains("\nsick: demo-1: its network is slow (SlowNetwork)\n"), "{text}");
        assert!(text.ends_with("waiting: demo-4 is copying 12 partitions"), "{text}");
    }

    #[test]
    fn status_leads_with_an_outage_and_shows_tenant_conflicts() {
        for (kind, reason, expected) in [
            ("Available", "PartitionsWithoutQuorum", "why\nopen: to all"),
            ("Available", "Restoring", "open: to all"),
            ("TenantsIsolated", "TenantRefused", "open: to all\ntenants: why"),
            ("TenantsIsolated", "TenantsOverlap", "open: to all\ntenants: why"),
            ("TenantsIsolated", "Other", "open: to all"),
        ] {
            let open = json!({"type": "AuthRequired", "status": "False", "message": "to all"});
            let condition = json!({"type": kind, "status": "False", "reason": reason, "message": "why"});
            let text = status(&fixture(3, json!({"conditions": [open, condition]})));
            assert_eq!(text.split_once('\n').unwrap().1, expected, "{reason}");
        }
    }

    #[test]
    fn rebalance_among_the_same_nodes_is_incomplete_while_partitions_are_left() {
        let done = RebalanceStatus { from: 3, to: 3, bytes_moved: 12, bytes_total: 10, ..Default::default() };
        assert!(format_rebalance(&done).ends_with("#]"));
        let text = format_rebalance(&RebalanceStatus { partitions_left: 2, ..done });
        assert!(text.starts_with("\nrebalance among 3 nodes: 2 partitions") && text.ends_with("#.]"), "{text}");
    }
}
