//! Read leases (Gray and Cheriton, SOSP 1989), which let one replica serve reads locally, without a quorum or a leader.
//!
//! One replica of a hash slot, the *holder*, serves reads from its local copy while it has a lease from another replica, the
//! *grantor*. During the lease, no write to the slot is acknowledged until the holder has it. The grantor first registers the lease
//! for the slot, and only then performs the *comparison*: it checks that both replicas have the same checksum for the slot. A write
//! that the grantor stored before the registration is therefore included in the comparison. For any later write, the grantor's reply
//! names the holder, and the write's coordinator waits for the holder too.
//!
//! A holder has one lease per grantor, which covers all slots whose checksums matched. Each side times the lease with its own
//! clock: the holder relies on it for 300 ms, and the grantor honors it for 360 ms. Clocks may therefore have any offset, and their
//! rates may differ by 5%. A lease that is granted after the previous one has expired gets a new ID, which invalidates all earlier
//! comparisons.
//!
//! The holder is the first reachable replica. The grantor is the other replica that the holder would query in a quorum read. One
//! lease covers thousands of slots, and the holder renews it every 200 ms while any of them is being read. If a write waits too long
//! for the holder, the grantor revokes the lease for that write's slot. If the holder does not confirm the revocation, the whole lease
//! expires within 360 ms.
//!
//! A node waits 360 ms after it starts before it serves requests, and 360 ms after it installs a ring before it reports that ring to
//! the operator. As a result, no lease outlives the preference lists under which it was granted.

mod unreplicated;

pub use unreplicated::Unreplicated;

use crate::storage::RollbackMark;
use crate::timing::{HOLDER_VALIDITY, READ_LEASE_TERM};
use dynamo::ranking::Ranking;
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a holder is denied leases after it has failed to respond in time, for example because of a slow disk.
const DENIAL_PERIOD: Duration = Duration::from_secs(1);
/// Interval between renewals, while the holder is serving reads under the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before retrying a rejected renewal while the lease is still valid, since the rejection may be transient.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The low 64 bits of a node's incarnation.
pub type NodeId = u64;

/// The leases that a node has granted, and those that it holds.
#[derive(Default)]
pub struct ReadLeases {
    granted: Mutex<FxHashMap<NodeId, GrantedLease>>,
    held: Mutex<HeldLeases>,
}

/// A lease that this node has granted to a holder.
struct GrantedLease {
    id: u64,
    until: Instant,
    slots: SlotSet,
    /// Number of revocations in progress, each for one slot. The lease is not renewed while there are any.
    revoking: usize,
}

/// The leases that this node holds, one per grantor. A linear search is sufficient, because only nodes that share slots with it
/// are grantors.
#[derive(Default)]
struct HeldLeases(Vec<HeldLease>);

struct HeldLease {
    grantor: NodeId,
    id: u64,
    until: Instant,
    /// The earliest time for the next request to the grantor.
    renew_at: Instant,
    /// A *miss* is a read that had to query the grantor for lack of a lease. One miss does not justify a comparison, so a lease is
    /// requested only if another miss occurs before this time.
    miss_window_end: Instant,
    /// Whether there have been repeated misses since slots were last compared.
    has_misses: bool,
    /// The number of peers that were up at the last request, and their ranking. They determine which slots are wanted.
    peers: (usize, Arc<Ranking>),
    slots: SlotSet,
    state: HolderState,
    request: LeaseRequest,
}

/// The last lease request that was sent to a grantor.
struct LeaseRequest {
    sent_at: Instant,
    /// The slots that the grantor was asked to compare, minus those that `drop_slot` or `drop_all_slots` has removed since.
    slots: SlotSet,
    state: HolderState,
}

/// The holder's local state when slots were compared. A lease is valid only while this state is unchanged; otherwise the slots
/// must be compared again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HolderState {
    /// The epoch (version) of the current ring.
    pub epoch: u64,
    /// Changes when a commit fails, which may roll back data that was part of the comparison.
    pub mark: RollbackMark,
}

/// The lease status of a hash slot: whether this node may serve reads locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStatus {
    /// There is no valid lease, so the read must query another replica.
    Missing,
    /// The lease is valid.
    Valid,
    /// The lease is valid, and the caller must ask this grantor to renew it.
    RenewalDue(NodeId),
}

impl ReadLeases {
    /// Grants or renews a holder's lease, and adds `slots` to it. Returns the lease's ID, or `None` if it is being revoked.
    pub(crate) fn grant(
        &self,
        holder: NodeId,
        slots: impl IntoIterator<Item = u16>,
        now: impl FnOnce() -> Instant,
    ) -> Option<u64> {
        let mut granted = self.granted.lock();
        // Read the clock only after taking the lock, because a lease may have expired while this thread was stalled.
        let now = now();
        // Remove expired leases. A lease with an unconfirmed revocation stays for `DENIAL_PERIOD`, which blocks a new grant.
        granted.retain(|_, lease| {
            lease.until + if lease.revoking > 0 { DENIAL_PERIOD } else { Duration::ZERO } >= now
        });
        let new_lease = || GrantedLease { id: rand::random(), until: now, slots: SlotSet::default(), revoking: 0 };
        let lease = granted.entry(holder).or_insert_with(new_lease);
        if lease.revoking > 0 {
            return None;
        }
        lease.until = now + READ_LEASE_TERM;
        slots.into_iter().for_each(|slot| lease.slots.insert(slot));
        Some(lease.id)
    }

    /// Returns the nodes that hold a lease for a slot from this node.
    pub fn holders(&self, slot: u16, now: Instant) -> Vec<NodeId> {
        self.holders_of_any(&[slot], now)
    }

    pub(crate) fn holders_of_any(&self, slots: &[u16], now: Instant) -> Vec<NodeId> {
        let granted = self.granted.lock();
        let covers_slot = |(_, lease): &(&NodeId, &GrantedLease)| {
            lease.until >= now && slots.iter().any(|&slot| lease.slots.contains(slot))
        };
        granted.iter().filter(covers_slot).map(|(holder, _)| *holder).collect()
    }

    /// Suspends renewals of a holder's lease until the holder [confirms](Self::confirm_revocation) that it has dropped a slot. Returns
    /// the lease's ID, and the time at which the lease expires without that confirmation.
    pub(crate) fn start_revocation(&self, holder: NodeId) -> Option<(u64, Instant)> {
        let mut granted = self.granted.lock();
        let lease = granted.get_mut(&holder)?;
        lease.revoking += 1;
        Some((lease.id, lease.until))
    }

    /// Records that the holder has confirmed the revocation of a slot.
    pub(crate) fn confirm_revocation(&self, holder: NodeId, id: u64, slot: u16) {
        if let Some(lease) = self.granted.lock().get_mut(&holder).filter(|lease| lease.id == id) {
            lease.slots.remove(slot);
            lease.revoking -= 1;
        }
    }

    /// Returns whether this node holds a valid lease for a slot. If so, this node has all acknowledged writes to the slot.
    pub fn status(&self, slot: u16, state: HolderState, now: Instant) -> LeaseStatus {
        let mut held = self.held.lock();
        let lease = held.0.iter_mut().find(|lease| lease.is_valid(state, now) && lease.slots.contains(slot));
        match lease {
            None => LeaseStatus::Missing,
            Some(lease) if now < lease.renew_at => LeaseStatus::Valid,
            Some(lease) => {
                lease.suppress_requests(now);
                LeaseStatus::RenewalDue(lease.grantor)
            }
        }
    }

    /// Whether any lease of this node covers a slot, even an invalid one.
    pub(crate) fn may_hold(&self, slot: u16) -> bool {
        self.held.lock().0.iter().any(|lease| lease.slots.contains(slot))
    }

    /// Records a lease miss: a read had to query a replica that could have granted a lease. Returns whether to request a lease
    /// now.
    pub(crate) fn record_miss(&self, grantor: NodeId, now: Instant) -> bool {
        let mut held = self.held.lock();
        let lease = held.get_or_insert(grantor, now);
        lease.has_misses = now < lease.miss_window_end;
        lease.miss_window_end = now + HOLDER_VALIDITY;
        let is_due = lease.has_misses && now >= lease.renew_at;
        if is_due {
            lease.suppress_requests(now);
        }
        is_due
    }

    /// Returns whether the next lease request to a grantor must compare slots, rather than only renew the lease.
    pub(crate) fn needs_comparison(
        &self,
        grantor: NodeId,
        state: HolderState,
        peers: (usize, Arc<Ranking>),
        now: Instant,
    ) -> bool {
        let mut held = self.held.lock();
        let lease = held.get_or_insert(grantor, now);
        let are_peers_unchanged = std::mem::replace(&mut lease.peers, peers.clone()) == peers;
        std::mem::take(&mut lease.has_misses) || lease.state != state || !are_peers_unchanged
    }

    /// Abandons the lease if it covers any slot outside `wanted_slots`, for example because that slot's first replica has recovered.
    /// An abandoned lease is no longer used or renewed. It therefore expires, and writes to the unwanted slot stop waiting for this
    /// node. Returns whether the lease was abandoned.
    pub(crate) fn abandon_if_covers_other_slots(
        &self,
        grantor: NodeId,
        wanted_slots: &[u16],
        now: Instant,
    ) -> bool {
        let mut held = self.held.lock();
        let lease = held.get_or_insert(grantor, now);
        let is_honored_by_grantor = now < lease.until + (READ_LEASE_TERM - HOLDER_VALIDITY);
        let covers_unwanted_slots =
            is_honored_by_grantor && !lease.slots.is_subset(&wanted_slots.iter().copied().collect());
        if covers_unwanted_slots {
            lease.slots = SlotSet::default();
            lease.renew_at = now + READ_LEASE_TERM + RETRY_DELAY;
        }
        covers_unwanted_slots
    }

    /// Records a lease request that is sent to a grantor at `now`. Returns the `slots` that the lease does not cover yet, which
    /// the grantor must compare. Call this method before reading the checksums of those slots.
    pub(crate) fn start_request(
        &self,
        grantor: NodeId,
        state: HolderState,
        now: Instant,
        slots: Vec<u16>,
    ) -> Vec<u16> {
        let mut held = self.held.lock();
        held.0.retain(|lease| now < lease.until.max(lease.renew_at).max(lease.miss_window_end));
        let lease = held.get_or_insert(grantor, now);
        let is_valid = lease.is_valid(state, now);
        let to_compare: Vec<u16> =
            slots.into_iter().filter(|slot| !(is_valid && lease.slots.contains(*slot))).collect();
        lease.request = LeaseRequest { sent_at: now, slots: to_compare.iter().copied().collect(), state };
        to_compare
    }

    /// Processes the reply to the lease request that was sent at `sent_at`. `id` is the lease's ID if it was granted, and
    /// `mismatched_slots` lists the slots whose checksums did not match.
    pub(crate) fn handle_reply(
        &self,
        grantor: NodeId,
        sent_at: Instant,
        id: Option<u64>,
        mismatched_slots: impl IntoIterator<Item = u16>,
    ) {
        let mut held = self.held.lock();
        let is_requested = |lease: &&mut HeldLease| lease.grantor == grantor && lease.request.sent_at == sent_at;
        let Some(lease) = held.0.iter_mut().find(is_requested) else { return };
        let Some(id) = id else {
            lease.renew_at = sent_at + if sent_at < lease.until { RETRY_DELAY } else { RENEWAL_INTERVAL };
            return;
        };
        lease.renew_at = sent_at + RENEWAL_INTERVAL;
        let mut matching = std::mem::take(&mut lease.request.slots);
        mismatched_slots.into_iter().for_each(|slot| matching.remove(slot));
        if (lease.id, lease.state) == (id, lease.request.state) {
            lease.slots.extend(&matching);
        } else {
            lease.id = id;
            lease.state = lease.request.state;
            lease.slots = matching;
        }
        lease.until = sent_at + HOLDER_VALIDITY;
    }

    /// Returns whether this node holds any unexpired lease.
    pub fn holds_any(&self, now: Instant) -> bool {
        self.held.lock().0.iter().any(|lease| now < lease.until)
    }

    /// Removes a slot from all of this node's leases, including those whose requests are still in flight.
    pub fn drop_slot(&self, slot: u16) {
        for lease in &mut self.held.lock().0 {
            lease.slots.remove(slot);
            lease.request.slots.remove(slot);
        }
    }

    /// Removes all slots from this node's leases and in-flight requests. Call it when this node may have failed to store
    /// a write that other replicas have acknowledged.
    pub(crate) fn drop_all_slots(&self) {
        for lease in &mut self.held.lock().0 {
            (lease.slots, lease.request.slots) = Default::default();
        }
    }
}

impl HeldLeases {
    /// Returns the lease from a grantor. If there is none, creates an entry that is not granted yet.
    fn get_or_insert(&mut self, grantor: NodeId, now: Instant) -> &mut HeldLease {
        let index = self.0.iter().position(|lease| lease.grantor == grantor).unwrap_or_else(|| {
            self.0.push(HeldLease {
                grantor,
                id: 0,
                until: now,
                renew_at: now,
                miss_window_end: now,
                has_misses: false,
                peers: Default::default(),
                slots: SlotSet::default(),
                state: HolderState::default(),
                request: LeaseRequest { sent_at: now, slots: SlotSet::default(), state: HolderState::default() },
            });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

impl HeldLease {
    fn is_valid(&self, state: HolderState, now: Instant) -> bool {
        now < self.until && self.state.epoch == state.epoch && self.state.mark == state.mark
    }

    /// Suppresses further requests until the grantor replies, or until its reply would be too late to use.
    fn suppress_requests(&mut self, now: Instant) {
        self.renew_at = now + HOLDER_VALIDITY;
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

    const HOLDER: NodeId = 1;
    const GRANTOR: NodeId = 2;
    const PEERS_UP: usize = 2;
    const STATE: HolderState = HolderState { epoch: 1, mark: RollbackMark::after(0) };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Performs the whole exchange in which `holder` obtains a lease for `slots`. All checksums match.
    fn obtain_lease(holder: &ReadLeases, grantor: &ReadLeases, slots: &[u16], now: Instant) -> Option<u64> {
        // It takes up to two misses to trigger a request.
        assert!(holder.record_miss(GRANTOR, now) || holder.record_miss(GRANTOR, now));
        assert!(!holder.record_miss(GRANTOR, now + ms(299)), "only one request is in flight");
        assert!(holder.needs_comparison(GRANTOR, STATE, (PEERS_UP, Arc::default()), now));
        let to_compare = holder.start_request(GRANTOR, STATE, now, slots.to_vec());
        let id = grantor.grant(HOLDER, to_compare, || now);
        holder.handle_reply(GRANTOR, now, id, []);
        id
    }

    #[test]
    fn matching_slots_are_read_locally_while_the_lease_is_valid() {
        let (grantor, holder, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        obtain_lease(&holder, &grantor, &[7, 9], start).unwrap();
        assert_eq!(holder.status(7, STATE, start), LeaseStatus::Valid);
        assert_eq!(holder.status(8, STATE, start), LeaseStatus::Missing);
        assert_eq!(
            holder.status(7, HolderState { mark: RollbackMark::after(1), ..STATE }, start),
            LeaseStatus::Missing
        );
        assert_eq!(holder.status(7, HolderState { epoch: 2, ..STATE }, start), LeaseStatus::Missing);
        assert_eq!(holder.status(7, STATE, start + ms(199)), LeaseStatus::Valid);
        assert_eq!(holder.status(7, STATE, start + ms(200)), LeaseStatus::RenewalDue(GRANTOR));
        assert_eq!(holder.status(9, STATE, start + ms(299)), LeaseStatus::Valid, "only one renewal is requested");
        assert_eq!(holder.status(7, STATE, start + ms(300)), LeaseStatus::Missing);
        assert!(holder.holds_any(start + ms(299)) && !holder.holds_any(start + ms(300)));
        assert_eq!(grantor.holders(7, start + ms(360)), [HOLDER]);
        assert!(grantor.holders(7, start + ms(361)).is_empty() && grantor.holders(8, start).is_empty());
    }

    #[test]
    fn renewal_covers_all_slots_and_compares_only_new_ones() {
        let (grantor, holder, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        let id = obtain_lease(&holder, &grantor, &[7, 8], start);
        assert!(!holder.needs_comparison(GRANTOR, STATE, (PEERS_UP, Arc::default()), start));
        assert!(holder.needs_comparison(
            GRANTOR,
            HolderState { epoch: 2, ..STATE },
            (PEERS_UP, Arc::default()),
            start
        ));
        assert_eq!(holder.start_request(GRANTOR, STATE, start + ms(50), vec![7, 8, 9]), [9]);
        assert_eq!(obtain_lease(&holder, &grantor, &[7, 8, 9], start + ms(200)), id);
        for slot in [7, 8, 9] {
            assert_ne!(holder.status(slot, STATE, start + ms(499)), LeaseStatus::Missing);
        }
    }

    #[test]
    fn substitute_holder_gives_up_its_lease_when_the_first_replica_recovers() {
        let (grantor, holder, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        obtain_lease(&holder, &grantor, &[7, 8], start);
        assert!(!holder.abandon_if_covers_other_slots(GRANTOR, &[7, 8, 9], start));
        // The first replica of slot 8 has recovered.
        assert!(holder.needs_comparison(GRANTOR, STATE, (PEERS_UP + 1, Arc::default()), start + ms(100)));
        assert!(holder.abandon_if_covers_other_slots(GRANTOR, &[7], start + ms(100)));
        assert_eq!(holder.status(8, STATE, start + ms(100)), LeaseStatus::Missing);
        assert!([200, 300, 400].iter().all(|at| !holder.record_miss(GRANTOR, start + ms(*at))));
        let later = start + ms(560);
        obtain_lease(&holder, &grantor, &[7], later);
        assert!(grantor.holders(8, later).is_empty() && grantor.holders(7, later) == [HOLDER]);
    }

    #[test]
    fn isolated_read_does_not_request_a_lease() {
        let (holder, start) = (ReadLeases::default(), Instant::now());
        assert!([0, 300, 600].iter().all(|at| !holder.record_miss(GRANTOR, start + ms(*at))));
        assert!(holder.record_miss(GRANTOR, start + ms(899)));
    }

    #[test]
    fn delayed_grant_is_used_and_rejected_renewal_is_retried() {
        let (holder, start) = (ReadLeases::default(), Instant::now());
        assert!(!holder.record_miss(GRANTOR, start) && holder.record_miss(GRANTOR, start));
        holder.start_request(GRANTOR, STATE, start, vec![7]);
        assert!(!holder.record_miss(GRANTOR, start + ms(200)));
        holder.handle_reply(GRANTOR, start, Some(1), []);
        assert_eq!(holder.status(7, STATE, start + ms(200)), LeaseStatus::RenewalDue(GRANTOR));
        holder.start_request(GRANTOR, STATE, start + ms(200), Vec::new());
        holder.handle_reply(GRANTOR, start + ms(200), None, []);
        assert_eq!(
            holder.status(7, STATE, start + ms(219)),
            LeaseStatus::Valid,
            "a rejected renewal leaves the lease valid"
        );
        assert_eq!(holder.status(7, STATE, start + ms(220)), LeaseStatus::RenewalDue(GRANTOR));
    }

    #[test]
    fn lease_expiry_invalidates_earlier_comparisons() {
        let (grantor, holder, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        let id = obtain_lease(&holder, &grantor, &[7], start);
        assert_eq!(grantor.grant(HOLDER, [], || start + ms(360)), id);
        let later = start + ms(1000);
        assert_ne!(obtain_lease(&holder, &grantor, &[8], later), id);
        assert_eq!(
            [7, 8].map(|slot| holder.status(slot, STATE, later)),
            [LeaseStatus::Missing, LeaseStatus::Valid]
        );
        assert!(grantor.holders(7, later).is_empty());
    }

    #[test]
    fn lease_is_not_renewed_until_the_holder_confirms_revocation() {
        let (grantor, holder, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        assert_eq!(holder.start_request(GRANTOR, STATE, start, vec![7, 8]), [7, 8]);
        let id = grantor.grant(HOLDER, [7, 8], || start);
        assert_eq!(grantor.start_revocation(HOLDER), id.map(|id| (id, start + READ_LEASE_TERM)));
        assert_eq!(grantor.grant(HOLDER, [], || start + ms(1)), None);
        holder.drop_slot(7);
        // The grant was still in flight when the slot was dropped.
        holder.handle_reply(GRANTOR, start, id, []);
        assert_eq!(
            [7, 8].map(|slot| holder.status(slot, STATE, start)),
            [LeaseStatus::Missing, LeaseStatus::Valid]
        );
        grantor.confirm_revocation(HOLDER, id.unwrap(), 7);
        assert_eq!(grantor.grant(HOLDER, [], || start + ms(2)), id);
        assert!(grantor.holders(7, start).is_empty() && grantor.holders(8, start) == [HOLDER]);
        // The holder stops responding. Its confirmation arrives after the lease has expired, and is ignored.
        grantor.start_revocation(HOLDER);
        assert_eq!(
            grantor.grant(HOLDER, [8], || start + ms(1300)),
            None,
            "an unresponsive holder is denied a new lease"
        );
        let later = start + ms(1500);
        let next = grantor.grant(HOLDER, [8], || later);
        grantor.confirm_revocation(HOLDER, id.unwrap(), 8);
        assert!(next != id && grantor.holders(8, later) == [HOLDER]);
    }
}
