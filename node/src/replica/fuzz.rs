//! Fuzzes the decoders for data that this node reads from its own disk: hints, saved counters and storage keys.

use super::hints::{Hints, split_hint_key, target_and_token};
use super::{ReplicaError, counters_codec, split_storage_key, storage_key};
use crate::config::Limits;
use crate::replica::{Counters, Leaves, Objects, Overlay};
use crate::storage::{Change, Committer, Engine, Keyspace, MemoryEngine, Reader};
use annulus_fuzz::{FuzzRng, fuzz, mutate, with_memory_limit};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::Token;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

fn object(rng: &mut FuzzRng) -> Object {
    let value = Value {
        timestamp: Hlc(rng.number()),
        expires_at_ms: rng.one_in(2).then(|| rng.number()),
        payload: if rng.one_in(2) { Payload::Tombstone } else { Payload::Bytes(rng.bytes(9).into()) },
    };
    Object::default().overwrite(Actor { incarnation: rng.any(), birth: rng.number() }, value)
}

fn hint_key(rng: &mut FuzzRng) -> Vec<u8> {
    let mut key = rng.bytes(16);
    let name = rng.bytes(5);
    key.extend_from_slice(&storage_key(Token(rng.number()), &name));
    key
}

#[test]
fn key_decoders_survive_corrupt_input() {
    // The allocation limit allows for sharing the bytes, but not for copying them.
    fuzz("storage keys and keys of hints", |rng| {
        let good = hint_key(rng);
        let bytes = Bytes::from(mutate(rng, &good, b"other"));
        if let Some((token, key)) = with_memory_limit(64, || split_storage_key(&bytes)) {
            assert_eq!(storage_key(token, &key), bytes);
        }
        match with_memory_limit(64, || split_hint_key(bytes.clone(), Bytes::new())) {
            Some(hint) => {
                let (target, token) = target_and_token(&bytes).unwrap();
                let again = [target.as_bytes(), &storage_key(hint.token, &hint.key)[..]].concat();
                assert_eq!(again, bytes);
                assert_eq!(token, hint.token);
            }
            None => assert!(bytes.len() < 24),
        }
    });
}

#[test]
fn saved_counters_decoder_survives_corrupt_input() {
    let (counters, leaves) = (Counters::default(), Leaves::default());
    let good = counters_codec::encode(&counters, &leaves);
    fuzz("kept counts", |rng| {
        let mut bytes = mutate(rng, &good, &good[..100]);
        if rng.one_in(2) && bytes.len() > 4 {
            // Fix the checksum, so that the corrupt bytes reach the decoder.
            let end = bytes.len() - 4;
            let checksum = crc32fast::hash(&bytes[..end]).to_le_bytes();
            bytes[end..].copy_from_slice(&checksum);
        }
        let bytes = Bytes::from(bytes);
        if let Some((counters, leaves)) =
            with_memory_limit(2 * good.len() + 65_536, || counters_codec::decode(bytes.clone()))
        {
            assert_eq!(counters_codec::encode(&counters, &leaves), bytes);
            let _ = (counters.total(), counters.dead(0..16384), leaves.checksums(0..1).count());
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
        let (key, value) = (hint_key(rng), object(rng).encode());
        let key = Bytes::from(mutate(rng, &key, &value));
        Change::Put { space: Keyspace::Hints, key, value: mutate(rng, &value, b"").into() }
    };
    let changes: Vec<Change> = (0..8).map(|_| put(rng)).collect();
    let keys_fit = |change: &&Change| matches!(change, Change::Put { key, .. } if !key.is_empty());
    engine.commit(&changes.iter().filter(keys_fit).cloned().collect::<Vec<_>>()).unwrap();
    let overlay = Overlay::new(Keyspace::Hints, 0);
    let limits = Limits::default();
    let committer = {
        let overlay = overlay.clone();
        Committer::inline(engine.clone(), &limits, Duration::ZERO, move |changes, outcome| {
            overlay.committed(changes, outcome.is_ok());
        })
    };
    let hints = Hints::open(Objects::new(Reader::new(engine, 0).unwrap(), committer, overlay), &limits).unwrap();
    let page = |target| (target, futures::executor::block_on(hints.page(target, None, 100)).unwrap());
    let pages: Vec<_> = hints.targets().into_iter().map(page).collect();
    assert!(pages.iter().all(|(_, page)| page.next.is_none()));
    let pages =
        pages.into_iter().flat_map(|(target, page)| page.hints.into_iter().map(move |hint| (target, hint)));
    let all: Vec<_> = pages.collect();
    assert_eq!(all.len() as u64, hints.usage().0, "exactly the deliverable hints are counted");
    for (target, hint) in all {
        // A second hint for a key is merged with the stored one. If the stored hint is corrupt, the new one is rejected rather
        // than lost.
        let decoded = Object::decode(hint.object.clone());
        let more = object(rng);
        match (hints.store(target, hint.token, &hint.key, more.encode()).await, decoded) {
            (Ok(durable), Ok(before)) => {
                if let Some(durable) = durable {
                    durable.await.unwrap();
                }
                let stored = hints.read(target, hint.token, &hint.key).unwrap().unwrap();
                assert_eq!(Object::decode(stored), Ok(before.merge(&more)));
            }
            (Err(ReplicaError::Codec(_)), Err(_)) => {}
            (stored, decoded) => panic!("{} of {decoded:?}", if stored.is_ok() { "held" } else { "refused" }),
        }
        hints.remove_delivered(&[hint]).await.unwrap();
    }
    let durable = hints.store(Uuid::from_u128(1), Token(7), b"new", object(rng).encode()).await.unwrap().unwrap();
    durable.await.unwrap();
    assert!(hints.read(Uuid::from_u128(1), Token(7), b"new").unwrap().is_some());
}
