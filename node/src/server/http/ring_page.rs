//! The web page that draws the ring, and the JSON that it displays.

use annulus_proto::v1::{NodeStatistics, PodLocation};
use annulus_redis::clients::statistics::BUCKET_MICROS;
use annulus_redis::store::Overview;
use dynamo::availability::Availability;
use dynamo::moves;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, MemberState, Phase, Ring, RingView};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the page, which polls the ring every second. Its scripts share one scope.
pub(super) fn html() -> axum::response::Html<&'static str> {
    axum::response::Html(concat!(
        "<!doctype html><html lang='en'><meta charset='utf-8'><title>Annulus ring</title>",
        "<meta name='viewport' content='width=device-width, initial-scale=1'><style>",
        include_str!("page/style.css"),
        "</style>",
        include_str!("page/body.html"),
        "<script type='module'>",
        include_str!("page/elements.js"),
        include_str!("page/figures.js"),
        include_str!("page/ring.js"),
        include_str!("page/walk.js"),
        include_str!("page/nodes.js"),
        include_str!("page/latency.js"),
        include_str!("page/top.js"),
        include_str!("page/main.js"),
        "</script></html>",
    ))
}

/// The data that the page displays.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct RingPage {
    /// The name of the node that serves the page.
    node: String,
    /// The ring's version, or zero if this node has no ring yet.
    epoch: u64,
    partitions: usize,
    /// n, r and w.
    quorums: [u8; 3],
    sloppy: bool,
    members: Vec<MemberRow>,
    /// The owner of each partition, as an index into `members`.
    owners: Vec<usize>,
    /// The partitions that are moving, in ascending order.
    moving: Vec<usize>,
    /// The partitions that lack a quorum without the members that are down, in ascending order.
    without_quorum: Vec<usize>,
    /// The upper bounds of all but the last of `MemberStats::latency_buckets`.
    latency_bounds_micros: &'static [u64],
    flows: Vec<Flow>,
    rebalance: Option<Rebalance>,
}

#[derive(Debug, PartialEq, Serialize)]
struct MemberRow {
    name: String,
    address: String,
    host: Option<String>,
    zone: Option<String>,
    state: &'static str,
    /// Whether the node that serves the page can reach this member.
    reachable: bool,
    /// Whether the member has lost its data, or is unreachable and has sent no statistics.
    down: bool,
    /// The faults that the member has found in itself: a message for each reason.
    symptoms: BTreeMap<String, String>,
    /// Number of partitions whose preference list starts with this member.
    owned: usize,
    /// Number of partitions of which this member is a replica, including those that are moving to it or away from it.
    #[serde(rename = "held")]
    stored: usize,
    /// The member's statistics, or `None` if it did not respond in time.
    #[serde(rename = "figures")]
    stats: Option<MemberStats>,
}

#[derive(Debug, PartialEq, Serialize)]
struct MemberStats {
    keys: u64,
    bytes: u64,
    hints: u64,
    /// Bytes that the member has received in rebalances since it started.
    moved_bytes: u64,
    disk_free: u64,
    disk_total: u64,
    /// Client requests since the member started.
    requests: Option<u64>,
    /// A histogram of their durations, without blocking commands.
    latency_buckets: Vec<u64>,
}

/// Partitions that are being copied from one member to another. `from` and `to` are indexes into `RingPage::members`.
#[derive(Debug, PartialEq, Serialize)]
struct Flow {
    from: usize,
    to: usize,
    partitions: usize,
}

/// Progress of a rebalance, counted in partition copies.
#[derive(Debug, PartialEq, Serialize)]
struct Rebalance {
    /// The epoch in which the rebalance started, which identifies it.
    target_epoch: u64,
    copies: usize,
    copies_left: usize,
}

/// Describes the ring as this node sees it, with the statistics of the nodes that have responded.
pub(super) fn describe(
    view: Option<&RingView>,
    overview: &Overview,
    stats: &[NodeStatistics],
    locations: &[PodLocation],
) -> RingPage {
    let Some(view) = view else { return RingPage::default() };
    let ring = view.ring();
    let owners = ring.owners();
    let row = |member: &Member| {
        let stats = stats.iter().find(|stats| stats.incarnation.as_ref() == member.incarnation.as_bytes());
        let reachable = !overview.unreachable.contains(&member.name);
        // Prefer the location that the operator has reported. The ring records a host or zone only if placement
        // depends on it, and the pod may have moved since.
        let location = locations.iter().find(|location| location.pod == member.name);
        let known = |name: &String| (!name.is_empty()).then(|| name.clone());
        let symptoms = stats.into_iter().flat_map(|stats| &stats.symptoms);
        MemberRow {
            name: member.name.clone(),
            address: member.client_address.clone(),
            host: location.and_then(|location| known(&location.host)).or_else(|| member.host.clone()),
            zone: location.and_then(|location| known(&location.zone)).or_else(|| member.zone.clone()),
            state: match member.state {
                MemberState::Joining => "joining",
                MemberState::Active => "serving",
                MemberState::Leaving => "leaving",
            },
            reachable,
            down: member.gone || (!reachable && stats.is_none()),
            symptoms: symptoms.map(|symptom| (symptom.reason.clone(), symptom.message.clone())).collect(),
            owned: owners.iter().filter(|&&owner| owner == member.index).count(),
            stored: ring.assigned_partitions(member.index),
            stats: stats.map(MemberStats::from),
        }
    };
    let members: Vec<MemberRow> = ring.members.iter().map(row).collect();
    // The ring counts copies as done only when their whole wave is complete. To show progress within a wave,
    // subtract the copies that the nodes report. The wave's last copy is not subtracted: it counts only when the
    // wave is complete.
    let flows = flows(ring);
    let wave_copies: usize = flows.iter().map(|flow| flow.partitions).sum();
    let copied: usize = stats.iter().map(|stats| stats.copied_partitions as usize).sum();
    let copies_left =
        moves::progress(ring).replica_moves_left.saturating_sub(copied.min(wave_copies.saturating_sub(1)));
    RingPage {
        node: overview.name.clone(),
        epoch: ring.epoch,
        partitions: ring.partitions.len(),
        quorums: [ring.quorums.n, ring.quorums.r, ring.quorums.w],
        sloppy: ring.quorums.sloppy,
        owners: owners.iter().map(|&owner| position(ring, owner)).collect(),
        moving: (0..ring.partitions.len()).filter(|&index| ring.partitions[index].pending.is_some()).collect(),
        without_quorum: without_quorum(ring, &members),
        latency_bounds_micros: &BUCKET_MICROS,
        members,
        flows,
        rebalance: ring.target.as_ref().map(|target| Rebalance {
            target_epoch: target.epoch,
            copies: usize::try_from(target.replica_moves).unwrap_or(usize::MAX),
            copies_left,
        }),
    }
}

/// Returns a member's index in `RingPage::members`.
pub(super) fn position(ring: &Ring, index: MemberIndex) -> usize {
    ring.members.binary_search_by_key(&index, |member| member.index).unwrap_or(0)
}

fn without_quorum(ring: &Ring, rows: &[MemberRow]) -> Vec<usize> {
    let down: BTreeSet<MemberIndex> =
        ring.members.iter().zip(rows).filter(|(_, row)| row.down).map(|(member, _)| member.index).collect();
    if down.is_empty() {
        return Vec::new();
    }
    let mut partitions: Vec<usize> = Availability::of(ring).without_quorum(&down).collect();
    partitions.sort_unstable();
    partitions
}

impl From<&NodeStatistics> for MemberStats {
    fn from(stats: &NodeStatistics) -> Self {
        Self {
            keys: stats.keys,
            bytes: stats.bytes,
            hints: stats.hints,
            moved_bytes: stats.moved_bytes,
            disk_free: stats.disk_bytes_free,
            disk_total: stats.disk_bytes_total,
            requests: stats.requests,
            latency_buckets: stats.latency_buckets.clone(),
        }
    }
}

/// Counts the partitions that are being copied between each pair of members.
///
/// The page shows each copy as coming from the member that the new replica replaces. If the new replica replaces no member, the
/// copy comes from the partition's owner.
fn flows(ring: &Ring) -> Vec<Flow> {
    let mut counts: BTreeMap<(MemberIndex, MemberIndex), usize> = BTreeMap::new();
    for placement in &ring.partitions {
        // `pending` is the new preference list while the data is being copied (`Filling`), and the old list afterwards (`Retiring`).
        let Some(filling) = placement.pending.as_ref().filter(|pending| pending.phase == Phase::Filling) else {
            continue;
        };
        let old = &placement.preference;
        let mut replaced = old.iter().filter(|member| !filling.list.contains(member));
        for &to in filling.list.iter().filter(|member| !old.contains(member)) {
            if let Some(&from) = replaced.next().or(old.first()) {
                *counts.entry((from, to)).or_default() += 1;
            }
        }
    }
    counts
        .into_iter()
        .map(|((from, to), partitions)| Flow { from: position(ring, from), to: position(ring, to), partitions })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::ring::{PendingReplicas, Placement, Quorums};
    use uuid::Uuid;

    fn ring() -> Ring {
        let member = |index: u16| Member {
            index: MemberIndex(index),
            incarnation: Uuid::from_u128(u128::from(index)),
            name: format!("demo-{index}"),
            ..Member::default()
        };
        let settled = Placement { preference: vec![MemberIndex(2), MemberIndex(4)], pending: None, epoch: 1 };
        Ring {
            quorums: Quorums { n: 2, r: 1, w: 1, sloppy: true },
            members: [2, 4, 7].map(member).into(),
            partitions: vec![settled; 16],
            ..Ring::default()
        }
    }

    fn moving(phase: Phase, list: &[u16]) -> Option<PendingReplicas> {
        Some(PendingReplicas { phase, list: list.iter().copied().map(MemberIndex).collect() })
    }

    #[test]
    fn flow_starts_at_the_replaced_member_or_else_at_the_owner() {
        let mut ring = ring();
        ring.partitions[0].pending = moving(Phase::Filling, &[2, 7]);
        ring.partitions[1].pending = moving(Phase::Filling, &[7, 2]);
        ring.partitions[2].pending = moving(Phase::Filling, &[2, 4, 7]);
        ring.partitions[3].pending = moving(Phase::Retiring, &[2, 7]);
        // The members 2, 4 and 7 are at the positions 0, 1 and 2.
        let flow = |from, to, partitions| Flow { from, to, partitions };
        assert_eq!(flows(&ring), [flow(0, 2, 1), flow(1, 2, 2)]);
    }

    #[test]
    fn stats_are_matched_to_members_by_incarnation() {
        let view = RingView::new(ring()).unwrap();
        let stats_of = |number: u128, keys| NodeStatistics {
            incarnation: bytes::Bytes::copy_from_slice(Uuid::from_u128(number).as_bytes()),
            keys,
            ..NodeStatistics::default()
        };
        let page = describe(Some(&view), &Overview::default(), &[stats_of(4, 44), stats_of(5, 55)], &[]);
        let keys: Vec<_> = page.members.iter().map(|row| row.stats.as_ref().map(|stats| stats.keys)).collect();
        assert_eq!(keys, [None, Some(44), None]);
        assert_eq!(describe(None, &Overview::default(), &[], &[]), RingPage::default());
    }

    #[test]
    fn partitions_are_listed_with_their_owners_moves_and_lost_quorums() {
        let mut ring = ring();
        ring.partitions[1].pending = moving(Phase::Filling, &[4, 2]);
        ring.partitions[3].preference = vec![MemberIndex(7), MemberIndex(4)];
        ring.partitions[9].preference = vec![MemberIndex(2), MemberIndex(7)];
        let overview = Overview { unreachable: ["demo-7".into()].into(), ..Overview::default() };
        let page = describe(RingView::new(ring).as_ref(), &overview, &[], &[]);
        assert_eq!(page.owners[..5], [0, 0, 0, 2, 0]);
        assert_eq!((page.moving, page.without_quorum), (vec![1], vec![3, 9]));
    }

    #[test]
    fn reported_locations_take_precedence_over_the_ring() {
        let mut ring = ring();
        for member in &mut ring.members[..2] {
            (member.host, member.zone) = (Some("old".into()), Some("a".into()));
        }
        let moved = PodLocation { pod: "demo-2".into(), host: "new".into(), zone: String::new() };
        let page = describe(RingView::new(ring).as_ref(), &Overview::default(), &[], &[moved]);
        let shown: Vec<_> = page.members.iter().map(|row| (row.host.as_deref(), row.zone.as_deref())).collect();
        assert_eq!(shown, [(Some("new"), Some("a")), (Some("old"), Some("a")), (None, None)]);
    }
}
