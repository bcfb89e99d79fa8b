//! Read leases (Gray and Cheriton, SOSP 1989), by which one holder of a key reads it alone, among nodes without a leader.
//!
//! Of a hash slot one holder, the *reader*, answers reads from its own copies as long as another holder, the *grantor*, has granted it a
//! lease: no write of the slot is answered without the reader. The grantor notes the slot, and only then compares what both have of it. So
//! what is answered with the grantor's copy was either compared, or came later; then the grantor names the reader to the coordinator, which
//! waits for it.
//!
//! A reader has one lease from each grantor, for all slots that were the same when they were compared. It ends by itself, for the reader
//! sooner than for the grantor, so that no clock has to show the right time: they may run 5 % apart. After a gap it has another id, and what
//! was compared before counts no more.
//!
//! The reader is the first holder that can be reached, and the grantor the one that it would ask. One message asks for thousands of slots, and
//! while any of them is read, one each 200 ms renews the lease. A reader that keeps writes waiting loses the slot; if it does not answer, the
//! lease ends after 360 ms. A node that starts serves only after that time, and tells the operator of a new ring only then, so that no lease
//! outlives the lists that it was granted by.

use crate::fault_injection;
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a reader relies on a lease, from when it asked for it.
const RELIED_ON: Duration = Duration::from_millis(300);
/// How long the grantor heeds it, from when it granted it.
pub const READ_LEASE_TERM: Duration = Duration::from_millis(360);
/// How long a reader that has not answered in time, as one with a slow disk, is granted nothing.
const PAUSE: Duration = Duration::from_secs(1);
/// How long after a grantor was asked it is asked again, if the reader has anything to read by its lease.
const RENEWED_AFTER: Duration = Duration::from_millis(200);
/// The same after a refusal, which may be for a moment, while the lease still holds.
const RETRIED_AFTER: Duration = Duration::from_millis(20);

/// The low 64 bits of a node's incarnation.
pub type NodeId = u64;

/// The leases that a node has granted, and those that it holds.
#[derive(Default)]
pub struct ReadLeases {
    granted: Mutex<FxHashMap<NodeId, Granted>>,
    held: Mutex<Held>,
}

/// To a reader.
struct Granted {
    id: u64,
    until: Instant,
    slots: SlotSet,
    /// How often it is being revoked, each time for one slot. Meanwhile it is not renewed.
    revoking: usize,
}

/// One lease from each grantor. There are as many as the node shares slots with, so they are looked through.
#[derive(Default)]
struct Held(Vec<Lease>);

struct Lease {
    grantor: NodeId,
    id: u64,
    until: Instant,
    /// When the grantor is to be asked again.
    renewal: Instant,
    /// Until when the next read that lacks a slot has the grantor asked. One read alone does not pay for a comparison.
    missed_until: Instant,
    /// Whether one has lacked a slot since slots were last compared.
    is_any_missing: bool,
    /// How many peers could be reached then. With more or fewer, this node may be the reader of other slots.
    peers_up: usize,
    slots: SlotSet,
    here: Here,
    question: Question,
}

/// What a grantor was last asked.
struct Question {
    at: Instant,
    /// Those that it was to compare, and that were not dropped since.
    slots: SlotSet,
    here: Here,
}

/// What held at the reader when slots were compared. Otherwise they are compared anew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Here {
    /// Of the ring in force.
    pub epoch: u64,
    /// How many commits had failed: another one may have taken back what was the same.
    pub failed_commits: u64,
}

/// Whether this node may read a slot alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alone {
    /// It has to ask another holder.
    No,
    /// It may.
    Yes,
    /// It may, and is to ask the grantor for its lease again.
    YesAndRenew(NodeId),
}

impl ReadLeases {
    /// Grants a reader a lease for some slots as well, and returns its id. `None`: not now.
    pub fn grant(
        &self,
        reader: NodeId,
        slots: impl IntoIterator<Item = u16>,
        now: impl FnOnce() -> Instant,
    ) -> Option<u64> {
        let mut granted = self.granted.lock();
        // Only now: should this node have stood still until it had the lock, a lease may have run out meanwhile.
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

    /// Nodes that may read a slot alone by a lease of this one.
    pub fn readers(&self, slot: u16, now: Instant) -> Vec<NodeId> {
        let granted = self.granted.lock();
        let reads = |(_, lease): &(&NodeId, &Granted)| lease.until >= now && lease.slots.contains(slot);
        granted.iter().filter(reads).map(|(reader, _)| *reader).collect()
    }

    /// A reader is asked to read a slot alone no more. Returns the id of its lease, and when that ends if the reader does not
    /// [answer](Self::revoked).
    pub fn begin_to_revoke(&self, reader: NodeId) -> Option<(u64, Instant)> {
        let mut granted = self.granted.lock();
        let lease = granted.get_mut(&reader)?;
        lease.revoking += 1;
        Some((lease.id, lease.until))
    }

    /// The reader has answered.
    pub fn revoked(&self, reader: NodeId, id: u64, slot: u16) {
        if let Some(lease) = self.granted.lock().get_mut(&reader).filter(|lease| lease.id == id) {
            lease.slots.remove(slot);
            lease.revoking -= 1;
        }
    }

    /// Whether this node has all that was answered of a slot by now.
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

    /// A read asks a holder that could have granted a lease for that. Returns whether it is to be asked for one now.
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

    /// Whether a grantor that is about to be asked for a lease is to compare slots for that.
    pub fn is_outdated(&self, grantor: NodeId, here: Here, peers_up: usize, now: Instant) -> bool {
        let mut held = self.held.lock();
        let lease = held.lease(grantor, now);
        let are_same_up = std::mem::replace(&mut lease.peers_up, peers_up) == peers_up;
        std::mem::take(&mut lease.is_any_missing) || lease.here != here || !are_same_up
    }

    /// Lets a lease run out if it has other slots than these, as when their first holder is back. Writes of them would wait for this node
    /// for as long as it is renewed. Returns whether it does.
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

    /// A grantor is about to be asked, at this time. Returns which of some slots it is to compare. To be called before anything is read of
    /// them.
    pub fn ask(&self, grantor: NodeId, here: Here, now: Instant, slots: Vec<u16>) -> Vec<u16> {
        let mut held = self.held.lock();
        held.0.retain(|lease| now < lease.until.max(lease.renewal).max(lease.missed_until));
        let lease = held.lease(grantor, now);
        let holds = lease.holds(here, now);
        let open: Vec<u16> = slots.into_iter().filter(|slot| !(holds && lease.slots.contains(*slot))).collect();
        lease.question = Question { at: now, slots: open.iter().copied().collect(), here };
        open
    }

    /// Takes the answer to a question that was asked at this time: the id of the lease, if it was granted, and slots that are not the same
    /// at the grantor.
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

    /// Whether this node may still read anything alone.
    pub fn holds_any(&self, now: Instant) -> bool {
        self.held.lock().0.iter().any(|lease| now < lease.until)
    }

    /// Reads a slot alone no more by any lease that was asked for so far.
    pub fn drop(&self, slot: u16) {
        for lease in &mut self.held.lock().0 {
            lease.slots.remove(slot);
            if !fault_injection::is("dropped-lease-taken") {
                lease.question.slots.remove(slot);
            }
        }
    }

    /// The same for all slots, since something was answered that this node may not have.
    pub fn drop_all(&self) {
        for lease in &mut self.held.lock().0 {
            (lease.slots, lease.question.slots) = Default::default();
        }
    }
}

impl Held {
    /// That from a grantor, which may yet have to be granted.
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

    /// From now on the grantor is not asked until it has answered, or what it answers would be of no use.
    fn begin_to_ask(&mut self, now: Instant) {
        self.renewal = now + RELIED_ON;
    }
}

/// A set of hash slots, a bit for each.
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

    /// A reader asks for a lease for some slots, and both have the same.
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
    fn a_lease_lasts_longer_for_the_grantor_by_clocks_that_run_apart() {
        assert!(RELIED_ON.mul_f64(1.05) < READ_LEASE_TERM.mul_f64(0.95));
    }

    #[test]
    fn slots_that_were_the_same_are_read_alone_for_as_long_as_the_lease_holds() {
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
    fn a_renewal_is_for_all_slots_and_compares_only_others() {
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
    fn writes_do_not_wait_for_good_for_a_reader_that_has_stood_in() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        lease(&reader, &grantor, &[7, 8], start);
        assert!(!reader.gives_up_others(GRANTOR, &[7, 8, 9], start));
        // The first holder of 8 is back.
        assert!(reader.is_outdated(GRANTOR, HERE, 3, start + ms(100)));
        assert!(reader.gives_up_others(GRANTOR, &[7], start + ms(100)));
        assert_eq!(reader.reads_alone(8, HERE, start + ms(100)), Alone::No);
        assert!([200, 300, 400].iter().all(|at| !reader.misses(GRANTOR, start + ms(*at))));
        let later = start + ms(560);
        lease(&reader, &grantor, &[7], later);
        assert!(grantor.readers(8, later).is_empty() && grantor.readers(7, later) == [READER]);
    }

    #[test]
    fn a_read_that_is_alone_asks_for_no_lease() {
        let (reader, start) = (ReadLeases::default(), Instant::now());
        assert!([0, 300, 600].iter().all(|at| !reader.misses(GRANTOR, start + ms(*at))));
        assert!(reader.misses(GRANTOR, start + ms(899)));
    }

    #[test]
    fn an_answer_counts_until_the_grantor_is_asked_again() {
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
    fn what_was_compared_before_a_gap_does_not_count_again() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        let id = lease(&reader, &grantor, &[7], start);
        assert_eq!(grantor.grant(READER, [], || start + ms(360)), id);
        let later = start + ms(1000);
        assert_ne!(lease(&reader, &grantor, &[8], later), id);
        assert_eq!([7, 8].map(|slot| reader.reads_alone(slot, HERE, later)), [Alone::No, Alone::Yes]);
        assert!(grantor.readers(7, later).is_empty());
    }

    #[test]
    fn a_lease_that_is_revoked_is_not_renewed_before_the_reader_answers() {
        let (grantor, reader, start) = (ReadLeases::default(), ReadLeases::default(), Instant::now());
        assert_eq!(reader.ask(GRANTOR, HERE, start, vec![7, 8]), [7, 8]);
        let id = grantor.grant(READER, [7, 8], || start);
        assert_eq!(grantor.begin_to_revoke(READER), id.map(|id| (id, start + READ_LEASE_TERM)));
        assert_eq!(grantor.grant(READER, [], || start + ms(1)), None);
        reader.drop(7);
        // The answer was under way.
        reader.take(GRANTOR, start, id, []);
        assert_eq!([7, 8].map(|slot| reader.reads_alone(slot, HERE, start)), [Alone::No, Alone::Yes]);
        grantor.revoked(READER, id.unwrap(), 7);
        assert_eq!(grantor.grant(READER, [], || start + ms(2)), id);
        assert!(grantor.readers(7, start).is_empty() && grantor.readers(8, start) == [READER]);
        // The reader is gone: what it answers after the gap is of no interest.
        grantor.begin_to_revoke(READER);
        assert_eq!(grantor.grant(READER, [8], || start + ms(1300)), None, "it would hold writes up again");
        let later = start + ms(1500);
        let next = grantor.grant(READER, [8], || later);
        grantor.revoked(READER, id.unwrap(), 8);
        assert!(next != id && grantor.readers(8, later) == [READER]);
    }
}
