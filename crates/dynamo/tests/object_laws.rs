//! Property tests for `Object`, the state of one key: its concurrent values (*siblings*) and a version vector (its *context*).
//!
//! An *actor* is a writer's ID in version vectors. It consists of a node's ID (`incarnation`) and a number that the node never reuses
//! (`birth`). A context *covers* a dot if it includes that write.

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value};
use proptest::prelude::*;

/// Generates one of only six actors, so that random objects often share actors.
fn actor() -> impl Strategy<Value = Actor> {
    (0u64..3, 1u64..3).prop_map(|(incarnation, birth)| Actor { incarnation, birth })
}

fn context() -> impl Strategy<Value = Context> {
    prop::collection::vec((actor(), 0u64..6), 0..4).prop_map(Context::from_iter)
}

fn value() -> impl Strategy<Value = Value> {
    let payload = prop_oneof![
        1 => Just(Payload::Tombstone),
        3 => (0u8..4).prop_map(|byte| Payload::Bytes(Bytes::from(vec![byte; usize::from(byte)]))),
    ];
    let expiry = prop::option::of(0u64..4);
    (0u64..4, expiry, payload, any::<bool>()).prop_map(|(timestamp, expires_at_ms, payload, is_overwrite)| Value {
        timestamp: Hlc(timestamp),
        expires_at_ms,
        payload,
        is_overwrite,
    })
}

/// Generates an object by applying puts with arbitrary actors and contexts. The results include states that no correct run produces,
/// such as a dot with two values, or a context that covers writes that never happened.
fn object() -> impl Strategy<Value = Object> {
    prop::collection::vec((actor(), context(), value()), 0..8).prop_map(|puts| {
        puts.into_iter()
            .fold(Object::default(), |object, (actor, context, value)| object.put(actor, &context, value))
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn merging_is_commutative_associative_and_idempotent(a in object(), b in object(), c in object()) {
        prop_assert_eq!(a.merge(&b), b.merge(&a));
        prop_assert_eq!(a.merge(&b).merge(&c), a.merge(&b.merge(&c)));
        prop_assert_eq!(a.merge(&a), a.clone());
        prop_assert_eq!(a.merge(&b).merge(&b), a.merge(&b));
        prop_assert_eq!(a.merge(&Object::default()), a);
    }

    #[test]
    fn objects_are_equal_if_and_only_if_their_encodings_are_equal(a in object(), b in object()) {
        prop_assert_eq!(a == b, a.encode() == b.encode());
    }

    #[test]
    fn a_put_replaces_what_its_context_covers_and_nothing_else(
        object in object(), actor in actor(), context in context(), value in value()
    ) {
        let after = object.put(actor, &context, value.clone());
        for (dot, old_value) in object.siblings() {
            let is_kept = after.siblings().any(|(other_dot, value)| other_dot == dot && value == old_value);
            prop_assert_eq!(is_kept, !context.covers(dot));
        }
        let dot_counter = object.context().get(actor).max(context.get(actor)) + 1;
        let (written, _): (Vec<_>, Vec<_>) = after.siblings().partition(|(dot, _)| !object.context().covers(*dot));
        prop_assert_eq!(written.len(), 1);
        let (new_dot, new_value) = written[0];
        prop_assert_eq!((new_dot.actor, new_dot.counter), (actor, dot_counter));
        prop_assert_eq!(new_value, &value);
    }

    #[test]
    fn shrunk_object_wins_over_its_values_and_loses_to_later_writes(
        object in object(), actor in actor(), value in value(), at_ms in 0u64..4
    ) {
        let shrunk = object.clone().shrunk(at_ms);
        prop_assert_eq!(shrunk.dead_from_ms(), Some(0));
        prop_assert_eq!(&Object::decode(shrunk.encode()).unwrap(), &shrunk);
        prop_assert_eq!(&object.merge(&shrunk), &shrunk);
        let written = object.overwrite(actor, value);
        prop_assert_eq!(written.merge(&shrunk), written);
    }

    #[test]
    fn contexts_merge_by_pointwise_maximum(a in context(), b in context()) {
        let both: Context = a.iter().chain(b.iter()).collect();
        prop_assert_eq!(&both, &b.iter().chain(a.iter()).collect());
        for incarnation in 0..3 {
            for birth in 1..3 {
                let actor = Actor { incarnation, birth };
                prop_assert_eq!(both.get(actor), a.get(actor).max(b.get(actor)));
            }
        }
    }

    /// A value is live if it is neither a tombstone nor expired. `visible` returns the value that clients see.
    #[test]
    fn object_is_live_if_and_only_if_it_has_a_live_sibling(object in object(), now_ms in 0u64..5) {
        let has_lost = |dot, value: &Value| value.is_overwrite && object.siblings().any(|(other_dot, other)| {
            other.is_overwrite && (other.timestamp, other_dot) > (value.timestamp, dot)
        });
        let is_live = object.siblings().any(|(dot, value)| value.is_live_at(now_ms) && !has_lost(dot, value));
        prop_assert_eq!(object.is_live_at(now_ms), is_live);
        prop_assert_eq!(object.dead_from_ms().is_none_or(|at_ms| at_ms > now_ms), is_live);
        if object.visible(now_ms).is_some() {
            prop_assert!(object.is_live_at(now_ms));
        }
    }
}
