//! Simulates transactions on one slot with three keys, under crashes, partition moves, and lost, delayed and duplicated messages.
//! A random history fails if its transactions are not serialisable, or if a plain read sees an undecided transaction or misses an
//! acknowledged transaction.
//!
//! A `World` is the simulated ring and network, created from a seed and an optional deliberate `Bug`. An *actor* identifies a writer
//! in version vectors: `incarnation` is its node, and `birth` distinguishes the node's actors.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod check;
mod world;
#[path = "../../examples/write.rs"]
mod write;

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Condition, Expiry, ExpiryCondition, Object, WriteContext};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{Answer, BallotNumber, BatchId, Fencing, Items, Message, Proposal, Proposer, Step};
use world::{Bug, World};

/// Number of steps in one history.
const STEPS: usize = 700;

/// Runs histories until one fails, and returns its seed and the violation.
fn first_violation(seeds: std::ops::Range<u64>, bug: Option<Bug>) -> Option<(u64, String)> {
    seeds.into_iter().find_map(|seed| {
        let mut world = World::new(seed, bug);
        (0..STEPS).find_map(|_| world.step().err()).map(|violation| (seed, violation))
    })
}

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The environment variable `HISTORIES` sets the number of histories, and `SEED` the first seed.
#[test]
fn every_history_is_serialisable() {
    let (first, histories) = (env_number("SEED", 0), env_number("HISTORIES", 6000));
    let threads = std::thread::available_parallelism().map_or(1, |threads| threads.get() as u64);
    let per_thread = histories.div_ceil(threads);
    let seed_ranges = (0..threads).map(|thread| first + thread * per_thread..first + (thread + 1) * per_thread);
    let running: Vec<_> =
        seed_ranges.map(|seeds| std::thread::spawn(move || first_violation(seeds, None))).collect();
    for thread in running {
        assert_eq!(thread.join().unwrap(), None);
    }
}

#[test]
fn the_example_writes_to_all_replicas() {
    write::main();
}

#[test]
fn ballot_counter_near_overflow_is_rejected() {
    for (counter, is_valid) in [(1 << 62, true), ((1 << 62) + 1, false), (u64::MAX, false)] {
        let ballot = BallotNumber { counter, ..BallotNumber::default() };
        assert_eq!(Message::decode(Message::Prepare(ballot).encode()).is_ok(), is_valid, "{counter}");
    }
}

/// A new leader need not re-propose a batch if a quorum has accepted the same proposal of it, under the current preference lists.
/// It need not propose anything if no batch was accepted. The exception is `must_fence`, which always forces a proposal, so that
/// no batch of an earlier ballot can be decided afterwards.
#[test]
fn batch_known_to_be_decided_is_not_proposed_again() {
    let lists = World::new(0, None).lists();
    let actor = Actor { incarnation: 1, birth: 1 };
    let ballot = BallotNumber::above(BallotNumber::default(), actor);
    // A proposal records the version of the preference lists for which it was made: its placement epoch.
    let (current_epoch, other_epoch) = (0, 7);
    // Returns a proposal of one fixed batch. `number` is the proposal's sequence number within the ballot.
    let proposal = |number, placement_epoch| {
        let id = BatchId { ballot, number: 1 };
        Some(Proposal {
            ballot,
            number,
            placement_epoch,
            id,
            items: Items::new(),
            previous_batch: None,
            previous_writes: Items::new(),
            receipts: Bytes::new(),
            condition: None,
        })
    };
    // Takes over, given the proposals that two replicas report with their promises. Returns the leader's next step.
    let take_over = |answers: [Option<Proposal>; 2], must_fence| {
        let fencing = if must_fence { Fencing::Immediate } else { Fencing::Deferred };
        let mut proposer = Proposer::take_over(lists.clone(), BallotNumber::above(ballot, actor), fencing);
        let answers = answers.into_iter().enumerate();
        let steps = answers.map(|(member, found)| {
            let answer = Some(Answer::Promised(Option::map(found, Box::new)));
            proposer.on_reply(proposer.round(), MemberIndex(member as u16), answer)
        });
        steps.last().unwrap()
    };
    let must_fence = false;
    assert!(matches!(
        take_over([proposal(1, current_epoch), proposal(1, current_epoch)], must_fence),
        Step::Decided(..)
    ));
    assert_eq!(take_over([None, None], must_fence), Step::TookOver);
    for (answers, must_fence) in [
        ([proposal(1, current_epoch), None], false),
        ([None, proposal(1, current_epoch)], false),
        ([proposal(1, current_epoch), proposal(2, current_epoch)], false),
        ([proposal(1, other_epoch), proposal(1, other_epoch)], false),
        ([proposal(1, current_epoch), proposal(1, current_epoch)], true),
        ([None, None], true),
    ] {
        assert_eq!(take_over(answers.clone(), must_fence), Step::Send, "{answers:?} {must_fence}");
    }
}

/// A `Change` is a read-modify-write operation. `counter_of(actor)` shows whether the actor's change was applied to an object.
/// Another actor's change must neither hide an applied change, nor make an unapplied change look applied.
#[test]
fn applied_change_stays_detectable_after_other_changes() {
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    // Three actors on one node, identified by their `birth`. An incarnation is the low half of a UUID, whose top bits are `10`.
    let (creator, own_actor, other_actor) = (1, 2, 3);
    let incarnation = 1 << 63;
    let context = |birth: u64, time: u64| {
        let (actor, timestamp) = (Actor::for_transactions(incarnation, birth), Hlc::from_wall(time));
        WriteContext { actor, timestamp, now_ms: time }
    };
    let expire = |at_ms| Change::Expire { at_ms, only: ExpiryCondition::Always, read: false };
    let replace = |bytes| Change::Replace { bytes, expiry: Expiry::Keep, only: Condition::Always, read: false };
    let string = [
        Change::Increment { by: 1 },
        Change::Append(text("1")),
        Change::SetRange { offset: 0, bytes: text("2") },
        expire(Some(5000)),
        replace(Some(text("3"))),
        replace(None),
    ];
    let set = [Change::AddMembers(vec![text("a")]), expire(Some(5000)), replace(None)];
    let actor = context(own_actor, 0).actor;
    for changes in [&string[..], &set[..]] {
        let first = Object::default().change(&changes[0], context(creator, 1)).0.unwrap();
        for (own, other) in changes.iter().flat_map(|own| changes.iter().map(move |other| (own, other))) {
            // `own_actor` has already changed the key in an earlier batch.
            let before = first.change(&changes[0], context(own_actor, 2)).0.unwrap();
            let Some(after) = before.change(own, context(own_actor, 3)).0 else { panic!("{own:?} does nothing") };
            let reached = after.counter_of(actor);
            let without_own = before.change(other, context(other_actor, 4)).0.unwrap();
            assert!(without_own.counter_of(actor) < reached, "{own:?} is detected although it was not applied");
            let with_own = after.change(other, context(other_actor, 4)).0.unwrap_or(after);
            assert!(with_own.counter_of(actor) >= reached, "{other:?} hides {own:?}");
        }
    }
}

/// With w = n and sloppy quorums, a majority decides a batch while the third replica is down.
#[test]
fn majority_decides_with_a_replica_down_only_if_sloppy() {
    for sloppy in [true, false] {
        let seed = 0;
        let mut proposer = Proposer::take_over(
            World::with_write_quorum_of_all(seed, sloppy).lists(),
            BallotNumber::default(),
            Fencing::Immediate,
        );
        let mut step = Step::Waiting;
        for (member, answer) in [(0, Answer::Promised(None)), (1, Answer::Promised(None))] {
            step = proposer.on_reply(proposer.round(), MemberIndex(member), Some(answer));
        }
        assert_eq!(step, Step::Send);
        for (member, answer) in [(0, Some(Answer::Accepted)), (1, Some(Answer::Accepted)), (2, None)] {
            step = proposer.on_reply(proposer.round(), MemberIndex(member), answer);
        }
        assert_eq!(matches!(step, Step::Decided(..)), sloppy, "{step:?}");
    }
}

#[test]
fn histories_with_sloppy_write_quorum_of_all_are_serialisable() {
    let mut counts = check::Counts::default();
    for seed in 0..2000 {
        let sloppy = true;
        let mut world = World::with_write_quorum_of_all(seed, sloppy);
        let violation = (0..STEPS).find_map(|_| world.step().err());
        assert_eq!(violation, None, "seed {seed}");
        counts.add(&world.check.counts);
    }
    assert!(counts.answered > 2000 && counts.replica_switches > 100, "{counts:?}");
}

/// Checks that the histories exercise each scenario often enough for the other tests to be meaningful.
#[test]
fn histories_cover_all_failure_scenarios() {
    let mut counts = check::Counts::default();
    for seed in 0..300 {
        let mut world = World::new(seed, None);
        for _ in 0..STEPS {
            world.step().unwrap();
        }
        counts.add(&world.check.counts);
    }
    println!("{counts:?}");
    let check::Counts { answered, read_only, taken_over, plain_reads, from_local_copies, .. } = counts;
    let check::Counts { found_decided, run_again, replica_switches, .. } = counts;
    let often = [answered, read_only, taken_over, plain_reads, from_local_copies];
    assert!(often.iter().all(|&count| count > 200), "{often:?}");
    // After a leader has lost its ballot, its last batch is either `found_decided` or has to be `run_again`.
    let rare = [found_decided, run_again, replica_switches];
    assert!(rare.iter().all(|&count| count > 20), "{rare:?}");
}

#[test]
#[ignore = "slow: make unit-system"]
fn every_planted_bug_is_found() {
    for bug in Bug::ALL {
        // One bug takes thousands of histories to find, so its search starts shortly before the failing seed.
        let first = if bug == Bug::NewListServesBeforeProposal { 14_000 } else { 0 };
        let found = first_violation(first..first + 20_000, Some(bug));
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?}");
    }
}

/// A plain read starts after a transaction was acknowledged. Node 2 responds without having seen the transaction. Node 1 has accepted
/// the transaction's batch, but a later batch *displaces* (overwrites) it in node 1's Paxos state before the read arrives. With
/// `Bug::DroppedUnread`, node 1 drops the displaced batch without first reading its keys from a quorum.
#[test]
fn displaced_batch_is_not_lost() {
    let (read_key, other_key) = (0, 1);
    // The arguments of `deliver`: which node is down, and whether replicas are notified of decided batches.
    let (all_up, node_1_down, node_2_down) = (None, Some(1), Some(2));
    let (with_decisions, without_decisions) = (true, false);
    let first_leader = 0;
    for (next_leader, bug, is_lost) in [(0, None, false), (2, None, false), (2, Some(Bug::DroppedUnread), true)] {
        let mut world = World::new(0, bug);
        world.transact(first_leader, other_key);
        world.deliver(all_up, with_decisions).unwrap();
        world.transact(first_leader, read_key);
        world.deliver(node_2_down, without_decisions).unwrap();
        let read = world.start_read_of(read_key);
        world.send_read(2, read).unwrap();
        for _ in 0..2 {
            world.transact(next_leader, other_key);
            world.deliver(node_1_down, with_decisions).unwrap();
        }
        world.transact(next_leader, other_key);
        world.deliver(all_up, without_decisions).unwrap();
        let result = world.send_read(1, read);
        assert!(world.is_read_complete(read));
        assert_eq!(result.is_err(), is_lost, "leader {next_leader}, {bug:?}: {result:?}");
    }
}

/// `propose_late` delivers an old proposal to a node that has since promised a higher ballot and then lost power.
#[test]
fn promise_persists_across_a_crash() {
    for (bug, is_wrong) in [(None, false), (Some(Bug::PromiseForgotten), true)] {
        let result = World::new(0, bug).propose_late();
        assert_eq!(result.is_err(), is_wrong, "{bug:?}: {result:?}");
    }
}
