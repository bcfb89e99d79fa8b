//! Groups the moves of a rebalance into *waves*.
//!
//! A moving partition is slower for clients, because it has two lists, so few partitions should move at a time.
//! But every epoch ends all read leases and interrupts garbage collection, so there should be few epochs. Each
//! *receiver*, a member that must copy partitions, therefore gets [`WAVE_SECONDS`] of work. When half of the
//! receivers have done that much work, a single epoch switches reads to the new lists of all filled partitions,
//! and gives every receiver more work.
//!
//! A partition that has lost a replica does not wait for a wave.

use super::{Decision, PartitionSizes, Reports, report_of};
use crate::preference::MemberIndex;
use crate::ring::{Ring, must_sync};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const WAVE_SECONDS: u64 = 30;
/// If a receiver's moves stall, it gets other partitions to copy, until its stalled moves add up to this many
/// waves.
const STALLED_WAVES_MAX: u64 = 3;
/// A wave is sized by the receiver's measured rate, up to this multiple of the rate limit. A receiver that already
/// has the data syncs faster than the rate limit, but may lack the data of its next partitions.
const SPEEDUP_MAX: u64 = 16;
/// Maximum number of partitions that move concurrently. A moving partition has two lists, and the document must fit in a
/// `ConfigMap`.
const MOVING_MAX: usize = 4096;

/// Given the desired list and the safe transition of each partition, postpones the starts and switches that belong to a later wave.
pub(super) fn postpone(ring: &Ring, reports: &Reports, wanted: &[Vec<MemberIndex>], decisions: &mut [Decision]) {
    let wave = Wave { ring, reports, wanted, sizes: PartitionSizes::new(ring, reports) };
    let may_wait = |partition: usize| !wave.has_lost_replica(partition);
    let with = |decision| -> Vec<usize> { (0..decisions.len()).filter(|&at| decisions[at] == decision).collect() };
    let mut steps = with(Decision::SwitchReads);
    let starts = wave.by_urgency(with(Decision::Start));
    let [copying, stalled, filled] =
        [State::Copying, State::Stalled, State::Filled].map(|state| wave.bytes_in(state, decisions));
    let reaches = |totals: &BTreeMap<MemberIndex, u64>, waves: u64, member| {
        totals.get(&member).is_some_and(|&bytes| bytes / waves >= wave.bytes_for(member))
    };

    let mut moving = ring.partitions.iter().filter(|placement| placement.pending.is_some()).count();
    let mut planned = copying.clone();
    for partition in starts {
        let is_busy = |member| reaches(&planned, 1, member) || reaches(&stalled, STALLED_WAVES_MAX, member);
        if moving >= MOVING_MAX || (may_wait(partition) && wave.receivers(partition).any(is_busy)) {
            decisions[partition] = Decision::Stay;
            continue;
        }
        moving += 1;
        steps.push(partition);
        for member in wave.receivers(partition) {
            let bytes = planned.entry(member).or_default();
            *bytes = bytes.saturating_add(wave.sizes.0[partition]);
        }
    }

    // A receiver may have more than one wave of work, for example because it is slower than expected.
    let unfinished: BTreeSet<MemberIndex> =
        copying.into_keys().filter(|&member| !reaches(&filled, 1, member)).collect();
    // A receiver is not waiting for an epoch if its partitions are waiting for another receiver.
    let awaited =
        steps.iter().filter(|&&partition| !wave.receivers(partition).any(|member| unfinished.contains(&member)));
    let waiting: BTreeSet<MemberIndex> = awaited.flat_map(|&partition| wave.receivers(partition)).collect();
    if waiting.len() < unfinished.len() && steps.iter().copied().all(may_wait) {
        steps.into_iter().for_each(|partition| decisions[partition] = Decision::Stay);
    }
}

/// The state of a move for one of its receivers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Copying,
    /// The receiver has failed to copy the partition, or does not respond.
    Stalled,
    /// All receivers have the partition.
    Filled,
}

struct Wave<'a> {
    ring: &'a Ring,
    reports: &'a Reports,
    wanted: &'a [Vec<MemberIndex>],
    sizes: PartitionSizes,
}

impl Wave<'_> {
    /// Returns the members that must copy a partition before its desired list can serve reads.
    fn receivers(&self, partition: usize) -> impl Iterator<Item = MemberIndex> {
        let serving = &self.ring.partitions[partition].preference;
        let wanted = &self.wanted[partition];
        wanted.iter().copied().filter(move |&member| must_sync(serving, wanted, member))
    }

    /// Returns how many bytes a member is expected to copy in one wave.
    fn bytes_for(&self, member: MemberIndex) -> u64 {
        let limit = self.ring.copy_bytes_per_second;
        let measured =
            report_of(self.ring, self.reports, member).and_then(|report| report.synced_bytes_per_second);
        measured.unwrap_or(limit).min(limit.saturating_mul(SPEEDUP_MAX)).saturating_mul(WAVE_SECONDS)
    }

    /// Returns the size of each receiver's moves in a state. Receivers without such moves are omitted.
    fn bytes_in(&self, state: State, decisions: &[Decision]) -> BTreeMap<MemberIndex, u64> {
        self.sizes.by_member(decisions.iter().enumerate().map(|(partition, &decision)| {
            self.receivers(partition)
                .filter(|&member| self.state(partition, decision, member) == Some(state))
                .collect()
        }))
    }

    fn state(&self, partition: usize, decision: Decision, receiver: MemberIndex) -> Option<State> {
        let placement = &self.ring.partitions[partition];
        match decision {
            Decision::SwitchReads => Some(State::Filled),
            Decision::Redirect => Some(State::Copying),
            Decision::Stay if placement.must_sync(receiver) => {
                match report_of(self.ring, self.reports, receiver) {
                    Some(report) if report.has_synced(partition, placement.epoch) => None,
                    Some(report) if !report.stalled.contains(&u32::try_from(partition).ok()?) => {
                        Some(State::Copying)
                    }
                    _ => Some(State::Stalled),
                }
            }
            _ => None,
        }
    }

    fn has_lost_replica(&self, partition: usize) -> bool {
        self.ring.lost_replicas(&self.ring.partitions[partition]) > 0
    }

    /// Sorts moves by urgency. First come the moves that replace a lost replica, and then the moves that spread
    /// replicas over more zones or hosts. The remaining order depends on the member that gives up the partition:
    /// first a member that is down, and then the member that stores the most data after the earlier moves.
    fn by_urgency(&self, partitions: Vec<usize>) -> Vec<usize> {
        let domains = |list: &[MemberIndex]| {
            let members = list.iter().filter_map(|&member| self.ring.member(member));
            let (zones, hosts): (BTreeSet<_>, BTreeSet<_>) =
                members.map(|member| (&member.zone, &member.host)).unzip();
            (zones.len(), hosts.len())
        };
        let stored =
            |member| report_of(self.ring, self.reports, member).map_or(u64::MAX, |report| report.serving_bytes);
        let mut remaining = BTreeMap::new();
        let mut ranked = BTreeSet::new();
        for partition in partitions {
            let serving = &self.ring.partitions[partition].preference;
            let wanted = &self.wanted[partition];
            let mut fullest = 0;
            for &donor in serving.iter().filter(|member| !wanted.contains(member)) {
                let bytes = remaining.entry(donor).or_insert_with(|| stored(donor));
                fullest = fullest.max(*bytes);
                *bytes = bytes.saturating_sub(self.sizes.0[partition]);
            }
            let urgency = (self.has_lost_replica(partition), domains(wanted) > domains(serving), fullest);
            ranked.insert((Reverse(urgency), partition));
        }
        ranked.into_iter().map(|(_, partition)| partition).collect()
    }
}
