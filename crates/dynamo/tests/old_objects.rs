//! Checks objects with the counters, sets and hashes of data levels 1 to 3, which no current node creates.
//!
//! Version 0.11.0 wrote `old_objects.txt` from random histories of three replicas. Each line has two copies of a key and their merge
//! in hexadecimal, followed by the [description](describe) of the merge.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Condition, Context, Expiry, ExpiryCondition, Object, Payload, WriteContext};
use std::sync::LazyLock;

/// A time before all expiries of the recorded histories, and one after some.
const TIMES_MS: [u64; 2] = [40, 100];

/// The recorded objects: both copies and their merge, with the description.
pub static RECORDED: LazyLock<Vec<([Object; 3], &str)>> = LazyLock::new(|| {
    let lines = include_str!("old_objects.txt").lines().map(|line| {
        let mut parts = line.splitn(4, ' ');
        let objects = [(); 3].map(|()| {
            let digits = parts.next().unwrap().as_bytes().chunks(2);
            let bytes = digits.map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap());
            let encoded: Bytes = bytes.collect();
            let object = Object::decode(encoded.clone()).unwrap();
            assert_eq!((object.encode(), object.encoded_len()), (encoded.clone(), encoded.len()));
            object
        });
        (objects, parts.next().unwrap())
    });
    lines.collect()
});

/// Describes what clients read at each time, and ends with a checksum of the results of all kinds of writes.
fn describe(object: &Object) -> String {
    let views = TIMES_MS.map(|now_ms| {
        let visible = object.visible(now_ms)?;
        let members = Vec::from_iter(visible.members());
        let fields = Vec::from_iter(visible.fields());
        Some(format!(
            "{:?} {:?} {:?} {members:?} {fields:?}",
            visible.kind,
            visible.expires_at_ms,
            visible.string()
        ))
    });
    let views = views.map(|view| view.unwrap_or_else(|| String::from("missing"))).join(" | ");
    let written = TIMES_MS.into_iter().flat_map(|now_ms| after_each_write(object, now_ms));
    let bytes: Vec<u8> = written.flat_map(|written| written.encode()).collect();
    let checksum = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI).checksum(&bytes);
    format!("{views} | {:?} {} {checksum:08x}", object.dead_from_ms(), object.obsolete_entries())
}

fn after_each_write(object: &Object, now_ms: u64) -> Vec<Object> {
    let actor = Actor::for_transactions(9 << 60, 1);
    let timestamp = Hlc::from_wall(now_ms).max(object.max_timestamp().unwrap_or_default()).next();
    let write = WriteContext { actor, timestamp, now_ms };
    let expire = |at_ms| Change::Expire { at_ms, only: ExpiryCondition::Always, read: false };
    let changes = [
        Change::Increment { by: 7 },
        Change::Append("1".into()),
        Change::AddMembers(vec!["a".into(), "z".into(), "a".into()]),
        Change::Replace { bytes: Some("new".into()), expiry: Expiry::Keep, only: Condition::Present, read: false },
        expire(None),
        expire(Some(1)),
        expire(Some(500)),
    ];
    let changed = changes.iter().filter_map(|change| object.change(change, write).0);
    let value = write.value(Payload::Bytes("put".into()), None);
    let others = [
        object.put(actor, &Context::default(), value.clone()),
        object.overwrite(actor, value),
        object.clone().flushed(Hlc::from_wall(10)),
        object.clone().shrunk(now_ms),
        object.clone().only_transactional(),
        object.pruned(&object.prunable_entries(|_| false, 8), |_| false),
    ];
    changed.map(|changed| changed.backdated(actor, object, Hlc::default())).chain(others).collect()
}

#[test]
fn merging_is_associative_and_idempotent() {
    for ([one, other, _], _) in RECORDED.clone() {
        for written in after_each_write(&one, TIMES_MS[0]) {
            let all = one.merge(&other).merge(&written);
            assert_eq!((one.merge(&other.merge(&written)), all.merge(&all)), (all.clone(), all));
        }
    }
}

#[test]
fn old_objects_are_merged_read_and_overwritten_as_in_their_release() {
    let mut count = 0;
    for ([one, other, merged], description) in RECORDED.clone() {
        assert_eq!((one.merge(&other), other.merge(&one)), (merged.clone(), merged.clone()));
        assert_eq!(describe(&merged), description, "{merged:?}");
        count += usize::from(!merged.is_plain());
    }
    assert!(count > 100, "only {count} objects have an old format");
}
