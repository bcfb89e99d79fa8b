//! Drives the state machines of quorum writes and reads with events in random order. Checks the conditions of
//! `docs/contributing/protocol.md` against what has really happened.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod read;
mod write;

use dynamo::moves::{self, DesiredMember, DesiredRing};
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, Placement, Quorums, RingView};
use dynamo::token::{HashKey, PartitionCount, Token};
use proptest::prelude::*;
use std::sync::Arc;
use uuid::Uuid;

const MEMBERS: u16 = 6;
/// A request that needs more steps than this is assumed to run forever.
const STEPS_MAX: usize = 2000;

/// The source of all decisions in one history. It repeats its numbers, so a fault may recur forever.
struct Dice {
    numbers: Vec<u8>,
    thrown: usize,
}

impl Dice {
    fn strategy() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 1..200)
    }

    fn new(numbers: Vec<u8>) -> Self {
        Self { numbers, thrown: 0 }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.thrown += 1;
        usize::from(self.numbers[(self.thrown - 1) % self.numbers.len()]) % limit
    }

    /// Returns `false` for the number zero, so that a failing history shrinks to one with few faults.
    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == count - 1
    }

    fn member(&mut self) -> MemberIndex {
        MemberIndex(self.below(MEMBERS.into()) as u16)
    }

    fn list(&mut self, length: u8) -> Vec<MemberIndex> {
        let mut unused = Vec::from_iter((0..MEMBERS).map(MemberIndex));
        (0..length).map(|_| unused.remove(self.below(unused.len()))).collect()
    }

    fn quorums(&mut self) -> Quorums {
        let (n, r, w) = [(3, 2, 2), (3, 2, 2), (3, 1, 3), (3, 3, 1), (5, 3, 3)][self.below(5)];
        Quorums { n, r, w, sloppy: !self.one_in(4) }
    }

    /// Returns a ring in which the key has random lists, and may be moving.
    fn ring(&mut self, quorums: Quorums, epoch: u64) -> Arc<RingView> {
        let member = |index: u16| DesiredMember {
            incarnation: Uuid::from_u128(node_id(MemberIndex(index)).into()),
            name: format!("node-{index}"),
            ..DesiredMember::default()
        };
        let desired = DesiredRing {
            members: (0..MEMBERS).map(member).collect(),
            partitions: PartitionCount::new(16).unwrap(),
            quorums,
            ..DesiredRing::default()
        };
        let mut ring = moves::create_ring(Uuid::nil(), HashKey([0; 16]), &desired).unwrap();
        let view = RingView::new(ring.clone()).unwrap();
        let pending =
            self.one_in(3).then(|| PendingReplicas { list: self.list(quorums.n), phase: Phase::Filling });
        ring.partitions[view.partition(token(&view)) as usize] =
            Placement { preference: self.list(quorums.n), pending, epoch };
        ring.epoch = epoch;
        Arc::new(RingView::new(ring).unwrap())
    }
}

fn node_id(member: MemberIndex) -> u64 {
    u64::from(member.0) + 1
}

fn token(view: &RingView) -> Token {
    view.token(b"key")
}

fn placement(view: &RingView) -> &Placement {
    view.placement(view.partition(token(view))).unwrap()
}
