//! Conditions W1 to W3, the promise of `DISKFULL`, and that every write ends.

use super::{Dice, STEPS_MAX, node_id, placement, token};
use dynamo::preference::{MemberIndex, Members};
use dynamo::replicate::{
    Action, Event, Failure, Hint, LeaseDelay, LocalCopy, LocalRing, Outcome, Refusal, Requirements, StoreReply,
    Surroundings, WriteMachine,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// A write times out after this many steps.
const TIMEOUT_STEPS: usize = 60;

/// A read lease on the key.
#[derive(Clone, Copy)]
struct Lease {
    holder: MemberIndex,
    /// Whether the holder was a replica of the key when the lease was reported. No other holder can serve reads.
    is_held_by_replica: bool,
}

/// What has really happened to a write.
#[derive(Default)]
struct World {
    steps: usize,
    suspected: BTreeSet<MemberIndex>,
    copies: BTreeSet<MemberIndex>,
    hints: Vec<Hint>,
    /// The read lease that each member had granted when it stored the write, until it is revoked.
    leases: BTreeMap<MemberIndex, Lease>,
    /// The members whose storage has refused the write.
    refused: BTreeSet<MemberIndex>,
    /// Those of them whose disks are full. They still answer reads.
    full: BTreeSet<MemberIndex>,
    /// Whether any node has stored the write, even if the node has not reported that it did.
    is_stored_anywhere: bool,
    /// Whether any request to a member has failed or been overtaken by the timeout.
    has_faults: bool,
}

impl Surroundings for World {
    fn is_up(&self, member: MemberIndex) -> bool {
        !self.suspected.contains(&member)
    }

    fn has_timed_out(&self) -> bool {
        self.steps > TIMEOUT_STEPS
    }
}

struct History {
    dice: Dice,
    world: World,
    machine: WriteMachine,
    /// The newest ring that the machine has been given.
    ring: LocalRing,
    requirements: Requirements,
    in_flight: Vec<Action>,
    is_sloppy: bool,
    /// This node, if it has had the write from the start.
    coordinator: Option<MemberIndex>,
    is_acknowledged: bool,
}

impl History {
    fn start(mut dice: Dice) -> Self {
        let quorums = dice.quorums();
        let view = dice.ring(quorums, 1);
        let me = dice.member();
        let coordinator = (placement(&view).preference.contains(&me) && !dice.one_in(4)).then_some(me);
        let local_copy = if coordinator.is_some() { LocalCopy::Submitted } else { LocalCopy::Absent };
        // A write-back asks for a majority, whatever w is.
        let copies = dice.one_in(4).then_some(quorums.n / 2 + 1);
        let requirements = Requirements { copies, is_strict: dice.one_in(4) };
        let ring = LocalRing { view, me: Some(me) };
        let mut machine = WriteMachine::new(ring.clone(), token(&ring.view), requirements, local_copy);
        let world = World { suspected: (0..dice.below(3)).map(|_| dice.member()).collect(), ..World::default() };
        machine.start(&world);
        Self {
            dice,
            world,
            machine,
            ring,
            requirements,
            in_flight: coordinator.map(Action::Store).into_iter().collect(),
            is_sloppy: quorums.sloppy && !requirements.is_strict,
            coordinator,
            is_acknowledged: false,
        }
    }

    fn run(mut self) {
        loop {
            self.in_flight.extend(std::iter::from_fn(|| self.machine.next_action()));
            self.check_outcome();
            self.in_flight.extend(std::iter::from_fn(|| self.machine.next_action()));
            if self.in_flight.is_empty() {
                break;
            }
            self.world.steps += 1;
            assert!(self.world.steps < STEPS_MAX, "the write does not end: {:?}", self.in_flight);
            if !self.world.has_timed_out() && self.dice.one_in(12) {
                self.machine.on_replica_timeout(&self.world);
            } else {
                let action = self.in_flight.swap_remove(self.dice.below(self.in_flight.len()));
                let event = self.finish(action);
                self.machine.handle(event, &self.world);
            }
        }
        assert_ne!(self.machine.outcome(), Outcome::Waiting, "nothing is in flight");
        assert!(self.world.has_faults || self.is_acknowledged, "a write without faults has failed");
    }

    /// Does what the client's task does.
    fn check_outcome(&mut self) {
        match self.machine.outcome() {
            _ if self.is_acknowledged => {}
            Outcome::Waiting => {}
            Outcome::Complete => self.acknowledge(&BTreeSet::new()),
            Outcome::NeedsConfirmedOutage if self.world.has_timed_out() => self.world.has_faults = true,
            Outcome::NeedsConfirmedOutage => {
                let checked = self.machine.members_without_copy();
                let down: Members = checked.iter().copied().filter(|_| self.dice.one_in(2)).collect();
                if self.machine.on_outages_checked(&checked, down.clone(), &self.world) {
                    self.acknowledge(&down.into_iter().chain(self.world.refused.iter().copied()).collect());
                }
            }
            Outcome::Failed => {
                assert!(self.in_flight.is_empty(), "the write has failed while it could still succeed");
                let promises_no_effect = matches!(self.machine.failure(), Failure::DiskFull(_));
                assert!(!(promises_no_effect && self.world.is_stored_anywhere), "DISKFULL is not true");
            }
        }
    }

    /// Checks that the write may be acknowledged while these members are confirmed to be `down`.
    fn acknowledge(&mut self, down: &BTreeSet<MemberIndex>) {
        self.is_acknowledged = true;
        let World { copies, hints, leases, full, .. } = &self.world;
        let lacks_write =
            |lease: &Lease| !copies.contains(&lease.holder) && self.coordinator != Some(lease.holder);
        let serves_old_value = |member: MemberIndex| {
            leases.values().any(|lease| lease.holder == member && lease.is_held_by_replica && lacks_write(lease))
        };
        let view = &self.ring.view;
        let placement = placement(view);
        for list in placement.pending.iter().map(|pending| &pending.list).chain([&placement.preference]) {
            let (_, default_w) = view.ring().quorums.for_list(list.len());
            let w = self.requirements.copies.map_or(default_w, usize::from).min(list.len());
            let counts =
                |member: &&MemberIndex| copies.contains(member) && !leases.get(member).is_some_and(lacks_write);
            let counted = list.iter().filter(counts).count();
            if counted >= w {
                continue;
            }
            assert!(self.is_sloppy, "W1 or W2: {counted} copies count in {list:?}");
            let available = list.iter().filter(|member| copies.contains(member) || !down.contains(member)).count();
            assert!(w == 1 || available < w, "W3: hints count, although {available} of {list:?} may be up");
            let is_usable = |hint: &&Hint| {
                list.contains(&hint.target)
                    && !copies.contains(&hint.target)
                    && !full.contains(&hint.target)
                    && !list.contains(&hint.fallback)
                    && !serves_old_value(hint.target)
            };
            let targets = BTreeSet::from_iter(hints.iter().filter(is_usable).map(|hint| hint.target));
            let fallbacks = BTreeSet::from_iter(hints.iter().filter(is_usable).map(|hint| hint.fallback));
            assert!(
                counted + targets.len().min(fallbacks.len()) >= w,
                "W1 or W2: {counted} copies and {hints:?} for {list:?}"
            );
        }
    }

    /// Lets an action end in any way that is possible.
    fn finish(&mut self, action: Action) -> Event {
        match action {
            Action::Store(member) => self.finish_store(member),
            Action::StoreHint(hint) => match self.dice.below(6) {
                0..=2 => {
                    self.world.is_stored_anywhere = true;
                    self.world.hints.push(hint);
                    Event::HintStored(hint)
                }
                3 => {
                    self.world.is_stored_anywhere = true;
                    Event::HintUnanswered(hint)
                }
                4 => Event::HintRefused(hint),
                _ => Event::HintNotSent(hint),
            },
            Action::KeepHint(_) if self.dice.one_in(2) => Event::HintNotKept,
            Action::KeepHint(_) => {
                self.world.is_stored_anywhere = true;
                Event::HintKept
            }
            Action::RevokeLeasesIfBlocking(grantor) => match self.machine.lease_delay(grantor) {
                LeaseDelay::Over => Event::LeasesKept,
                LeaseDelay::Blocking if !self.dice.one_in(4) => {
                    self.world.leases.remove(&grantor);
                    Event::LeasesRevoked(grantor)
                }
                // The watch has lasted until the timeout.
                LeaseDelay::Blocking | LeaseDelay::Harmless => {
                    self.world.has_faults = true;
                    Event::LeasesKept
                }
            },
            Action::WaitForRing(_) if self.dice.one_in(3) => Event::RingInstalled(self.ring.clone()),
            Action::WaitForRing(_) => {
                self.ring.view = self.dice.ring(self.ring.view.ring().quorums, self.ring.view.epoch() + 1);
                Event::RingInstalled(self.ring.clone())
            }
        }
    }

    fn finish_store(&mut self, member: MemberIndex) -> Event {
        let reason = String::from("a fault");
        let kind = self.dice.below(12);
        // In the events 0 to 7 below, the member may have stored the write.
        self.world.is_stored_anywhere |= kind <= 7;
        self.world.has_faults |= kind >= 6;
        match kind {
            0..=5 => {
                let holder = self.dice.one_in(3).then(|| self.dice.member()).filter(|holder| *holder != member);
                if self.world.copies.insert(member) {
                    let replicas = placement(&self.ring.view).replicas();
                    let lease =
                        holder.map(|holder| Lease { holder, is_held_by_replica: replicas.contains(&holder) });
                    self.world.leases.extend(lease.map(|lease| (member, lease)));
                }
                let lease_holders =
                    self.world.leases.get(&member).map(|lease| node_id(lease.holder)).into_iter().collect();
                Event::Stored { member, reply: StoreReply { lease_holders, ..StoreReply::default() } }
            }
            6 => Event::Failed { member, reason },
            7 => Event::StreamClosed { member, reason },
            8 => Event::NotSent { member, reason },
            9 => Event::RingChanged { member, epoch: self.ring.view.epoch() + 1 },
            _ => {
                self.world.refused.insert(member);
                let is_disk_full = !self.dice.one_in(4);
                self.world.full.extend(is_disk_full.then_some(member));
                Event::Refused { member, refusal: Refusal { reason, is_disk_full } }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn write_is_acknowledged_only_with_its_quorum_and_always_ends(numbers in Dice::strategy()) {
        History::start(Dice::new(numbers)).run();
    }
}
