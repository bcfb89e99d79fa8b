//! Feeds untrusted bytes to every decoder in this crate. No decoder may panic or allocate more than a small multiple of the input
//! size, and any input that decodes must round-trip.
//!
//! The decoders read objects (the stored state of a key), contexts (version vectors), changes (read-modify-write operations) and
//! their outcomes, ring documents, and Paxos records and messages. An `Actor` identifies a writer in a version vector.
//! `mutate` and `mutate_text` corrupt their first input, and may splice in a part of their second.

#![allow(clippy::unwrap_used, reason = "tests may panic, in functions that tests share too")]

use annulus_fuzz::{FuzzRng, fuzz, mutate, mutate_text, with_memory_limit};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{
    Actor, Change, Condition, Context, Expiry, ExpiryCondition, Object, Outcome, Payload, Value, WriteContext,
};
use dynamo::preference::MemberIndex;
use dynamo::ring::{
    Member, MemberState, PendingReplicas, Phase, Placement, Quorums, Ring, RingView, Target, from_json, to_json,
};
use dynamo::token::{HashKey, Token};
use dynamo::transaction::{Answer, BallotNumber, BatchId, Item, Message, Proposal, Record, patch};
use uuid::Uuid;

/// Maximum size of a generated value.
const VALUE_BYTES_MAX: usize = 4096;
/// The current time for reading and changing decoded objects.
const NOW_MS: u64 = 1000;

/// Returns a decoder's allocation budget: a multiple of the input size, plus a constant.
fn budget(bytes: &[u8]) -> usize {
    64 * bytes.len() + 1024
}

fn random_change(rng: &mut FuzzRng) -> Change {
    let name = |rng: &mut FuzzRng| Bytes::from(vec![b'a' + rng.below(4) as u8; 1 + rng.below(3)]);
    let by = rng.any().cast_signed() >> rng.below(64);
    match rng.below(6) {
        0 => Change::Increment { by },
        1 => Change::AddMembers(vec![name(rng), name(rng)]),
        2 => {
            let if_present = ExpiryCondition::Present { later: rng.below(2) == 0, earlier: false };
            let only = if rng.below(2) == 0 { ExpiryCondition::Always } else { if_present };
            Change::Expire { at_ms: Some(rng.any() >> rng.below(64)), only, read: rng.below(2) == 0 }
        }
        3 => Change::Replace {
            bytes: (!rng.one_in(4)).then(|| name(rng)),
            expiry: if rng.below(2) == 0 { Expiry::Keep } else { Expiry::At(Some(rng.any() >> 20)) },
            only: if rng.below(2) == 0 { Condition::Always } else { Condition::Equal(name(rng)) },
            read: rng.below(2) == 0,
        },
        4 => Change::Append(name(rng)),
        _ => Change::SetRange { offset: rng.number(), bytes: name(rng) },
    }
}

/// Generates an object by applying random changes and merges to three replicas of a key.
fn random_object(rng: &mut FuzzRng) -> Object {
    // Half of the keys start with the data of an early level.
    let recorded = crate::old_objects::RECORDED.get(rng.below(2 * crate::old_objects::RECORDED.len()));
    let mut objects = recorded.map(|(objects, _)| objects.clone()).unwrap_or_default();
    for _ in 0..rng.below(12) {
        let at = rng.below(3);
        let actor = Actor { incarnation: at as u64, birth: rng.below(3) as u64 };
        let newest = objects[at].max_timestamp().unwrap_or_default();
        let timestamp = Hlc(newest.0 + 1 + rng.any() % 1000);
        match rng.below(4) {
            0 => objects[at] = objects[at].merge(&objects[(at + 1) % 3]),
            1 => {
                let value = Value {
                    timestamp,
                    expires_at_ms: None,
                    payload: Payload::Bytes(rng.bytes(3).into()),
                    is_overwrite: false,
                };
                objects[at] = objects[at].put(actor, &Context::default(), value);
            }
            _ => {
                let now_ms = (1 << rng.below(40)).min(timestamp.millis());
                let write = WriteContext { actor, timestamp, now_ms };
                let requested = random_change(rng);
                if requested.bytes() > VALUE_BYTES_MAX {
                    continue;
                }
                if let (Some(changed), _) = objects[at].change(&requested, write) {
                    objects[at] = changed;
                }
            }
        }
    }
    objects[0].merge(&objects[1]).merge(&objects[2])
}

/// Decodes `bytes` as an object, a context, a change and an outcome. A decoded object is also merged with `other`, and a decoded
/// change is applied to `other`.
fn check_decoders(bytes: &Bytes, other: &Object) {
    if let Ok(object) = with_memory_limit(budget(bytes), || Object::decode(bytes.clone())) {
        assert_eq!(object.encode(), *bytes, "the object encoding must be canonical");
        let merged = object.merge(other);
        assert_eq!(merged, other.merge(&object));
        assert_eq!(merged.merge(other), merged);
        assert_eq!(merged.merge(&object), merged);
        assert_eq!(Object::decode(merged.encode()).as_ref(), Ok(&merged));
        let _ = (object.visible(NOW_MS).map(|visible| visible.string()), object.dead_from_ms());
    }
    if let Ok(context) = with_memory_limit(budget(bytes), || Context::decode(bytes)) {
        assert_eq!(context.encode(), *bytes, "the context encoding must be canonical");
    }
    if let Ok(change) = with_memory_limit(budget(bytes), || Change::decode(bytes.clone())) {
        assert_eq!(Change::decode(change.encode()).as_ref(), Ok(&change));
        check_apply(&change, other);
    }
    if let Ok(outcome) = with_memory_limit(budget(bytes), || Outcome::decode(bytes.clone())) {
        assert_eq!(Outcome::decode(outcome.encode()).as_ref(), Ok(&outcome));
    }
}

/// Checks that applying a change allocates memory only in proportion to the inputs and the result. Skips changes that are larger
/// than `VALUE_BYTES_MAX`.
fn check_apply(change: &Change, object: &Object) {
    if change.bytes() > VALUE_BYTES_MAX {
        return;
    }
    let actor = Actor { incarnation: 9, birth: 9 };
    let Some(timestamp) =
        object.max_timestamp().unwrap_or_default().0.max(Hlc::from_wall(NOW_MS).0).checked_add(1)
    else {
        return;
    };
    let budget = 64 * (object.encoded_len() + change.encode().len()) + 8 * VALUE_BYTES_MAX + 4096;
    let write = WriteContext { actor, timestamp: Hlc(timestamp), now_ms: NOW_MS };
    if let (Some(changed), _) = with_memory_limit(budget, || object.change(change, write)) {
        assert_eq!(Object::decode(changed.encode()).as_ref(), Ok(&changed));
    }
}

#[test]
fn decoders_of_objects_survive_anything() {
    fuzz("objects, contexts, changes, outcomes", |rng| {
        let (first, second) = (random_object(rng), random_object(rng));
        let requested = random_change(rng);
        assert_eq!(Change::decode(requested.encode()).as_ref(), Ok(&requested));
        let actor = Actor { incarnation: 1, birth: 1 };
        let write = WriteContext { actor, timestamp: Hlc(1 << 60), now_ms: 1 };
        let (_, outcome) = match requested.bytes() <= VALUE_BYTES_MAX {
            true => first.change(&requested, write),
            false => (None, Outcome::Number(1)),
        };
        let encodings =
            [first.encode(), first.context().encode(), requested.encode(), outcome.encode(), second.encode()];
        let splice_source = &encodings[4];
        for good in &encodings {
            check_decoders(good, &second);
            for _ in 0..8 {
                check_decoders(&Bytes::from(mutate(rng, good, splice_source)), &second);
            }
        }
    });
}

fn random_list(rng: &mut FuzzRng, members: usize) -> Vec<MemberIndex> {
    let first = rng.below(members);
    (0..1 + rng.below(members)).map(|next| MemberIndex(((first + next) % members) as u16)).collect()
}

fn random_ring(rng: &mut FuzzRng) -> Ring {
    let member_count = 1 + rng.below(5);
    let text = |rng: &mut FuzzRng| String::from_utf8_lossy(&rng.bytes(3)).into_owned();
    let members = (0..member_count as u16).map(|index| Member {
        index: MemberIndex(index),
        incarnation: Uuid::from_u64_pair(rng.any(), rng.any()),
        name: text(rng),
        peer_address: text(rng),
        client_address: text(rng),
        zone: rng.one_in(2).then(|| format!("zone-{}", text(rng).replace('/', ""))),
        host: rng.one_in(2).then(|| text(rng)),
        weight: 1 + rng.below(3) as u32,
        state: *rng.pick(&[MemberState::Joining, MemberState::Active, MemberState::Leaving]),
        gone: *rng.pick(&[false, true]),
    });
    let members: Vec<Member> = members.collect();
    let epoch = rng.number();
    let placement = |rng: &mut FuzzRng| {
        let pending = rng.one_in(3).then(|| PendingReplicas {
            list: random_list(rng, member_count),
            phase: *rng.pick(&[Phase::Filling, Phase::Retiring]),
        });
        Placement { preference: random_list(rng, member_count), pending, epoch: rng.number().min(epoch) }
    };
    let n = 1 + rng.below(5) as u8;
    let (r, w) = (1 + rng.below(n.into()) as u8, 1 + rng.below(n.into()) as u8);
    let target = rng.one_in(2).then(|| Target {
        owners: (0..16).map(|_| MemberIndex(rng.below(member_count) as u16)).collect(),
        epoch: rng.number(),
        replica_moves: 7,
        replica_moves_min: 5,
    });
    Ring {
        cluster: Uuid::from_u64_pair(rng.any(), rng.any()),
        epoch,
        quorums: Quorums { n, r, w, sloppy: rng.one_in(2) },
        level: if rng.one_in(2) { 1 } else { 2 },
        copy_bytes_per_second: rng.number(),
        policy: dynamo::ring::Policy { read_only: rng.one_in(2), ..Default::default() },
        hash_key: HashKey([7; 16]),
        members,
        partitions: (0..16).map(|_| placement(rng)).collect(),
        target,
    }
}

/// Checks that any ring that parses also round-trips, and can be used for lookups.
fn check_ring(text: &str) {
    // The budget is larger because serde buffers the fields of a JSON object when it cannot rely on their order.
    let Ok(ring) = with_memory_limit(4 * budget(text.as_bytes()), || from_json(text.as_bytes())) else { return };
    assert_eq!(from_json(to_json(&ring).as_bytes()).unwrap(), ring);
    let Some(view) = RingView::new(ring) else { panic!("a parsed ring has no view: {text}") };
    for token in [Token(0), Token(u64::MAX), view.token(b"key")] {
        let partition = view.partition(token);
        let placement = view.placement(partition).unwrap();
        assert!(placement.preference.iter().all(|&member| view.member(member).is_some()));
        assert!(view.fallbacks(partition).all(|member| !placement.contains(member)));
    }
    let _ = (1..6).map(|members| view.ring().quorums.for_list(members)).collect::<Vec<_>>();
}

#[test]
fn ring_documents_survive_anything() {
    fuzz("ring documents", |rng| {
        let (good, other) = (random_ring(rng), to_json(&random_ring(rng)));
        let text = to_json(&good);
        assert_eq!(from_json(text.as_bytes()).unwrap(), good);
        for _ in 0..32 {
            check_ring(&mutate_text(rng, &text, &other));
        }
        let hash_key = mutate_text(rng, "0123456789abcdef0123456789abcdef", &other);
        if let Ok(key) = hash_key.parse::<HashKey>() {
            assert_eq!(key.to_string().parse::<HashKey>().unwrap(), key);
        }
    });
}

fn random_proposal(rng: &mut FuzzRng) -> Proposal {
    let ballot = |rng: &mut FuzzRng| BallotNumber {
        counter: rng.number() >> 2,
        actor: Actor { incarnation: rng.any(), birth: rng.number() },
    };
    let id = |rng: &mut FuzzRng| BatchId { ballot: ballot(rng), number: rng.number() };
    let items = |rng: &mut FuzzRng| {
        let item = |rng: &mut FuzzRng| Item { key: rng.bytes(3).into(), object: random_object(rng).encode() };
        (0..rng.below(3)).map(|_| item(rng)).collect()
    };
    Proposal {
        ballot: ballot(rng),
        number: rng.number(),
        placement_epoch: rng.number(),
        id: id(rng),
        items: items(rng),
        previous_batch: rng.one_in(2).then(|| id(rng)),
        previous_writes: items(rng),
        receipts: {
            let length = rng.below(3) * 20;
            rng.bytes(length).into()
        },
        condition: rng.one_in(2).then(|| dynamo::transaction::CommitCondition {
            home: 7,
            ballot: ballot(rng),
            counter: rng.number(),
        }),
    }
}

#[test]
fn decoders_of_transactions_survive_anything() {
    fuzz("records and messages of transactions", |rng| {
        let proposal = random_proposal(rng);
        let mut record = Record::default();
        let _ = record.accept(proposal.clone());
        let keys = vec![(Bytes::from(rng.bytes(3)), rng.any()); rng.below(3)];
        let good = [
            record.encode(),
            Message::Prepare(proposal.ballot).encode(),
            Message::Read { ballot: proposal.ballot, decided: proposal.previous_batch, keys: keys.clone() }
                .encode(),
            Message::Accept(proposal.clone()).encode(),
            Message::AcceptIfCopiesMatch(proposal.clone(), keys).encode(),
            Message::Decided(proposal.id).encode(),
            Answer::Promised(Some(proposal.clone().into())).encode(),
            Answer::Objects(vec![None, Some(rng.bytes(5).into())]).encode(),
            Answer::Refused(proposal.ballot).encode(),
        ];
        let (encoded_record, encoded_accept, encoded_promise) = (&good[0], &good[3], &good[6]);
        assert_eq!(Record::decode(encoded_record.clone()), Ok(record));
        assert_eq!(Message::decode(encoded_accept.clone()), Ok(Message::Accept(proposal.clone())));
        assert_eq!(Answer::decode(encoded_promise.clone()), Ok(Answer::Promised(Some(proposal.into()))));
        for bytes in &good {
            let corrupted = Bytes::from(mutate(rng, bytes, encoded_accept));
            for bytes in [bytes, &corrupted] {
                if let Ok(record) = with_memory_limit(budget(bytes), || Record::decode(bytes.clone())) {
                    assert_eq!(record.encode(), *bytes);
                }
                if let Ok(message) = with_memory_limit(budget(bytes), || Message::decode(bytes.clone())) {
                    assert_eq!(message.encode(), *bytes);
                }
                if let Ok(answer) = with_memory_limit(budget(bytes), || Answer::decode(bytes.clone())) {
                    assert_eq!(answer.encode(), *bytes);
                }
            }
        }
    });
}

/// Returns a version of `base` in which a few ranges are replaced, inserted or removed.
fn edited(rng: &mut FuzzRng, base: &[u8]) -> Vec<u8> {
    let mut object = base.to_vec();
    for _ in 0..rng.below(4) {
        let (start, inserted) = (rng.below(object.len() + 1), rng.below(40));
        let end = object.len().min(start + rng.below(40));
        object.splice(start..end, rng.bytes(inserted));
    }
    object
}

#[test]
fn patches_survive_anything() {
    fuzz("patches", |rng| {
        let length = *rng.pick(&[0, 10, 300, 4000, 32 << 10, (32 << 10) + 1, 100_000]);
        let base = if rng.one_in(4) { vec![b'x'; length] } else { rng.bytes(length) };
        let (object, other_base) = (edited(rng, &base), edited(rng, &base));
        let Some(good) = patch::create(&base, &object) else {
            return assert!(length < 4000, "a small edit of {length} bytes has no patch");
        };
        assert!(patch::is_patch(&good) && good.len() <= object.len() / 2);
        assert_eq!(patch::apply(&base, &good).unwrap(), object);
        let corrupted = Bytes::from(mutate(rng, &good, &base[..length.min(100)]));
        for (base, patch) in [(&base, &corrupted), (&other_base, &good), (&other_base, &corrupted)] {
            let applied = with_memory_limit(2 * base.len() + 1024, || patch::apply(base, patch));
            assert!(applied.is_none_or(|applied| applied == object), "a patch has yielded a wrong object");
        }
    });
}

#[test]
fn message_with_a_patch_has_a_kind_that_earlier_releases_reject() {
    let rng = &mut FuzzRng::new(1);
    let base = rng.bytes(1000);
    for (object, kind) in [(random_object(rng).encode(), 4), (patch::create(&base, &base).unwrap(), 5)] {
        let items = [Item { key: "key".into(), object }].into();
        let message = Message::AcceptIfCopiesMatch(Proposal { items, ..random_proposal(rng) }, Vec::new());
        let mut encoded = message.encode().to_vec();
        assert_eq!((encoded[1], Message::decode(encoded.clone().into())), (kind, Ok(message)));
        encoded[1] ^= 1;
        assert!(Message::decode(encoded.into()).is_err());
    }
}
