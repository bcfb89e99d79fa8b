//! Strings that are stored in chunks.

use crate::memory::MemoryStore;
use crate::transcript::{Client, command};
use annulus_redis::config::Limits;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

#[tokio::test]
async fn bitmap_has_up_to_2_to_the_32_bits() {
    let transcript = "
        SETBIT b 67108864 1 => :0
        SETBIT b 4294967295 1 => :0
        SETBIT b 4294967296 1 => -ERR bit offset is not an integer or out of range
        APPEND b x => -ERR string exceeds maximum allowed size…
        STRLEN b => :536870912
        GET b => -ERR reply too large…
        BITFIELD b INCRBY u8 #536870911 2 => (:3)
        BITOP OR copy b missing => :536870912
        BITOP NOT copy b => -ERR invalid request: the transaction writes…
        BITCOUNT copy => :3
        BITPOS copy 1 8388609 => :4294967294";
    Client::new().await.check(transcript).await;
}

#[tokio::test]
async fn only_commands_that_return_a_long_string_report_a_large_reply() {
    let transcript = "
        SETBIT b 4294967295 1 => :0
        PFADD b x => -WRONGTYPE Key is not a valid HyperLogLog string value.
        PFCOUNT b => -WRONGTYPE Key is not a valid HyperLogLog string value.
        INCRBYFLOAT b 1 => -ERR value is not a valid float
        INCREX b => -ERR value is not an integer or out of range
        LCS b b => -ERR the strings are too long to be compared…
        GETDEL b => -ERR reply too large (limit 33554432 bytes); nothing was written. Request less data at a time
        SET b short => OK";
    Client::new().await.check(transcript).await;
    let limits = Limits { connection_reply_bytes_max: 100_000, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    for part in 0..3 {
        client.check(&format!("SETRANGE b {} {} => :…", part * 50_000, "x".repeat(50_000))).await;
    }
    client.check("COPY b copy => -ERR the command reads too much data (limit 100000 bytes)…").await;
}

/// Stores strings of zeros that are too large for `BITOP` to read in a transaction. Returns their names.
async fn store_large_sources(client: &mut Client) -> String {
    let names = ["z1", "z2", "z3", "z4", "z5"];
    for name in names {
        client.check(&format!("SETBIT tiny 55999999 0 => :0\nBITOP OR {name} tiny => :7000000")).await;
    }
    names.join(" ")
}

/// The large sources contain only zeros, so the result must equal that of a transaction in which a missing key replaces them.
#[tokio::test]
async fn bitop_of_sources_beyond_the_read_limit_equals_that_of_a_transaction() {
    let mut client = Client::new().await;
    let zeros = store_large_sources(&mut client).await;
    let setup = format!(
        "SETRANGE a 8388000 {} => :8391000
        SETRANGE a 5 abc => :8391000
        SETRANGE b 8388607 yz => :8388609
        SETBIT b 200000000 1 => :0
        SETRANGE short 6999999 ! => :7000000",
        "x".repeat(3000)
    );
    client.check(&setup).await;
    for operation in ["AND", "OR", "XOR", "DIFF", "DIFF1", "ANDOR", "ONE"] {
        let transcript = format!(
            "BITOP {operation} expected a b missing short => :25000001
            SET found old EX 100 => OK
            BITOP {operation} found a b {zeros} short => :25000001
            TTL found => :-1
            BITOP XOR difference found expected => :25000001
            BITCOUNT difference => :0"
        );
        client.check(&transcript).await;
    }
    let transcript = format!(
        "BITOP OR short {zeros} short => :7000000
        BITCOUNT short => :2
        LPUSH list x => :1
        BITOP OR short {zeros} list => -WRONGTYPE…
        BITOP NAND short {zeros} => -ERR syntax error"
    );
    client.check(&transcript).await;
}

#[tokio::test]
async fn large_bitop_does_not_undo_a_write_to_a_destination_that_it_reads() {
    let mut client = Client::new().await;
    let zeros = store_large_sources(&mut client).await;
    client.check("SETBIT sum 0 1 => :0").await;
    client.server.store.conflicts_left.store(2, SeqCst);
    client.check(&format!("BITOP OR sum sum {zeros} => -TRYAGAIN…\nSTRLEN sum => :1")).await;
}

#[tokio::test]
async fn setbit_rewrites_only_a_few_pages() {
    let mut client = Client::new().await;
    client.check(&format!("SET b {} => OK\nSETBIT b 0 1 => :0", "x".repeat(1 << 20))).await;
    let store = &client.server.store;
    let before = BTreeMap::from_iter(store.keys().into_iter().map(|key| (key.clone(), store.object(&key))));
    client.check("SETBIT b 4000000 1 => :0").await;
    let after = &client.server.store;
    let changed = after.keys().into_iter().filter(|key| before.get(key) != Some(&after.object(key)));
    let bytes: usize = changed.map(|key| after.object(&key).encoded_len()).sum();
    assert!((1..12_000).contains(&bytes), "{bytes} bytes were written");
}

#[tokio::test]
async fn bitop_requests_the_pages_of_all_operands_together() {
    let mut client = Client::new().await;
    let keys = Vec::from_iter((0..30).map(|day| format!("day:{day}")));
    for key in &keys {
        client.check(&format!("SETRANGE {key} 0 {} => :20000", "x".repeat(20_000))).await;
    }
    let runs_before = client.server.store.program_runs.load(SeqCst);
    client.check(&format!("BITOP OR month {} => :20000", keys.join(" "))).await;
    let runs = client.server.store.program_runs.load(SeqCst) - runs_before;
    assert!((1..=5).contains(&runs), "the program ran {runs} times");
    client.check("BITCOUNT month => :80000").await;
}

#[tokio::test]
async fn string_beyond_the_value_limit_survives_a_backup() {
    let limits = Limits { value_bytes_max: 100_000, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    client
        .check("SETRANGE b 2097150 abcd => :2097154\nSETBIT b 39999999 0 => :0\nEXPIREAT b 9999999999 => :1")
        .await;
    let transcript = "
        GETRANGE b 2097150 2097153 => abcd
        BITCOUNT b => :13
        STRLEN b => :5000000
        EXPIRETIME b => :9999999999
        KEYS * => (b)";
    client.restored_from_backup().await.check(transcript).await;
}

#[tokio::test]
async fn string_beyond_the_reply_limit_is_compared_and_digested() {
    let limits = Limits { connection_reply_bytes_max: 100_000, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    let create = "SETRANGE b 4194303 abc => :4194306\nSETBIT b 39999999 0 => :0";
    let mut content = vec![0; 5_000_000];
    content[4_194_303..][..3].copy_from_slice(b"abc");
    let digest = format!("{:016x}", xxhash_rust::xxh3::xxh3_64(&content));
    let transcript = format!(
        "{create}
        DIGEST b => {digest}
        SET b x IFEQ abc => nil
        SET b x IFDNE {digest} => nil
        DELEX b IFDEQ {digest} => :1
        {create}
        SET b x IFNE abc => OK
        GET b => x
        APPEND empty  => :0
        DIGEST empty => 2d06800538d394c2"
    );
    client.check(&transcript).await;
}

#[tokio::test]
async fn append_extends_a_string_beyond_the_value_limit() {
    let limits = Limits { value_bytes_max: 100_000, ..Limits::default() };
    let mut client = Client::start(MemoryStore::new(limits), "resp2").await;
    for (count, letter) in (1..).zip(["a", "b", "c"]) {
        client.check(&format!("APPEND s {} => :{}", letter.repeat(90_000), count * 90_000)).await;
    }
    client.check("GETRANGE s 89999 90000 => ab\nGETRANGE s 179999 180000 => bc").await;
}

/// A read of a bitmap that keeps changing becomes a transaction, which cannot read all chunks of a large one.
#[tokio::test]
async fn ranged_bitcount_and_bitpos_read_only_the_ends_of_their_range() {
    const PART_BYTES: usize = 3 << 20;
    let mut client = Client::new().await;
    for part in 0..3 {
        let mut request = command(&format!("SETRANGE b {}", part * PART_BYTES));
        request.arg(&vec![0xff_u8; PART_BYTES][..]).exec_async(&mut client.connection).await.unwrap();
    }
    client.check("SETBIT b 67108870 0 => :1").await;
    let runs_before = client.server.store.program_runs.load(SeqCst);
    client.check("EVAL return{redis.call('bitcount','b',1,-2),redis.call('bitpos','b',0,1)} 1 b => (:75497455 :67108870)").await;
    let runs = client.server.store.program_runs.load(SeqCst) - runs_before;
    assert!(runs <= 15, "the program requested more pages {runs} times");
    client.check("BITFIELD b SET u16 33554424 1 => (:65535)\nBITCOUNT b 0 4194303 => :33554424\nBITCOUNT b 4194302 4194305 => :17\nBITPOS b 0 4194304 => :33554432").await;
}

/// Updates, which mostly leave a string in chunks. `K` is a key, `B` a bit offset, `O` a byte offset, `V` a value, and `Z` 0 or 1.
const UPDATES: &str =
    "SETBIT K B Z,SETRANGE K O V,SETRANGE K O V,BITFIELD K SET i64 B -1 INCRBY u13 B O GET i64 B,APPEND K V";
const OTHERS: &str = "GET K,MGET K K,STRLEN K,GETRANGE K O O,GETBIT K B,BITCOUNT K,BITCOUNT K O O,BITCOUNT K B B BIT,\
    BITPOS K Z,BITPOS K Z O,BITPOS K Z B B BIT,BITOP AND K K K,BITOP XOR K K K,BITOP NOT K K,GETDEL K,GETSET K V,\
    SET K V NX GET,SET K V IFEQ V,SET K V IFNE V KEEPTTL,DELEX K IFDNE 0000000000000000,GETEX K EXAT 9999999999,GETEX K,\
    EXPIRETIME K,INCR K,INCRBYFLOAT K 1,DIGEST K,DUMP K,TYPE K,OBJECT ENCODING K,COPY K K REPLACE,RENAME K K,LCS K none,\
    PFCOUNT K,LLEN K,SORT_RO names ALPHA GET *,APPEND names V";

/// Applies a request that was built from one of the `UPDATES`.
fn apply_update(string: &mut Vec<u8>, words: &[Vec<u8>]) {
    let number = |at: usize| str::from_utf8(&words[at]).unwrap().parse::<usize>().unwrap();
    let mut update_bits = |offset: usize, width: usize, update: &dyn Fn(usize) -> usize| {
        string.resize(string.len().max((offset + width).div_ceil(8)), 0);
        let bits = offset..offset + width;
        let old = bits.clone().fold(0, |old, bit| old << 1 | usize::from(string[bit / 8] >> (7 - bit % 8) & 1));
        for (position, bit) in bits.rev().enumerate() {
            string[bit / 8] &= !(0x80 >> (bit % 8));
            string[bit / 8] |= u8::from(update(old) >> position & 1 == 1) << (7 - bit % 8);
        }
    };
    match &words[0][..] {
        b"SETBIT" => update_bits(number(2), 1, &|_| number(3)),
        b"BITFIELD" => {
            update_bits(number(4), 64, &|_| usize::MAX);
            update_bits(number(8), 13, &|old| old + number(9));
        }
        b"SETRANGE" if words[3].is_empty() => {}
        b"SETRANGE" => {
            let range = number(2)..number(2) + words[3].len();
            string.resize(string.len().max(range.end), 0);
            string[range].copy_from_slice(&words[3]);
        }
        _ => string.extend(&words[2]),
    }
}

/// After each update, `SET` stores the expected string whole on the second server.
#[tokio::test]
async fn chunked_strings_behave_like_whole_strings() {
    let (mut chunked, mut whole) = (Client::new().await, Client::new().await);
    let mut random = StdRng::seed_from_u64(1);
    let pairs = UPDATES.split(',').cycle().zip(OTHERS.split(',').cycle()).take(360);
    for template in ["RPUSH names a b"].into_iter().chain(pairs.flat_map(<[&str; 2]>::from)) {
        let mut request = redis::Cmd::new();
        for word in template.split(' ') {
            let near_boundary = random.random_range(1..40) * 1024 + random.random_range(-9..9);
            match word {
                "K" => request.arg(["a", "b"][random.random_range(0..2)]),
                "B" => request.arg(near_boundary * 8 + random.random_range(0..8)),
                "O" => request.arg(near_boundary),
                "V" => {
                    request.arg(vec![[0, 0xff, b'x'][random.random_range(0..3)]; random.random_range(0..12_000)])
                }
                "Z" => request.arg(random.random_range(0..2)),
                word => request.arg(word),
            };
        }
        let words = Vec::from_iter(request.args_iter().map(|word| match word {
            redis::Arg::Simple(word) => word.to_vec(),
            _ => unreachable!(),
        }));
        let mut updated = None;
        if UPDATES.split(',').any(|update| update == template) {
            let string: Option<Vec<u8>> =
                redis::Cmd::get(&words[1]).query_async(&mut whole.connection).await.unwrap();
            apply_update(updated.insert(string.unwrap_or_default()), &words);
        }
        for request in [request, command("MGET a b")] {
            let found = chunked.connection.send_packed_command(&request).await.unwrap();
            let expected = whole.connection.send_packed_command(&request).await.unwrap();
            if let Some(string) = updated.take() {
                let mut set = command("SET");
                set.arg(&words[1])
                    .arg(string)
                    .arg(&["XX", "KEEPTTL"])
                    .exec_async(&mut whole.connection)
                    .await
                    .unwrap();
            }
            assert!(
                found == expected,
                "{template}: {:.99} instead of {:.99}",
                format!("{found:?}"),
                format!("{expected:?}")
            );
        }
    }
    assert!(chunked.server.store.keys().len() > 100, "no pages were written");
}
