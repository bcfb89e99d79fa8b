//! The `BF.*` commands. `tests/compat` also runs the Bloom filter tests of other projects.

use crate::memory::MemoryStore;
use crate::transcript::{Client, command};
use annulus_redis::config::Limits;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;

/// Sends a command with numbers as its items, and counts the positive replies.
async fn count(client: &mut Client, prefix: &str, items: Range<usize>) -> usize {
    let replies: Vec<bool> =
        command(prefix).arg(Vec::from_iter(items.clone())).query_async(&mut client.connection).await.unwrap();
    assert_eq!(replies.len(), items.len());
    replies.into_iter().filter(|&reply| reply).count()
}

async fn scandump(client: &mut Client, key: &str) -> Vec<(u64, Vec<u8>)> {
    let mut parts = Vec::new();
    loop {
        let iterator = parts.last().map_or(0, |&(iterator, _)| iterator);
        match command("BF.SCANDUMP").arg(key).arg(iterator).query_async(&mut client.connection).await.unwrap() {
            (0, _) => return parts,
            part => parts.push(part),
        }
    }
}

#[tokio::test]
async fn filters_are_created_filled_and_described() {
    let transcript = "
        BF.RESERVE f 1 10 => -ERR (0 < error rate range < 1)
        BF.RESERVE f 0.01 9223372036854775807 => -ERR filter too large…
        BF.RESERVE f 1e-300 1 => -ERR filter too large…
        BF.INSERT f NOCREATE ITEMS a => -ERR not found
        BF.INSERT f CAPACITY 2 ITEMS => -ERR wrong number of arguments…
        BF.INSERT f CAPACITY 2 NONSCALING ITEMS a a items c => (:1 :0 :1 -ERR non scaling filter is full)
        BF.ADD f c => -ERR non scaling filter is full
        BF.RESERVE f 0.1 1 => -ERR item exists
        BF.MEXISTS f a c => (:1 :0)
        EVAL return(redis.call('bf.exists','f','a')+1) 0 => :2
        BF.INFO f EXPANSION => (nil)
        BF.LOADCHUNK f 10 x => -ERR invalid offset
        BF.LOADCHUNK other 1 x => -ERR received bad data
        GETBIT f 0 => -WRONGTYPE…
        BF.RESERVE empty 0.01 300000000 => OK
        RENAME empty large => OK
        TYPE large => MBbloom--
        BF.ADD large a => :1
        BF.CARD large => :1";
    Client::new().await.check(transcript).await;
    Client::start(MemoryStore::new(Limits::default()), "resp3")
        .await
        .check("BF.MADD f a a => (#true #false)")
        .await;
}

/// The expected bytes are the output that Redis's manual shows for `BF.SCANDUMP`.
#[tokio::test]
async fn header_and_bits_are_those_of_redis() {
    let mut client = Client::new().await;
    client.check("BF.RESERVE bf 0.1 10 => OK\nBF.ADD bf item1 => :1").await;
    let header =
        b"\x01\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\x02\0\0\0\x08\0\0\0\0\0\0\0@\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
        \x9a\x99\x99\x99\x99\x99\xa9?J\xf7\xd4\x9e\xde\xf0\x18@\x05\0\0\0\n\0\0\0\0\0\0\0\0";
    assert_eq!(
        scandump(&mut client, "bf").await,
        [(1, header.to_vec()), (9, b"\x01\x08\0\x80\0\x04 \0".to_vec())]
    );
}

#[tokio::test]
async fn scaled_filter_has_no_false_negatives_and_few_false_positives() {
    let mut client = Client::new().await;
    let added = count(&mut client, "BF.INSERT f CAPACITY 1000 ERROR 0.02 ITEMS", 0..7000).await;
    assert_eq!(client.server.store.transactions.load(SeqCst), 7000_u64.div_ceil(256));
    client.check(&format!("BF.INFO f FILTERS => (:3)\nBF.CARD f => :{added}")).await;
    for part in scandump(&mut client, "f").await {
        command("BF.LOADCHUNK copy").arg(part).exec_async(&mut client.connection).await.unwrap();
    }
    let mut restored = client.restored_from_backup().await;
    assert_eq!(count(&mut restored, "BF.MEXISTS copy", 0..7000).await, 7000);
    let false_positives = count(&mut restored, "BF.MEXISTS copy", 10_000..30_000).await;
    assert!(false_positives <= 400, "{false_positives} of 20,000");
}

#[tokio::test]
async fn large_filter_is_restored_in_parts() {
    let mut client = Client::new().await;
    assert_eq!(count(&mut client, "BF.INSERT f CAPACITY 2000000 ITEMS", 0..100).await, 100);
    client.check("EXPIREAT f 9999999999 => :1").await;
    let mut restored = client.restored_from_backup().await;
    assert!(scandump(&mut restored, "f").await == scandump(&mut client, "f").await);
    assert_eq!(count(&mut restored, "BF.MEXISTS f", 0..200).await, 100);
    restored.check("EXPIRETIME f => :9999999999\nKEYS * => (f)").await;
}

#[tokio::test]
async fn loadchunk_accepts_more_than_a_value() {
    let limits = Limits { value_bytes_max: 2 << 20, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    client.check("BF.RESERVE f 0.01 2000000 => OK").await;
    let bits = async |client: &mut Client| {
        scandump(client, "f").await.into_iter().skip(1).flat_map(|(_, data)| data).collect::<Vec<u8>>()
    };
    let zeros = bits(&mut client).await;
    let data = Vec::from_iter((0..zeros.len()).map(|offset| (offset % 251) as u8));
    let load = |iterator: usize| command("bf.LoadChunk f").arg(iterator).arg(&data).clone();
    for iterator in [data.len(), data.len() + 2] {
        assert_eq!(
            load(iterator).exec_async(&mut client.connection).await.unwrap_err().detail(),
            Some("invalid offset")
        );
        assert!(bits(&mut client).await == zeros);
    }
    load(data.len() + 1).exec_async(&mut client.connection).await.unwrap();
    assert!(bits(&mut client).await == data);
}

#[tokio::test]
async fn batch_that_exceeds_a_limit_is_halved() {
    let limits = Limits { connection_reply_bytes_max: 2000, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    assert_eq!(count(&mut client, "BF.INSERT f CAPACITY 2000 ITEMS", 0..300).await, 300);
}
