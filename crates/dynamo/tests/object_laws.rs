//! Laws that hold for arbitrary objects: merging is a join, and objects are equal exactly if their encodings are.

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value};
use proptest::prelude::*;

/// Few actors and small counters, so that objects often overlap.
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
    (0u64..4, expiry, payload).prop_map(|(timestamp, expires_at_ms, payload)| Value {
        timestamp: Hlc(timestamp),
        expires_at_ms,
        payload,
    })
}

/// Applies arbitrary puts with arbitrary actors and contexts. This includes states that no correct run produces, such as a dot
/// with two values, or contexts that cover nonexistent events.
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
    fn objects_are_equal_exactly_if_their_encodings_are(a in object(), b in object()) {
        prop_assert_eq!(a == b, a.encode() == b.encode());
    }

    #[test]
    fn a_put_replaces_what_its_context_covers_and_nothing_else(
        object in object(), actor in actor(), context in context(), value in value()
    ) {
        let after = object.put(actor, &context, value.clone());
        for (dot, before) in object.siblings() {
            let kept = after.siblings().any(|(kept, value)| kept == dot && value == before);
            prop_assert_eq!(kept, !context.covers(dot));
        }
        let dot_counter = object.context().get(actor).max(context.get(actor)) + 1;
        let (written, _): (Vec<_>, Vec<_>) = after.siblings().partition(|(dot, _)| !object.context().covers(*dot));
        prop_assert_eq!(written.len(), 1);
        prop_assert_eq!((written[0].0.actor, written[0].0.counter), (actor, dot_counter));
        prop_assert_eq!(written[0].1, &value);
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

    #[test]
    fn object_is_live_exactly_if_a_sibling_is(object in object(), now_ms in 0u64..5) {
        let values = || object.siblings().map(|(_, value)| value);
        prop_assert_eq!(object.is_live_at(now_ms), values().any(|value| value.is_live_at(now_ms)));
        if object.visible(now_ms).is_some() {
            prop_assert!(object.is_live_at(now_ms));
        }
    }
}
