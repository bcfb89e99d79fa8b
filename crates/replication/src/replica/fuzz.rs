//! Fuzzes the decoders for data that this node reads from its own disk: hints, saved counters and storage keys.
//!
//! A *storage key* is a key's 8-byte token followed by the key. A hint's key is the 16-byte UUID of its target member followed by a
//! storage key. The *saved counters* are the node's object counts, and the checksum of each anti-entropy token range (`Leaves`).
//! `mutate(rng, good, other)` corrupts `good` at random, and may append a part of `other`.

use super::hints::{Hints, split_hint_key, target_and_token};
use super::summary::counters_codec;
use super::{ReplicaError, split_storage_key, storage_key};
use crate::replica::{Counters, GracePeriod, Leaves, Overlay, Table};
use crate::storage::{Committer, Engine, Keyspace, MemoryEngine, Mutation, Reader};
use annulus_fuzz::{FuzzRng, fuzz, mutate, with_memory_limit};
use annulus_store::config::Limits;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::Token;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const UUID_BYTES: usize = 16;
const TOKEN_BYTES: usize = 8;

fn random_object(rng: &mut FuzzRng) -> Object {
    let value = Value {
        timestamp: Hlc(rng.number()),
        expires_at_ms: rng.one_in(2).then(|| rng.number()),
        payload: if rng.one_in(2) { Payload::Tombstone } else { Payload::Bytes(rng.bytes(9).into()) },
        is_overwrite: false,
    };
    Object::default().overwrite(Actor { incarnation: rng.any(), birth: rng.number() }, value)
}

fn random_hint_key(rng: &mut FuzzRng) -> Vec<u8> {
    let mut key = rng.bytes(UUID_BYTES);
    let name = rng.bytes(5);
    key.extend_from_slice(&storage_key(Token(rng.number()), &name));
    key
}

#[test]
fn key_decoders_survive_corrupt_input() {
    // The decoders may allocate enough to share the input buffer, but must not copy it.
    let allocated_bytes_max = 64;
    fuzz("storage keys and keys of hints", |rng| {
        let good = random_hint_key(rng);
        let bytes = Bytes::from(mutate(rng, &good, b"other"));
        if let Some((token, key)) = with_memory_limit(allocated_bytes_max, || split_storage_key(&bytes)) {
            assert_eq!(storage_key(token, &key), bytes);
        }
        match with_memory_limit(allocated_bytes_max, || split_hint_key(bytes.clone(), Bytes::new())) {
            Some(hint) => {
                let (target, token) = target_and_token(&bytes).unwrap();
                let encoded_again = [target.as_bytes(), &storage_key(hint.token, &hint.key)[..]].concat();
                assert_eq!(encoded_again, bytes);
                assert_eq!(token, hint.token);
            }
            None => assert!(bytes.len() < UUID_BYTES + TOKEN_BYTES),
        }
    });
}

#[test]
fn saved_counters_decoder_survives_corrupt_input() {
    let (counters, leaves) = (Counters::default(), Leaves::default());
    let good = counters_codec::encode(&counters, &leaves);
    fuzz("saved counters", |rng| {
        let mut bytes = mutate(rng, &good, &good[..100]);
        if rng.one_in(2) && bytes.len() > 4 {
            // Recompute the trailing CRC, so that the decoder goes on to parse the corrupt bytes.
            let end = bytes.len() - 4;
            let checksum = crc32fast::hash(&bytes[..end]).to_le_bytes();
            bytes[end..].copy_from_slice(&checksum);
        }
        let bytes = Bytes::from(bytes);
        if let Some((counters, leaves)) =
            with_memory_limit(2 * good.len() + 65_536, || counters_codec::decode(bytes.clone()))
        {
            assert_eq!(counters_codec::encode(&counters, &leaves), bytes);
            // Reading the decoded values must not panic.
            let all_slots = 0..16384;
            let _ = (counters.total(), counters.dead(all_slots), leaves.checksums(0..1).count());
        }
    });
}

/// With arbitrary bytes in the hints keyspace, a node must still start, scan the hints, and add and remove other hints.
#[test]
fn hint_store_survives_corrupt_entries() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    fuzz("hints", |rng| runtime.block_on(use_hints_among_corrupt_entries(rng)));
}

async fn use_hints_among_corrupt_entries(rng: &mut FuzzRng) {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let put = |rng: &mut FuzzRng| {
        let (key, value) = (random_hint_key(rng), random_object(rng).encode());
        let key = Bytes::from(mutate(rng, &key, &value));
        Mutation::Put { space: Keyspace::Hints, key, value: mutate(rng, &value, b"").into() }
    };
    let changes: Vec<Mutation> = (0..8).map(|_| put(rng)).collect();
    let has_key = |change: &&Mutation| matches!(change, Mutation::Put { key, .. } if !key.is_empty());
    engine.commit(&changes.iter().filter(has_key).cloned().collect::<Vec<_>>()).unwrap();
    // Open a hint store on the corrupt data. Its overlay holds the writes that the committer has not committed yet.
    let (cache_bytes, commit_time) = (0, Duration::ZERO);
    let overlay = Overlay::new(Keyspace::Hints, cache_bytes);
    let limits = Limits::default();
    let committer = {
        let overlay = overlay.clone();
        Committer::inline(engine.clone(), &limits, commit_time, move |changes, outcome| {
            overlay.committed(changes, outcome.is_ok());
        })
    };
    let hints =
        Hints::open(Table::new(Reader::new(engine, cache_bytes).unwrap(), committer, overlay), &limits).unwrap();
    // Read each target's hints from the start (no cursor). One page of results is large enough for all of them.
    let hints_max = 100;
    let guard = Arc::new(GracePeriod::default()).enter();
    let page =
        |target| (target, futures::executor::block_on(hints.page(&guard, target, None, hints_max)).unwrap());
    let pages: Vec<_> = hints.targets().into_iter().map(page).collect();
    assert!(pages.iter().all(|(_, page)| page.next.is_none()));
    let pages =
        pages.into_iter().flat_map(|(target, page)| page.hints.into_iter().map(move |hint| (target, hint)));
    let all: Vec<_> = pages.collect();
    let (hint_count, _) = hints.usage();
    assert_eq!(all.len() as u64, hint_count, "exactly the deliverable hints are counted");
    for (target, hint) in all {
        // A second hint for a key is merged with the stored one. If the stored hint is corrupt, the new one is rejected rather
        // than lost.
        let decoded = Object::decode(hint.object.clone());
        let second = random_object(rng);
        match (hints.store(target, hint.token, &hint.key, second.encode(), false).await, decoded) {
            (Ok(durable), Ok(before)) => {
                if let Some(durable) = durable {
                    durable.await.unwrap();
                }
                let stored = hints.read(target, hint.token, &hint.key).unwrap().unwrap();
                assert_eq!(Object::decode(stored), Ok(before.merge(&second)));
            }
            (Err(ReplicaError::Codec(_)), Err(_)) => {}
            (stored, decoded) => panic!("second hint accepted: {}; first hint: {decoded:?}", stored.is_ok()),
        }
        hints.remove_delivered(&[hint]).await.unwrap();
    }
    let durable = hints
        .store(Uuid::from_u128(1), Token(7), b"new", random_object(rng).encode(), false)
        .await
        .unwrap()
        .unwrap();
    durable.await.unwrap();
    assert!(hints.read(Uuid::from_u128(1), Token(7), b"new").unwrap().is_some());
}
