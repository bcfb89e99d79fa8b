//! Individual races and data loss scenarios, many of them from the literature.
//!
//! An `Object` is the state of one key: a dotted version vector, and the concurrent values (siblings). `put` replaces the values
//! that its causal `Context` covers, and `overwrite` replaces all values in the object. gRPC clients read all siblings, whereas
//! Redis clients see only the value with the latest timestamp (`Hlc`).
//!
//! An `Actor` is a writer with its own counter in the version vector. An actor consists of an `incarnation`, which identifies a node's
//! data directory, and a number called its `birth`. Whenever a node may have lost its state for the key, it takes a new birth, and so
//! becomes a new actor. This ensures that no actor's counter ever restarts.

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{
    Actor, Change, Context, FieldExpiry, Kind, Object, Payload, Value, WriteContext, pack_expiring_hash,
};

const A: Actor = Actor { incarnation: 0xa, birth: 1 };
const B: Actor = Actor { incarnation: 0xb, birth: 1 };
/// The current time, in tests in which nothing expires.
const NOW_MS: u64 = 0;

fn value(text: &'static str, timestamp: u64) -> Value {
    Value {
        timestamp: Hlc(timestamp),
        expires_at_ms: None,
        payload: Payload::Bytes(Bytes::from(text)),
        is_overwrite: false,
    }
}

fn tombstone(timestamp: u64) -> Value {
    Value { timestamp: Hlc(timestamp), expires_at_ms: None, payload: Payload::Tombstone, is_overwrite: false }
}

fn sibling_texts(object: &Object) -> Vec<String> {
    let text = |value: &Value| match &value.payload {
        Payload::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Payload::Tombstone => String::from("(deleted)"),
    };
    let mut texts: Vec<_> = object.siblings().map(|(_, value)| text(value)).collect();
    texts.sort();
    texts
}

/// Returns the value that a Redis client sees: the last write, unless it is a tombstone or has expired.
fn visible_string(object: &Object, now_ms: u64) -> Option<Bytes> {
    object.visible(now_ms).map(|visible| visible.string())
}

/// Preguiça et al., figure 3: a plain version vector with one entry for each server would treat the second write as newer.
#[test]
fn two_clients_that_race_through_one_replica_leave_two_siblings() {
    let start = Object::default().put(A, &Context::default(), value("start", 1));
    let read = start.context();
    let raced = start.put(A, &read, value("one", 2)).put(A, &read, value("two", 3));
    assert_eq!(sibling_texts(&raced), ["one", "two"]);
    // A write based on both siblings replaces both. A late write based only on "start" does not replace the merged value.
    let merged = raced.put(A, &raced.context(), value("both", 4));
    assert_eq!(sibling_texts(&merged), ["both"]);
    assert_eq!(sibling_texts(&merged.put(B, &read, value("late", 5))), ["both", "late"]);
}

#[test]
fn concurrent_writes_stay_siblings_until_a_client_has_read_both() {
    let at_a = Object::default().put(A, &Context::default(), value("a", 1));
    let at_b = Object::default().put(B, &Context::default(), value("b", 2));
    let both = at_a.merge(&at_b);
    assert_eq!(sibling_texts(&both), ["a", "b"]);
    let chosen = both.put(B, &both.context(), value("chosen", 3));
    assert_eq!(sibling_texts(&at_a.merge(&chosen)), ["chosen"], "an old copy brings nothing back");
}

#[test]
fn a_blind_put_never_destroys_a_value() {
    let object = Object::default().put(A, &Context::default(), value("unseen", 1));
    assert_eq!(sibling_texts(&object.put(A, &Context::default(), value("blind", 2))), ["blind", "unseen"]);
    assert_eq!(sibling_texts(&object.put(B, &Context::default(), value("blind", 2))), ["blind", "unseen"]);
}

/// A client read at one replica and writes at another replica, which has not yet received the value that the client read.
#[test]
fn value_replaced_before_it_arrives_is_discarded() {
    let at_a = Object::default().put(A, &Context::default(), value("old", 1));
    let at_b = Object::default().put(B, &at_a.context(), value("new", 2));
    assert_eq!(sibling_texts(&at_b), ["new"]);
    assert_eq!(sibling_texts(&at_b.merge(&at_a)), ["new"]);
    assert_eq!(sibling_texts(&at_a.merge(&at_b)), ["new"]);
}

#[test]
fn delete_replaces_seen_values_and_is_sibling_of_concurrent_ones() {
    let object = Object::default().put(A, &Context::default(), value("seen", 1));
    let deleted = object.put(A, &object.context(), tombstone(3));
    // `dead_from_ms` is the time from which no sibling is readable: zero for a deleted key, and `None` if a sibling never expires.
    assert!(
        deleted.dead_from_ms() == Some(0)
            && !deleted.is_live_at(NOW_MS)
            && visible_string(&deleted, NOW_MS).is_none()
    );
    // The other write is concurrent with the delete. A Redis client sees the delete, which has the later timestamp. A gRPC
    // client still sees the write.
    let raced = deleted.merge(&object.put(B, &object.context(), value("raced", 2)));
    assert_eq!(sibling_texts(&raced), ["(deleted)", "raced"]);
    assert!(
        raced.is_live_at(NOW_MS) && visible_string(&raced, NOW_MS).is_none() && raced.dead_from_ms().is_none()
    );
}

/// Riak's bug kv679: a replica forgets a key, its actor's counter restarts at one, and a write is lost.
#[test]
fn a_replica_that_forgot_a_key_needs_a_new_birth() {
    let before = Object::default().put(A, &Context::default(), value("first", 1)).overwrite(A, value("second", 2));

    let reissued = Object::default().put(A, &Context::default(), value("acknowledged", 3));
    assert_eq!(
        sibling_texts(&before.merge(&reissued)),
        ["second"],
        "with the old birth the new write is mistaken for a replaced write"
    );

    let reborn = Actor { birth: 2, ..A };
    let restarted = Object::default().put(reborn, &Context::default(), value("acknowledged", 3));
    let merged = before.merge(&restarted);
    assert_eq!(sibling_texts(&merged), ["acknowledged", "second"], "with a new birth nothing is lost");
    assert_eq!(visible_string(&merged, NOW_MS).unwrap(), "acknowledged");
    // `own_actor` returns the actor that a node reuses for its next write. The closure says which actors the node trusts.
    assert_eq!(merged.own_actor(A.incarnation, |_| true), Some(reborn), "the new actor is reused");
    assert_eq!(merged.own_actor(0xc, |_| true), None);
}

/// The other half of kv679: a copy that still has the old values is merged with a write whose context covers them.
#[test]
fn new_birth_does_not_resurrect_replaced_values() {
    let old = Object::default().put(A, &Context::default(), value("old", 1));
    let reborn = Actor { birth: 2, ..A };
    let new = Object::default().put(reborn, &old.context(), value("new", 2));
    assert_eq!(sibling_texts(&new.merge(&old)), ["new"]);
}

#[test]
fn timestamp_tie_has_same_winner_on_all_replicas() {
    let at_a = Object::default().put(A, &Context::default(), value("a", 7));
    let at_b = Object::default().put(B, &Context::default(), value("b", 7));
    assert_eq!(visible_string(&at_a.merge(&at_b), NOW_MS).unwrap(), "b");
    assert_eq!(visible_string(&at_b.merge(&at_a), NOW_MS).unwrap(), "b");
}

#[test]
fn expired_winner_does_not_expose_an_older_value() {
    let expiring = Value { expires_at_ms: Some(100), ..value("short", 2) };
    let object =
        Object::default().put(A, &Context::default(), value("long", 1)).put(B, &Context::default(), expiring);
    assert_eq!(visible_string(&object, 99).unwrap(), "short");
    assert_eq!(visible_string(&object, 100), None);
    assert!(object.is_live_at(100), "a gRPC client still sees the older sibling");
}

/// A hash disappears when its last field expires (`last_ms`) or when the key expires (`expires_at_ms`), whichever is earlier. Only
/// the key's expiry time is reported to clients.
#[test]
fn hash_expires_with_its_last_field() {
    for (last_ms, expires_at_ms, effective_expiry_ms) in [
        (Some(50), None, Some(50)),
        (Some(50), Some(30), Some(30)),
        (Some(50), Some(70), Some(50)),
        (None, Some(70), Some(70)),
        (None, None, None),
    ] {
        // A real hash stores a tree of fields after the expiry times. Here, "tree" is a placeholder for it.
        let payload = Payload::Bytes(pack_expiring_hash(FieldExpiry { first_ms: 10, last_ms }, b"tree"));
        let object = Object::default().put(
            A,
            &Context::default(),
            Value { timestamp: Hlc(1), expires_at_ms, payload, is_overwrite: false },
        );
        assert_eq!(object.dead_from_ms(), effective_expiry_ms);
        assert_eq!(object.first_field_expiry_ms(), Some(10));
        let end = effective_expiry_ms.unwrap_or(u64::MAX);
        let visible = object.visible(end - 1).unwrap();
        assert_eq!((visible.kind, visible.expires_at_ms), (Kind::Hash, expires_at_ms));
        assert_eq!(visible.encoded_head().unwrap(), "tree");
        assert_eq!(object.visible(end).is_some(), effective_expiry_ms.is_none());
        assert_eq!(object.is_live_at(end), effective_expiry_ms.is_none());
    }
}

/// Each transaction ballot and each node restart adds a new actor. An actor's entry is *obsolete* once its value is replaced.
#[test]
fn obsolete_version_vector_entries_can_be_pruned() {
    let write_context = |birth| {
        // Real incarnations start with the bits `10`. `for_transactions` inverts all bits, and `01` marks a transaction's actor.
        let incarnation = 1 << 63;
        let actor = Actor::for_transactions(incarnation, birth);
        WriteContext { actor, timestamp: Hlc::from_wall(birth), now_ms: birth }
    };
    let add = |object: &Object, context| object.change(&Change::Increment { by: 2 }, context).0.unwrap();
    // 99 plain writes, and then 200 increments.
    let set = (1..100)
        .fold(Object::default(), |object, birth| object.overwrite(Actor { birth, ..A }, value("5", birth)));
    let counter = (100..300).fold(set, |object, birth| add(&object, write_context(birth)));
    assert_eq!(visible_string(&counter, NOW_MS).unwrap(), "405");
    assert_eq!(counter.obsolete_entries(), 99 + 199);

    let is_replica = |incarnation| incarnation == A.incarnation;
    let prunable = counter.prunable_entries(is_replica, usize::MAX);
    assert!(counter.has_replaced(&prunable) && !counter.has_replaced(&counter.context()));
    let pruned = counter.pruned(&prunable, is_replica);
    assert_eq!((visible_string(&pruned, NOW_MS).unwrap(), pruned.obsolete_entries()), (Bytes::from("405"), 1));
    assert!(pruned.encoded_len() < 60, "{} bytes", pruned.encoded_len());
    assert_eq!(
        pruned.own_actor(A.incarnation, |_| true),
        Some(Actor { birth: 99, ..A }),
        "the replica keeps its newest actor"
    );
    assert_eq!(Object::decode(pruned.encode()), Ok(pruned));
}

/// Births start at a random number after each restart, so a node's old actor (birth 7) may have a higher birth than its new actor
/// (birth 3). The node must still reuse the new actor, because it does not trust actors from before the restart.
#[test]
fn node_reuses_its_trusted_actor_despite_higher_old_births() {
    let old = Object::default().put(Actor { birth: 7, ..A }, &Context::default(), value("old", 1));
    let new = old.overwrite(Actor { birth: 3, ..A }, value("new", 2));
    assert_eq!(new.own_actor(A.incarnation, |actor| actor.birth < 7), Some(Actor { birth: 3, ..A }));
    assert_eq!(new.own_actor(A.incarnation, |actor| actor.birth < 3), None);
}

/// `flushed(until)` applies a `FLUSHDB`: it removes all data with timestamps up to and including `until`.
#[test]
fn write_after_flush_starts_empty_and_old_copies_resurrect_nothing() {
    let add = |object: &Object, by, timestamp| {
        let context = WriteContext { actor: B, timestamp: Hlc(timestamp), now_ms: NOW_MS };
        object.change(&Change::Increment { by }, context).0.unwrap()
    };
    let first = add(&Object::default(), 3, 1);
    // The key is incremented, overwritten and incremented again. One replica misses the last increment.
    let missed = first.put(A, &first.context(), value("40", 2));
    let old = add(&missed, 2, 3);
    assert_eq!(visible_string(&old, NOW_MS).unwrap(), "42");
    let empty = old.clone().flushed(Hlc(3));
    assert!(visible_string(&empty, NOW_MS).is_none() && empty.siblings().next().is_none());
    let counted = add(&empty, 1, 8);
    for copy in [&counted, &old.merge(&counted), &missed.merge(&counted), &first.merge(&counted)] {
        assert_eq!(visible_string(copy, NOW_MS).unwrap(), "1");
    }
    assert_eq!(counted.clone().flushed(Hlc(3)), counted, "the increment is newer than the flush");
    assert_eq!(Object::default().flushed(Hlc(3)), Object::default());
}

#[test]
fn flush_removes_older_siblings_and_keeps_newer_ones() {
    let old = Object::default().put(A, &Context::default(), value("old", 3));
    let both = old.put(B, &Context::default(), value("new", 5));
    let remaining = |until| {
        let object = both.clone().flushed(Hlc(until));
        object.siblings().map(|(_, value)| value.timestamp.0).collect::<Vec<_>>()
    };
    assert_eq!([remaining(2), remaining(3), remaining(4), remaining(5)], [vec![3, 5], vec![5], vec![5], vec![]]);
}

/// Each put that reaches no replica has its own actor, so an object can have more actors than a context.
#[test]
fn siblings_of_any_number_of_actors_can_be_merged() {
    let actors = (1..=2 * Context::ACTORS_MAX as u64).map(|birth| Actor { birth: birth << 50, ..A });
    let mut object =
        actors.fold(Object::default(), |object, actor| object.put(actor, &Context::default(), value("x", 1)));
    for expected in [Context::ACTORS_MAX + 1, 2, 1] {
        let shown = object.show(&Context::default(), NOW_MS, |_| true);
        let context = Context::decode(&shown.context.encode()).unwrap();
        object = object.put(B, &context, value("merged", 2));
        assert!(object.sibling_count() <= expected + 1, "{} siblings", object.sibling_count());
    }
    assert_eq!(sibling_texts(&object), ["merged"]);
}

#[test]
fn large_object_drops_only_the_plain_overwrites_that_have_lost() {
    let overwrite = |text, timestamp| Value { is_overwrite: true, ..value(text, timestamp) };
    let blind = |actor, value| Object::default().overwrite(actor, value);
    let lost = blind(Actor { birth: 2, ..A }, overwrite("lost", 2));
    // An actor's overwrite cannot be replaced without its earlier put.
    let both = blind(A, value("put", 1)).put(A, &Context::default(), overwrite("after put", 3));
    let page = blind(Actor::for_transactions(1 << 63, 1), overwrite("page", 4));
    let small = lost.merge(&both).merge(&page).merge(&blind(B, overwrite("winner", 5)));
    assert_eq!(small.clone().without_lost_overwrites(), small);

    let padding = Value { payload: Payload::Bytes(vec![b'z'; 100_000].into()), ..value("", 1) };
    let large = small.merge(&blind(Actor { birth: 2, ..B }, padding));
    let pruned = large.clone().without_lost_overwrites();
    assert_eq!(sibling_texts(&pruned)[..4], ["after put", "page", "put", "winner"]);
    assert!(pruned.current_siblings().eq(large.current_siblings()) && pruned.context() == large.context());
    assert!(pruned.merge(&large) == pruned && lost.merge(&pruned) == pruned, "a late copy revives nothing");

    let [first, second] =
        [1, 2].map(|birth| blind(Actor { incarnation: 1 << 63, birth }.blind(), overwrite("blind", birth + 1)));
    let hidden = large.merge(&first).merge(&second);
    let pruned = hidden.clone().without_lost_overwrites();
    assert_eq!(pruned.siblings().filter(|(dot, _)| dot.actor.is_blind()).count(), 1);
    assert!(pruned.current_siblings().eq(hidden.current_siblings()), "the puts stay hidden");
}
