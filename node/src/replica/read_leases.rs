//! Read leases (Gray and Cheriton, SOSP 1989), which let one replica serve reads locally, without a quorum or a leader.
//!
//! One replica of a hash slot, the *reader*, serves reads from its local copy while it holds a lease from another replica, the
//! *grantor*. During the lease, no write to the slot is acknowledged until the reader has it. The grantor first registers the
//! lease for the slot, and only then compares its checksum with the reader's. So every write that the grantor acknowledges either
//! was covered by the comparison, or arrived after the registration. In the second case, the grantor's reply names the reader,
//! and the coordinator waits for the reader too.
//!
//! A reader has one lease per grantor, which covers all slots whose checksums matched. The lease expires earlier for the reader
//! than for the grantor, so clocks may have any offset, and their rates may differ by 5%. A lease that is granted after the
//! previous one has expired gets a new ID, which invalidates all earlier comparisons.
//!
//! The reader is the first reachable replica, and the grantor is the replica that it would query in a quorum read. One request
//! covers thousands of slots. While any of them is being read, the reader renews the lease every 200 ms. A reader that delays
//! writes loses the lease for the slot; if it does not respond, the lease expires after 360 ms. A node waits that long before it
//! serves after a start, and before it reports a new ring to the operator, so that no lease outlives the preference lists under
//! which it was granted.

use crate::fault_injection;
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a reader relies on a lease, measured from when it sent the request.
const RELIED_ON: Duration = Duration::from_millis(300);
/// How long the grantor honors a lease, measured from when it granted it.
pub const READ_LEASE_TERM: Duration = Duration::from_millis(360);
/// How long a reader is denied leases after it has failed to respond in time, for example because of a slow disk.
const PAUSE: Duration = Duration::from_secs(1);
/// Interval between renewals, while the reader is serving reads under the lease.
const RENEWED_AFTER: Duration = Duration::from_millis(200);
/// Delay before retrying a rejected renewal while the lease is still valid, since the rejection may be transient.
const RETRIED_AFTER: Duration = Duration::from_millis(20);

/// The low 64 bits of a node's incarnation.
pub type NodeId = u64;

/// The leases that a node has granted, and those that it holds.
#[derive(Default)]
pub struct ReadLeases {
    granted: Mutex<FxHashMap<NodeId, Granted>>,
    held: Mutex<Held>,
}

/// A lease that this node has granted to a reader.
struct Granted {
    id: u64,
    until: Instant,
    slots: SlotSet,
    /// Number of revocations in progress, each for one slot. The lease is not renewed while there are any.
    revoking: usize,
}

/// The leases that this node holds, one per grantor. A linear search is sufficient, because only nodes that share slots with it
/// are grantors.
#[derive(Default)]
struct Held(Vec<Lease>);

struct Lease {
    grantor: NodeId,
    id: u64,
    until: Instant,
    /// The earliest time for the next request to the grantor.
    renewal: Instant,
    /// Until this time, a second lease miss triggers a request to the grantor. A single read does not justify a comparison.
    missed_until: Instant,
    /// Whether reads have missed the lease since slots were last compared.
    is_any_missing: bool,
    /// The number of reachable peers at the last comparison. If it changes, this node may be the reader of different slots.
    peers_up: usize,
    slots: SlotSet,
    here: Here,
    question: Question,
}

/// The last lease request that was sent to a grantor.
struct Question {
    at: Instant,
    /// The slots that the grantor was asked to compare, minus those that have been dropped since.
    slots: SlotSet,
    here: Here,
}

/// The reader's local state when slots were compared. A lease is valid only while this state is unchanged; otherwise the slots
/// must be compared again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Here {
    /// The epoch of the current ring.
    pub epoch: u64,
    /// The number of failed commits. Another failure may roll back data that was part of the comparison.
    pub failed_commits: u64,
}

/// The lease status of a hash slot: whether this node may serve reads locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alone {
    /// There is no valid lease, so the read must query another replica.
    No,
    /// The lease is valid.
    Yes,
    /// The lease is valid, and the caller must ask this grantor to renew it.
    YesAndRenew(NodeId),
}

impl ReadLeases {
    /// Grants or renews a reader's lease, and adds `slots` to it. Returns the lease's ID, or `None` if it is being revoked.
    pub fn grant(
        &self,
        reader: NodeId,
        slots: impl IntoIterator<Item = u16>,
        now: impl FnOnce() -> Instant,
    ) -> Option<u64> {
        let mut granted = self.granted.lock();
        // Read the clock only after taking the lock, because a lease may have expired while this thread was stalled.
        let now = now();
        granted.retain(|_, lease| lease.until + if lease.revoking > 0 { PAUSE } else { Duration::ZERO } >= now);
        let id = || if fault_injection::is("lease-without-gap") { 0 } else { rand::random() };
        let new = || Granted { id: id(), until: now, slots: SlotSet::default(), revoking: 0 };
        let lease = granted.entry(reader).or_insert_with(new);
        if lease.revoking > 0 {
            return None;
        }
        lease.until = now + READ_LEASE_TERM;
        slots.into_iter().for_each(|slot| lease.slots.insert(slot));
        Some(lease.id)
    }

    /// Returns the nodes that hold a lease for a slot from this node.
    pub fn readers(&self, slot: u16, now: Instant) -> Vec<NodeId> {
        let granted = self.granted.lock();
        let reads = |(_, lease): &(&NodeId, &Granted)| lease.until >= now && lease.slots.contains(slot);
        granted.iter().filter(reads).map(|(reader, _)| *reader).collect()
    }

    /// Starts revoking a reader's lease for one slot. Returns the lease's ID, and the time at which it expires if the reader does
    /// not [confirm](Self::revoked) the revocation.
    pub fn begin_to_revoke(&self, reader: NodeId) -> Option<(u64, Instant)> {
        let mut granted = self.granted.lock();
        let lease = granted.get_mut(&reader)?;
        lease.revoking += 1;
        Some((lease.id, lease.until))
    }

    /// Records that the reader has confirmed the revocation of a slot.
    pub fn revoked(&self, reader: NodeId, id: u64, slot: u16) {
        if let Some(lease) = self.granted.lock().get_mut(&reader).filter(|lease| lease.id == id) {
            lease.slots.remove(slot);
            lease.revoking -= 1;
        }
    }

    /// Returns whether this node holds a valid lease for a slot, which guarantees that it has all acknowledged writes to the
    /// slot.
    pub fn reads_alone(&self, slot: u16, here: Here, now: Instant) -> Alone {
        let mut held = self.held.lock();
        let lease = held.0.iter_mut().find(|lease| lease.holds(here, now) && lease.slots.contains(slot));
        match lease {
            None => Alone::No,
            Some(lease) if now < lease.renewal => Alone::Yes,
            Some(lease) => {
                lease.begin_to_ask(now);
                Alone::YesAndRenew(lease.grantor)
            }
        }
    }

    /// Records a lease miss: a read had to query a replica that could have granted a lease. Returns whether to request a lease
    /// now.
    pub fn misses(&self, grantor: NodeId, now: Instant) -> bool {
        let mut held = self.held.lock();
        let lease = held.lease(grantor, now);
        lease.is_any_missing = now < lease.missed_until;
        lease.missed_until = now + RELIED_ON;
        let is_due = lease.is_any_missing && now >= lease.renewal;
        if is_due {
            lease.begin_to_ask(now);
        }
        is_due
    }

    /// Returns whether the next lease request to a grantor must compare slots, rather than only renew the lease.
    pub fn is_outdated(&self, grantor: NodeId, here: Here, peers_up: usize, now: Instant) -> bool {
        let mut held = self.held.lock();
        let lease = held.lease(grantor, now);
        let are_same_up = std::mem::replace(&mut lease.peers_up, peers_up) == peers_up;
        std::mem::take(&mut lease.is_any_missing) || lease.here != here || !are_same_up
    }

    /// Lets a lease expire if it covers any slot outside `slots`, for example because that slot's first replica has recovered.
    /// Otherwise writes to that slot would wait for this node for as long as the lease is renewed. Returns whether the lease is
    /// given up.
    pub fn gives_up_others(&self, grantor: NodeId, slots: &[u16], now: Instant) -> bool {
        let mut held = self.held.lock();
        let lease = held.lease(grantor, now);
        let is_heeded = now < lease.until + (READ_LEASE_TERM - RELIED_ON);
        let has_others = is_heeded && !lease.slots.is_subset(&slots.iter().copied().collect());
        if has_others {
            (lease.slots, lease.renewal) = (SlotSet::default(), now + READ_LEASE_TERM + RETRIED_AFTER);
        }
        has_others
    }

    /// Records a lease request that is sent to a grantor at `now`. Returns the `slots` that the lease does not cover yet, which
    /// the grantor must compare. Call it before reading their checksums.
    pub fn ask(&self, grantor: NodeId, here: Here, now: Instant, slots: Vec<u16>) -> Vec<u16> {
        let mut held = self.held.lock();
        held.0.retain(|lease| now < lease.until.max(lease.renewal).max(lease.missed_until));
        let lease = held.lease(grantor, now);
        let holds = lease.holds(here, now);
        let open: Vec<u16> = slots.into_iter().filter(|slot| !(holds && lease.slots.contains(*slot))).collect();
        lease.question = Question { at: now, slots: open.iter().copied().collect(), here };
        open
    }

    /// Processes the reply to the lease request that was sent at `at`. `id` is the lease's ID if it was granted, and `different`
    /// lists the slots whose checksums did not match.
    pub fn take(&self, grantor: NodeId, at: Instant, id: Option<u64>, different: impl IntoIterator<Item = u16>) {
        let mut held = self.held.lock();
        let is_meant = |lease: &&mut Lease| lease.grantor == grantor && lease.question.at == at;
        let Some(lease) = held.0.iter_mut().find(is_meant) else { return };
        let Some(id) = id else {
            lease.renewal = at + if at < lease.until { RETRIED_AFTER } else { RENEWED_AFTER };
            return;
        };
        lease.renewal = at + RENEWED_AFTER;
        let mut same = std::mem::take(&mut lease.question.slots);
        different.into_iter().for_each(|slot| same.remove(slot));
        if (lease.id, lease.here) == (id, lease.question.here) {
            lease.slots.extend(&same);
        } else {
            (lease.id, lease.here, lease.slots) = (id, lease.question.here, same);
        }
        lease.until = at + RELIED_ON;
    }

    /// Returns whether this node holds any unexpired lease.
    pub fn holds_any(&self, now: Instant) -> bool {
        self.held.lock().0.iter().any(|lease| now < lease.until)
    }

    /// Removes a slot from all of this node's leases, including those whose requests are still in flight.
    pub fn drop(&self, slot: u16) {
        for lease in &mut self.held.lock().0 {
            lease.slots.remove(slot);
            if !fault_injection::is("dropped-lease-taken") {
                lease.question.slots.remove(slot);
            }
        }
    }

    /// Removes all slots from this node's leases and in-flight requests. Used when a write that this node may lack has been
    /// acknowledged.
    pub fn drop_all(&self) {
        for lease in &mut self.held.lock().0 {
            (lease.slots, lease.question.slots) = Default::default();
        }
    }
}

impl Held {
    /// Returns the lease from a grantor. If there is none, creates an entry that is not granted yet.
    fn lease(&mut self, grantor: NodeId, now: Instant) -> &mut Lease {
        let at = self.0.iter().position(|lease| lease.grantor == grantor).unwrap_or_else(|| {
            self.0.push(Lease {
                grantor,
                id: 0,
                until: now,
                renewal: now,
                missed_until: now,
                is_any_missing: false,
                peers_up: 0,
                slots: SlotSet::default(),
                here: Here::default(),
                question: Question { at: now, slots: SlotSet::default(), here: Here::default() },
            });
            self.0.len() - 1
        });
        &mut self.0[at]
    }
}

impl Lease {
    fn holds(&self, here: Here, now: Instant) -> bool {
        now < self.until
            && self.here.epoch == here.epoch
            && (self.here.failed_commits == here.failed_commits || fault_injection::is("failed-commits-ignored"))
    }

    /// Suppresses further requests until the grantor replies, or until its reply would be too late to use.
    fn begin_to_ask(&mut self, now: Instant) {
        self.renewal = now + RELIED_ON;
    }
}

/// A bitmap of hash slots.
struct SlotSet(Box<[u64]>);

impl Default for SlotSet {
    fn default() -> Self {
        Self(vec![0; usize::from(SLOTS) / 64].into())
    }
}

impl FromIterator<u16> for SlotSet {
    fn from_iter<I: IntoIterator<Item = u16>>(slots: I) -> Self {
        let mut set = Self::default();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

impl SlotSet {
    fn contains(&self, slot: u16) -> bool {
        self.0.get(usize::from(slot / 64)).is_some_and(|bits| bits >> (slot % 64) & 1 == 1)
    }

    fn insert(&mut self, slot: u16) {
        if let Some(bits) = self.0.get_mut(usize::from(slot / 64)) {
            *bits |= 1 << (slot % 64);
        }
    }

    fn remove(&mut self, slot: u16) {
        if let Some(bits) = self.0.get_mut(usize::from(slot / 64)) {
            *bits &= !(1 << (slot % 64));
        }
    }

    fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(bits, other)| bits & !other == 0)
    }

    fn extend(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(bits, other)| *bits |= other);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READER: NodeId = 1;
    const GRANTOR: NodeId = 2;
    const HERE: Here = Here { epoch: 1, failed_commits: 0 };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Has a reader obtain a lease for `slots`, with checksums that all match.
    fn lease(reader: &ReadLeases, grantor: &ReadLeases, slots: &[u16], now: Instant) -> Option<u64> {
        assert!(reader.misses(GRANTOR, now) || reader.misses(GRANTOR, now));
        assert!(!reader.misses(GRANTOR, now + ms(299)), "it is asked once");
        assert!(reader.is_outdated(GRANTOR, HERE, 2, now));
        let open = reader.ask(GRANTOR, HERE, now, slots.to_vec());
        let id = grantor.grant(READER, open, || now);
        reader.take(GRANTOR, now, id, []);
        id
    }

    #[test]
    fn lease_lasts_longer_for_the_grantor_despite_clock_drift() {
        assert!(RELIED_ON.mul_f64(1.05) < READ_LEASE_TERM.mul_f64(0.95));
    }

    #[test]
    fn matching_slots_are_read_locally_while_the_lease_is_valid() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        lease(&reader, &grantor, &[7, 9], start).unwrap();
        assert_eq!(reader.reads_alone(7, HERE, start), Alone::Yes);
        assert_eq!(reader.reads_alone(8, HERE, start), Alone::No);
        assert_eq!(reader.reads_alone(7, Here { failed_commits: 1, ..HERE }, start), Alone::No);
        assert_eq!(reader.reads_alone(7, Here { epoch: 2, ..HERE }, start), Alone::No);
        assert_eq!(reader.reads_alone(7, HERE, start + ms(199)), Alone::Yes);
        assert_eq!(reader.reads_alone(7, HERE, start + ms(200)), Alone::YesAndRenew(GRANTOR));
        assert_eq!(reader.reads_alone(9, HERE, start + ms(299)), Alone::Yes, "it is asked for once");
        assert_eq!(reader.reads_alone(7, HERE, start + ms(300)), Alone::No);
        assert!(reader.holds_any(start + ms(299)) && !reader.holds_any(start + ms(300)));
        assert_eq!(grantor.readers(7, start + ms(360)), [READER]);
        assert!(grantor.readers(7, start + ms(361)).is_empty() && grantor.readers(8, start).is_empty());
    }

    #[test]
    fn renewal_covers_all_slots_and_compares_only_new_ones() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        let id = lease(&reader, &grantor, &[7, 8], start);
        assert!(!reader.is_outdated(GRANTOR, HERE, 2, start));
        assert!(reader.is_outdated(GRANTOR, Here { epoch: 2, ..HERE }, 2, start));
        assert_eq!(reader.ask(GRANTOR, HERE, start + ms(50), vec![7, 8, 9]), [9]);
        assert_eq!(lease(&reader, &grantor, &[7, 8, 9], start + ms(200)), id);
        for slot in [7, 8, 9] {
            assert_ne!(reader.reads_alone(slot, HERE, start + ms(499)), Alone::No);
        }
    }

    #[test]
    fn substitute_reader_gives_up_its_lease_when_the_first_replica_recovers() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        lease(&reader, &grantor, &[7, 8], start);
        assert!(!reader.gives_up_others(GRANTOR, &[7, 8, 9], start));
        // The first replica of slot 8 has recovered.
        assert!(reader.is_outdated(GRANTOR, HERE, 3, start + ms(100)));
        assert!(reader.gives_up_others(GRANTOR, &[7], start + ms(100)));
        assert_eq!(reader.reads_alone(8, HERE, start + ms(100)), Alone::No);
        assert!([200, 300, 400].iter().all(|at| !reader.misses(GRANTOR, start + ms(*at))));
        let later = start + ms(560);
        lease(&reader, &grantor, &[7], later);
        assert!(grantor.readers(8, later).is_empty() && grantor.readers(7, later) == [READER]);
    }

    #[test]
    fn isolated_read_does_not_request_a_lease() {
        let (reader, start) = (ReadLeases::default(), Instant::now());
        assert!([0, 300, 600].iter().all(|at| !reader.misses(GRANTOR, start + ms(*at))));
        assert!(reader.misses(GRANTOR, start + ms(899)));
    }

    #[test]
    fn delayed_grant_is_used_and_rejected_renewal_is_retried() {
        let (reader, start) = (ReadLeases::default(), Instant::now());
        assert!(!reader.misses(GRANTOR, start) && reader.misses(GRANTOR, start));
        reader.ask(GRANTOR, HERE, start, vec![7]);
        assert!(!reader.misses(GRANTOR, start + ms(200)));
        reader.take(GRANTOR, start, Some(1), []);
        assert_eq!(reader.reads_alone(7, HERE, start + ms(200)), Alone::YesAndRenew(GRANTOR));
        reader.ask(GRANTOR, HERE, start + ms(200), Vec::new());
        reader.take(GRANTOR, start + ms(200), None, []);
        assert_eq!(reader.reads_alone(7, HERE, start + ms(219)), Alone::Yes, "a refusal is no revocation");
        assert_eq!(reader.reads_alone(7, HERE, start + ms(220)), Alone::YesAndRenew(GRANTOR));
    }

    #[test]
    fn lease_expiry_invalidates_earlier_comparisons() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        let id = lease(&reader, &grantor, &[7], start);
        assert_eq!(grantor.grant(READER, [], || start + ms(360)), id);
        let later = start + ms(1000);
        assert_ne!(lease(&reader, &grantor, &[8], later), id);
        assert_eq!([7, 8].map(|slot| reader.reads_alone(slot, HERE, later)), [Alone::No, Alone::Yes]);
        assert!(grantor.readers(7, later).is_empty());
    }

    #[test]
    fn lease_is_not_renewed_until_the_reader_confirms_revocation() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        assert_eq!(reader.ask(GRANTOR, HERE, start, vec![7, 8]), [7, 8]);
        let id = grantor.grant(READER, [7, 8], || start);
        assert_eq!(grantor.begin_to_revoke(READER), id.map(|id| (id, start + READ_LEASE_TERM)));
        assert_eq!(grantor.grant(READER, [], || start + ms(1)), None);
        reader.drop(7);
        // The grant was still in flight when the slot was dropped.
        reader.take(GRANTOR, start, id, []);
        assert_eq!([7, 8].map(|slot| reader.reads_alone(slot, HERE, start)), [Alone::No, Alone::Yes]);
        grantor.revoked(READER, id.unwrap(), 7);
        assert_eq!(grantor.grant(READER, [], || start + ms(2)), id);
        assert!(grantor.readers(7, start).is_empty() && grantor.readers(8, start) == [READER]);
        // The reader stops responding. Its confirmation arrives after the lease has expired, and is ignored.
        grantor.begin_to_revoke(READER);
        assert_eq!(grantor.grant(READER, [8], || start + ms(1300)), None, "it would hold writes up again");
        let later = start + ms(1500);
        let next = grantor.grant(READER, [8], || later);
        grantor.revoked(READER, id.unwrap(), 8);
        assert!(next != id && grantor.readers(8, later) == [READER]);
    }
}
