//! One round of the archiver: polls the members, takes a cut, reads the changed keys, and commits them as a segment.

use super::bucket::Archive;
use super::bundle::BundleWriter;
use super::completeness::{Coverage, Poll, Statuses, Verdict};
use super::logs::KeyLogs;
use super::segment::{Base, Loss, Segment};
use super::settings::{Options, millis};
use crate::Error;
use crate::cluster::SnapshotStep;
use crate::cut::{NOT_CAUSAL_WARNING, Plan, Taken};
use crate::reader::{no_ring_error, span_slots};
use crate::replicas::PendingHints;
use crate::snapshots::{Members, Snapshots, gather};
use annulus_redis::dataset::merge_flush_times;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use dynamo::token::Token;
use futures::future::try_join_all;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Memory for the names of changed keys. If a round has more, a key may be stored repeatedly, with the same object.
const KEYS_BYTES_MAX: usize = 32 << 20;
/// Memory that each of those keys needs in addition to its name.
const KEY_OVERHEAD_BYTES: usize = 96;
/// Maximum number of keys that are requested at a time. Even the longest keys then fit in a message.
const FETCH_KEYS_MAX: usize = 512;
/// The keys are counted when a base is complete, and after this many rounds.
const COUNT_ROUNDS: u64 = 6;
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node's clock is ignored if it is further than this from the median.
const CLOCK_DEVIATION_MS_MAX: u64 = 1000;

/// Runs the round after `previous`, and returns the new segment. If another archiver has committed that segment
/// first, returns that archiver's segment. `copied` is a base that has been copied completely, if any.
pub(super) async fn run(
    cluster: &dyn KeyLogs,
    archive: &Archive,
    previous: &Segment,
    copied: Option<Base>,
    options: &Options,
) -> Result<Segment, Error> {
    let time_ms = cluster.now_ms();
    let started = Instant::now();
    let view = cluster.ring().ok_or_else(no_ring_error)?;
    let ring = view.ring();
    let coverage = &previous.coverage_for(ring.cluster);
    let statuses = poll_members(cluster, &view, coverage).await?;
    let poll = Poll { previous: coverage, ring, statuses: &statuses };
    let number = previous.number + 1;
    let mut segment = Segment { cluster: ring.cluster, level: ring.level, ..previous.successor(time_ms, options) };
    let mut writer =
        BundleWriter::new(archive.segment_file(number), options.recipient).with_uploads(options.workers);
    let responsive: Members = statuses.keys().copied().collect();
    match poll.verdict(&responsive) {
        Verdict::Incomplete(members) => {
            let name = |id| ring.member_by_incarnation(id).map_or("a former member", |member| &member.name);
            let names = members.into_iter().map(name).collect::<Vec<_>>().join(", ");
            let why = "the archive is paused, because these nodes are unreachable, await hints or have lost their key logs";
            return Err(Error::Cluster(format!("{why}: {names}")));
        }
        Verdict::Gap => {
            segment.gap = number;
            segment.gap_ms = time_ms;
            segment.cut_ms = cluster.now_ms();
            segment.coverage = poll.after_gap();
            segment.keys = None;
            segment.is_causal = false;
            if poll.may_have_lost_keys() && segment.loss.is_none_or(|loss| !loss.is_reported) {
                segment.loss = Some(Loss { at_ms: time_ms, is_reported: false });
            }
            // A rollback may have undone a flush. The next round reads the times again.
            segment.flushed_until.clear();
        }
        Verdict::Complete => {
            let (snapshots, taken) =
                take_cut(cluster, poll, &plan_cut(&view, &statuses), previous, options).await?;
            segment.cut_ms = cluster.now_ms();
            segment.record_cut(snapshots.cut.is_causal, taken.len() < responsive.len());
            apply_node_clocks(&mut segment, &taken, started);
            let participants = taken.into_keys().collect();
            let workers = options.workers.max(1);
            let round = Round { cluster, poll, snapshots, participants, workers, writer: Mutex::new(&mut writer) };
            let read = round.read_changes(&mut segment).await;
            round.snapshots.request_until(cluster, &round.participants, SnapshotStep::Release, |_| true).await;
            if let Err(error) = read {
                writer.discard().await;
                return Err(error);
            }
        }
    }
    if copied.is_some() || number.is_multiple_of(COUNT_ROUNDS) {
        segment.keys = timeout(COUNT_TIMEOUT, cluster.count_keys()).await.ok().flatten().or(segment.keys);
    }
    let header = |bytes| {
        segment.bytes_since_base += bytes;
        segment.update_bases(
            copied,
            span_slots(statuses.values().map(|status| status.member.bytes).sum()),
            options,
        );
        segment
    };
    Ok(writer.commit(header).await?.0)
}

/// Polls the members. A slow member is left out if the others suffice, so that it does not prolong the pause of the cut.
async fn poll_members(
    cluster: &dyn KeyLogs,
    view: &Arc<RingView>,
    previous: &Coverage,
) -> Result<Statuses, Error> {
    let ring = view.ring();
    if !ring.policy.key_log {
        let why = "the nodes do not log changed keys; that requires spec.backup.continuous or `dev --key-log`";
        return Err(Error::Cluster(why.to_owned()));
    }
    let request = |index| async move {
        let member = view.member(index)?;
        let status = cluster.poll_log(view, index, previous.cursor(member.incarnation), previous.epoch).await;
        status.inspect_err(|error| tracing::debug!(member.name, error, "a poll failed")).ok()
    };
    let is_enough = |statuses: &Statuses| {
        suffice(Poll { previous, ring, statuses }, &plan_cut(view, statuses), &statuses.keys().copied().collect())
    };
    let members = ring.members.iter().filter(|member| !member.gone).map(|member| member.index).collect();
    let statuses = gather(&members, request, is_enough).await;
    if let Some((&member, _)) = statuses.iter().find(|(_, status)| status.member.epoch != ring.epoch) {
        // This request also fetches the member's ring.
        let _ = cluster.member_status(member).await;
        return Err(Error::Cluster(String::from("the ring has changed during a round")));
    }
    Ok(statuses)
}

fn plan_cut(view: &Arc<RingView>, statuses: &Statuses) -> Snapshots {
    let mut hints = PendingHints::default();
    for member in &view.ring().members {
        statuses
            .get(&member.index)
            .into_iter()
            .for_each(|status| hints.record(member.incarnation, &status.member));
    }
    Snapshots::new(view.clone(), hints)
}

/// Takes a cut among the members that have responded to the poll. See `cut.rs`.
async fn take_cut(
    cluster: &dyn KeyLogs,
    poll: Poll<'_>,
    planned: &Snapshots,
    previous: &Segment,
    options: &Options,
) -> Result<(Snapshots, Taken), Error> {
    let plan = Plan {
        cluster,
        participants: &poll.statuses.keys().copied().collect(),
        steps: [SnapshotStep::PauseForArchive, SnapshotStep::TakeForArchive],
        holds_max: if options.holds_writes { previous.holds_max() } else { 0 },
        is_enough: |members: &Members| suffice(poll, planned, members),
    };
    let why = "the archive is paused, because too few replicas could take a snapshot";
    let (snapshots, taken) = plan.execute(planned).await.ok_or_else(|| Error::Cluster(why.to_owned()))?;
    if plan.holds_max > 0 && previous.is_causal && !snapshots.cut.is_causal {
        tracing::warn!("{NOT_CAUSAL_WARNING}");
    }
    Ok((snapshots, taken))
}

/// Moves a segment's `time_ms` back and its `cut_ms` forward, so that their guarantees also hold by the
/// participants' clocks. The vote on the archiver's clock is not precise enough for this, because it tolerates a
/// difference that is longer than a cut. `started` is the start of the round.
fn apply_node_clocks(segment: &mut Segment, taken: &Taken, started: Instant) {
    // A node has read its clock after its snapshot, and before its reply arrived.
    let readings = taken.values().map(|(reply, arrived)| (reply.now_ms, millis(*arrived - started) + 1));
    let mut readings: Vec<_> = readings.collect();
    readings.sort_unstable();
    let Some(&(median_ms, _)) = readings.get(readings.len() / 2) else { return };
    readings.retain(|(now_ms, _)| now_ms.abs_diff(median_ms) <= CLOCK_DEVIATION_MS_MAX);
    // This recovery point includes all writes of the previous one, so `time_ms` need not move back beyond the
    // previous `time_ms`.
    let time_ms_min = segment.previous_ms.min(segment.time_ms);
    for (now_ms, elapsed_ms) in readings {
        segment.time_ms = segment.time_ms.min(now_ms.saturating_sub(elapsed_ms)).max(time_ms_min);
        segment.cut_ms = segment.cut_ms.max(now_ms);
    }
}

/// Whether the logs of `members` list every changed key, and their snapshots have the newest object of each key.
fn suffice(poll: Poll<'_>, snapshots: &Snapshots, members: &Members) -> bool {
    poll.verdict(members) == Verdict::Complete && snapshots.has_read_quorums(members)
}

struct Round<'a> {
    cluster: &'a dyn KeyLogs,
    poll: Poll<'a>,
    snapshots: Snapshots,
    participants: Members,
    /// Number of concurrent fetches.
    workers: usize,
    writer: Mutex<&'a mut BundleWriter>,
}

impl Round<'_> {
    async fn read_changes(&self, segment: &mut Segment) -> Result<(), Error> {
        let mut keys = HashSet::new();
        let mut keys_bytes = 0;
        let mut seen = BTreeMap::new();
        let mut positions: Vec<_> =
            self.participants.iter().map(|&member| (member, self.poll.start_of(member))).collect();
        // Read the logs side by side, because replicas list the same keys at about the same time.
        while !positions.is_empty() {
            let pages = positions.drain(..).map(async |(member, position)| {
                let page = self.cluster.read_log(member, self.snapshots.cut.id, position).await;
                page.map(|page| (member, page)).map_err(|why| self.read_error(member, &why))
            });
            let pages = try_join_all(pages).await?;
            for (member, page) in pages {
                positions.extend(page.next.map(|next| (member, next)));
                seen.insert(member, page.end);
                merge_flush_times(&mut segment.flushed_until, &page.flushed_until);
                for key in page.keys {
                    if !keys.contains(&key) {
                        keys_bytes += key.len() + KEY_OVERHEAD_BYTES;
                        keys.insert(Bytes::copy_from_slice(&key));
                    }
                }
            }
            if keys_bytes >= KEYS_BYTES_MAX || positions.is_empty() {
                segment.newest_write = segment.newest_write.max(self.copy(keys.drain().collect()).await?);
                keys_bytes = 0;
            }
        }
        segment.coverage = self.poll.after_round(&seen, segment.time_ms, segment.cut_ms);
        Ok(())
    }

    /// Adds an entry for each key to the segment. Returns the highest timestamp among them.
    async fn copy(&self, keys: Vec<Bytes>) -> Result<u64, Error> {
        let mut keys: Vec<_> = keys.into_iter().map(|key| (self.snapshots.view.token(&key), key)).collect();
        // Nodes store keys in this order.
        keys.sort_unstable();
        let groups =
            &parking_lot::Mutex::new(keys.chunks(keys.len().div_ceil(self.workers).clamp(1, FETCH_KEYS_MAX)));
        let workers = (0..self.workers).map(|_| async move {
            let mut newest_write = 0;
            let next_group = || groups.lock().next();
            while let Some(group) = next_group() {
                newest_write = newest_write.max(self.copy_group(group).await?);
            }
            Ok::<_, Error>(newest_write)
        });
        Ok(try_join_all(workers).await?.into_iter().max().unwrap_or(0))
    }

    /// Like `copy`, with at most one page from each participant in memory.
    async fn copy_group(&self, mut rest: &[(Token, Bytes)]) -> Result<u64, Error> {
        let mut newest_write = 0;
        while !rest.is_empty() {
            let fetched = self.fetch(rest).await?;
            let mut writer = self.writer.lock().await;
            for ((_, key), copies) in rest.iter().zip(&fetched) {
                let objects = copies.iter().cloned().map(Object::decode);
                let merged = objects.reduce(|merged, object| Ok(merged?.merge(&object?))).transpose();
                let merged = merged
                    .map_err(|error| Error::Cluster(format!("the object of a key is corrupt: {error}")))?
                    .unwrap_or_default();
                newest_write = newest_write.max(merged.max_timestamp().unwrap_or_default().0);
                let encoded = match &copies[..] {
                    _ if !merged.exists_at(0) => Bytes::new(),
                    [only] => only.clone(),
                    _ => merged.encode(),
                };
                writer.add(key, &encoded).await?;
            }
            rest = &rest[fetched.len()..];
        }
        Ok(newest_write)
    }

    /// Returns the distinct copies of the first keys. It reads every participant that serves a key, because a transaction that commits
    /// during the cut may be in only one snapshot.
    async fn fetch(&self, keys: &[(Token, Bytes)]) -> Result<Vec<Vec<Bytes>>, Error> {
        let view = &self.snapshots.view;
        let mut wanted = BTreeMap::<MemberIndex, Vec<usize>>::new();
        for (index, &(token, _)) in keys.iter().enumerate() {
            let placement = view.placement(view.partition(token)).ok_or_else(no_ring_error)?;
            for &member in self.participants.iter().filter(|&&member| placement.serves(member)) {
                wanted.entry(member).or_default().push(index);
            }
        }
        let replies = wanted.iter().map(async |(&member, indexes)| {
            let keys = indexes.iter().map(|&index| keys[index].1.clone()).collect();
            match self.cluster.read_objects(member, self.snapshots.cut.id, keys).await {
                Ok(objects) if objects.is_empty() => Err(self.read_error(member, "its reply is empty")),
                reply => reply.map_err(|why| self.read_error(member, &why)),
            }
        });
        let mut copies = vec![Vec::new(); keys.len()];
        let mut complete = keys.len();
        for (indexes, objects) in wanted.values().zip(try_join_all(replies).await?) {
            complete = indexes.get(objects.len()).map_or(complete, |&unanswered| complete.min(unanswered));
            for (&index, object) in indexes.iter().zip(objects) {
                if !object.is_empty() && !copies[index].contains(&object) {
                    copies[index].push(object);
                }
            }
        }
        copies.truncate(complete);
        Ok(copies)
    }

    fn read_error(&self, member: MemberIndex, why: &str) -> Error {
        let name = self.snapshots.view.member(member).map_or("?", |member| &member.name);
        Error::Cluster(format!("cannot read the changes from {name}: {why}"))
    }
}
