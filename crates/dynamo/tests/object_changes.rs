//! Tests read-modify-write operations on an `Object`, the state of one key.
//!
//! An `Actor` identifies a writer in the version vector. It consists of a node (`incarnation`) and a `birth` number, which the node
//! changes whenever it may have lost its state for the key.
//!
//! `Object::change` applies a read-modify-write operation. It returns the new object (`None` if nothing was written) and an `Outcome`
//! for the client. `Object::visible` returns the value that a client sees.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Expiry, Object, Outcome, Payload, Value, WriteContext};

fn actor_of(node: u64) -> Actor {
    Actor { incarnation: node, birth: 1 }
}

/// Returns the context of a write by `node`. `timestamp_ms` orders the write, and `now_ms` decides what has expired.
fn write_context(node: u64, timestamp_ms: u64, now_ms: u64) -> WriteContext {
    let (actor, timestamp) = (actor_of(node), Hlc::from_wall(timestamp_ms));
    WriteContext { actor, timestamp, now_ms }
}

fn changed(object: &Object, change: &Change, context: WriteContext) -> Object {
    object.change(change, context).0.unwrap()
}

fn visible_string(object: &Object, now_ms: u64) -> Option<Bytes> {
    object.visible(now_ms).map(|visible| visible.string())
}

fn string(text: &'static str, timestamp: u64, expires_at_ms: Option<u64>) -> Value {
    let payload = Payload::Bytes(Bytes::from_static(text.as_bytes()));
    Value { timestamp: Hlc::from_wall(timestamp), expires_at_ms, payload, is_overwrite: false }
}

#[test]
fn increment_applies_to_a_number_written_by_set() {
    let five = Object::default().overwrite(actor_of(1), string("5", 10, None));
    let (six, outcome) = five.change(&Change::Increment { by: 1 }, write_context(1, 20, 20));
    assert_eq!(outcome, Outcome::Number(6));
    assert_eq!(visible_string(&six.unwrap(), 20).unwrap(), "6");
}

#[test]
fn expire_does_not_undo_a_concurrent_set() {
    let old = Object::default().overwrite(actor_of(1), string("5", 10, None));
    let expire = Change::Expire { at_ms: Some(1000), only: dynamo::object::ExpiryCondition::Always, read: false };
    let expiring = changed(&old, &expire, write_context(1, 30, 30));
    assert_eq!(visible_string(&expiring, 999).unwrap(), "5");
    assert_eq!(visible_string(&expiring, 1000), None);
    let set = old.overwrite(actor_of(2), string("new", 20, None));
    let both = expiring.merge(&set);
    assert_eq!(visible_string(&both, 1001).unwrap(), "new", "the concurrent SET must clear the expiry");
}

#[test]
fn expired_set_is_empty_and_keeps_later_additions() {
    let add = |object: &Object, member: &'static str, context| {
        changed(object, &Change::AddMembers(vec![Bytes::from_static(member.as_bytes())]), context)
    };
    let expire = Change::Expire { at_ms: Some(100), only: dynamo::object::ExpiryCondition::Always, read: false };
    let old = changed(&add(&Object::default(), "a", write_context(1, 10, 10)), &expire, write_context(1, 11, 11));
    assert_eq!(old.visible(99).unwrap().members().count(), 1);
    assert!(old.visible(100).is_none());
    let one = add(&old, "b", write_context(1, 100, 100));
    let other = add(&old, "c", write_context(2, 110, 110));
    let both = one.merge(&other).merge(&old);
    let members: Vec<_> = both.visible(200).unwrap().members().cloned().collect();
    assert_eq!(members, ["b", "c"]);
    assert_eq!(both.visible(200).unwrap().expires_at_ms, None);
}

/// A delete also removes older data that its coordinator has not seen.
#[test]
fn delete_removes_all_older_data() {
    let set = changed(&Object::default(), &Change::AddMembers(vec!["a".into()]), write_context(1, 10, 10));
    let counted = changed(&Object::default(), &Change::Increment { by: 1 }, write_context(1, 10, 10));
    let tombstone = Value {
        timestamp: Hlc::from_wall(20),
        expires_at_ms: None,
        payload: Payload::Tombstone,
        is_overwrite: true,
    };
    let deleted = Object::default().overwrite(actor_of(2), tombstone);
    for older in [set, counted] {
        let merged = deleted.merge(&older);
        assert!(merged.visible(30).is_none() && merged.dead_from_ms() == Some(0), "{merged:?}");
    }
}

#[test]
fn conditional_replace_checks_value_and_keeps_expiry() {
    let replace = |bytes: &'static str, only| Change::Replace {
        bytes: Some(Bytes::from_static(bytes.as_bytes())),
        expiry: Expiry::Keep,
        only,
        read: true,
    };
    let object = Object::default().overwrite(actor_of(1), string("a", 10, Some(500)));
    let (written, outcome) =
        object.change(&replace("b", dynamo::object::Condition::Absent), write_context(1, 20, 20));
    assert!(written.is_none());
    // `done` is whether the replacement was applied, and `before` is the old value, which `read: true` requests.
    assert_eq!(outcome, Outcome::Replaced { done: false, existed: true, before: Some("a".into()) });
    let after =
        changed(&object, &replace("b", dynamo::object::Condition::Equal("a".into())), write_context(1, 20, 20));
    assert_eq!(after.visible(20).unwrap().expires_at_ms, Some(500));
    assert_eq!(visible_string(&after, 499).unwrap(), "b");
    assert_eq!(visible_string(&after, 500), None);
}
