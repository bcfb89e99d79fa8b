//! A command costs what it asks for: where its cost in Redis does not grow with the data, neither do the bytes that it reads from
//! storage and sends between nodes.

use super::virtual_time::{VirtualRing, command, query, random_text};
use redis::Value;
use redis::aio::MultiplexedConnection;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// The number of elements in each large value of the smaller run.
const ELEMENTS: usize = 600;
/// With ten times the data, trees have one more level, and their roots have more children.
const GROWTH_MAX: u64 = 3;
const SLACK_BYTES: u64 = 16 << 10;

/// Small requests, in an order in which all succeed. `@` stands for the hash tag, and `$name` for a key with `ELEMENTS` times the scale.
const REQUESTS: &str = "
    DBSIZE; RANDOMKEY; SCAN 0 COUNT 5; SET @a 1; ANNULUS GET @a; GET @a; MGET @a; MSET @b 1; MSETEX 1 @b 1 EX 900; MSETNX @c 1; SETNX @d 1
    SETEX @b 900 1; PSETEX @b 900000 1; GETSET @b 1; GETEX @b EX 900; INCR @b; DECR @b; INCRBY @b 2; DECRBY @b 2; INCREX @b; INCRBYFLOAT @b 1
    DELEX @c IFEQ 1; DELIFEQ @d 1; GETDEL @b; WATCH @list; UNWATCH
    EXISTS @list; TYPE @hash; TOUCH @set; OBJECT ENCODING @zset; MEMORY USAGE @hash; EXPIRE @list 900; PEXPIRE @list 900000; TTL @list
    EXPIREAT @list 4000000000; PEXPIREAT @list 4000000000000; PTTL @list; EXPIRETIME @list; PEXPIRETIME @list; PERSIST @list
    RENAME @hash @renamed; RENAMENX @renamed @hash; UNLINK @unlinked; DEL @deleted
    STRLEN @bits; GETRANGE @bits 10 20; SUBSTR @bits 10 20; SETRANGE @bits 10 x; APPEND @bits x; GETBIT @bits 7; SETBIT @bits 7 1
    BITFIELD @bits INCRBY u8 0 1; BITFIELD_RO @bits GET u8 0; BITCOUNT @bits 0 10; BITPOS @bits 1 0 10
    PFADD @log x; PFCOUNT @log; PFMERGE @log2 @log
    BF.ADD @bloom x; BF.MADD @bloom y; BF.INSERT @bloom ITEMS z; BF.EXISTS @bloom x; BF.MEXISTS @bloom x; BF.CARD @bloom; BF.INFO @bloom
    BF.DEBUG @bloom; BF.RESERVE @bloom2 0.01 10
    LLEN @list; LINDEX @list 0; LRANGE @list 0 4; LSET @list 0 x; LPOS @list x; LINSERT @list AFTER x y; LREM @list 1 y; LPUSH @list x
    RPUSH @list x; LPUSHX @list x; RPUSHX @list x; LPOP @list; RPOP @list; BLPOP @list 1; BRPOP @list 1; LMPOP 1 @list LEFT
    BLMPOP 1 1 @list LEFT; LMOVE @list @list LEFT RIGHT; BLMOVE @list @list LEFT RIGHT 1; RPOPLPUSH @list @list; BRPOPLPUSH @list @list 1
    LTRIM @list 1 -1
    HLEN @hash; HGET @hash m1; HMGET @hash m1; HEXISTS @hash m1; HSTRLEN @hash m1; HRANDFIELD @hash; HRANDFIELD @hash 3; HSCAN @hash 0
    HSET @hash m1 1; HMSET @hash m1 1; HSETNX @hash new 1; HINCRBY @hash m1 1; HINCRBYFLOAT @hash m1 1; HDEL @hash new
    HEXPIRE @hash 900 FIELDS 1 m1; HPEXPIRE @hash 900000 FIELDS 1 m1; HEXPIREAT @hash 4000000000 FIELDS 1 m1; HTTL @hash FIELDS 1 m1
    HPEXPIREAT @hash 4000000000000 FIELDS 1 m1; HPTTL @hash FIELDS 1 m1; HEXPIRETIME @hash FIELDS 1 m1; HPEXPIRETIME @hash FIELDS 1 m1
    HPERSIST @hash FIELDS 1 m1; HGETEX @hash EX 900 FIELDS 1 m2; HSETEX @hash EX 900 FIELDS 1 m3 1; HGETDEL @hash FIELDS 1 m3
    SCARD @set; SISMEMBER @set m1; SMISMEMBER @set m1; SRANDMEMBER @set; SRANDMEMBER @set 3; SSCAN @set 0; SADD @set x; SREM @set x
    SADD @few m1 m2; SINTER @set @few; SINTERCARD 2 @set @few; SINTERSTORE @out @set @few; SDIFF @few @set; SDIFFSTORE @out @few @set
    SMOVE @set @few m3; SPOP @set
    ZCARD @zset; ZSCORE @zset m1; ZMSCORE @zset m1; ZRANK @zset m1; ZREVRANK @zset m1; ZCOUNT @zset -inf +inf; ZRANDMEMBER @zset 3
    ZSCAN @zset 0; ZRANGE @zset 0 4; ZREVRANGE @zset 0 4; ZRANGEBYSCORE @zset 0 +inf LIMIT 0 4; ZREVRANGEBYSCORE @zset +inf 0 LIMIT 0 4
    ZRANGESTORE @out @zset 0 4; ZLEXCOUNT @lex - +; ZRANGEBYLEX @lex - + LIMIT 0 4; ZREVRANGEBYLEX @lex + - LIMIT 0 4
    ZADD @zfew 1 m1 2 m2; ZINTER 2 @zset @zfew; ZINTERCARD 2 @zset @zfew; ZINTERSTORE @out 2 @zset @zfew; ZINTERCARD 2 @zfew @set
    ZDIFF 2 @zfew @zset; ZDIFFSTORE @out 2 @zfew @zset; ZINTERCARD 2 @zset @missing
    ZADD @zset 1 x; ZINCRBY @zset 1 x; ZREM @zset x; ZPOPMIN @zset; ZPOPMAX @zset; BZPOPMIN @zset 1; BZPOPMAX @zset 1; ZMPOP 1 @zset MIN
    BZMPOP 1 1 @zset MIN; ZREMRANGEBYRANK @zset 0 1; ZREMRANGEBYSCORE @zset 20 21; ZREMRANGEBYLEX @lex [m1 [m1
    GEOADD @geo -50 -50 a -50 -50.001 b; GEODIST @geo a b; GEOHASH @geo a; GEOPOS @geo a; GEORADIUS @geo -50 -50 1 km
    GEORADIUS_RO @geo -50 -50 1 km; GEORADIUSBYMEMBER @geo a 1 km; GEORADIUSBYMEMBER_RO @geo a 1 km
    GEOSEARCH @geo FROMMEMBER a BYRADIUS 1 km; GEOSEARCHSTORE @out @geo FROMMEMBER a BYRADIUS 1 km
    XLEN @stream; XRANGE @stream - + COUNT 4; XREVRANGE @stream + - COUNT 4; XREAD COUNT 4 STREAMS @stream 0; XADD @stream * a b
    XINFO STREAM @stream; XINFO GROUPS @stream; XINFO CONSUMERS @stream g; XPENDING @stream g; XPENDING @stream g - + 4
    XREADGROUP GROUP g idle STREAMS @stream 0; XPENDING @stream g - + 4 idle; XGROUP DELCONSUMER @stream g idle
    XCLAIM @stream g early 0 1-0; XREADGROUP GROUP g early STREAMS @stream 0; XPENDING @stream g - + 4 early
    XGROUP DELCONSUMER @stream g early; XAUTOCLAIM @stream g other 0 0 COUNT 2; XREADGROUP GROUP g late COUNT 1 STREAMS @stream >
    XACK @stream g 2-0; XNACK @stream g FAIL IDS 1 3-0; XDEL @stream 4-0; XDELEX @stream IDS 1 5-0; XACKDEL @stream g IDS 1 6-0
    XTRIM @stream MINID 3; XCFGSET @stream IDMP-MAXSIZE 10; XSETID @stream 9000000000000-0; XGROUP CREATE @stream h $
    EVAL return(redis.call('LLEN',KEYS[1])) 1 @list; EVAL_RO return(redis.call('LLEN',KEYS[1])) 1 @list
    JSON.TYPE @json; JSON.STRLEN @json $[0]; JSON.GET @json $[0]; JSON.SET @json $[0] 1
    XREADGROUP GROUP g late STREAMS @stream 0; XPENDING @stream g - + 4 late";

/// The requests whose cost grows although that in Redis does not. docs/redis.md lists them.
const GROWING: [&str; 6] = [
    "JSON.TYPE @json",
    "JSON.STRLEN @json $[0]",
    "JSON.GET @json $[0]",
    "JSON.SET @json $[0] 1",
    "XREADGROUP GROUP g late STREAMS @stream 0",
    "XPENDING @stream g - + 4 late",
];

/// The commands with keys for which Redis documents a cost in proportion to the values, and those that only run other commands.
const LINEAR: &str = "bf.loadchunk bf.scandump bitop copy digest dump evalsha evalsha_ro fcall fcall_ro hgetall hkeys hvals lcs move \
    restore restore-asking smembers sort sort_ro sunion sunionstore zunion zunionstore";

fn requests() -> impl Iterator<Item = &'static str> {
    REQUESTS.split([';', '\n']).map(str::trim).filter(|line| !line.is_empty())
}

async fn execute(client: &mut MultiplexedConnection, line: &str) {
    query::<()>(client, &line.replace('@', "{k}")).await;
}

async fn fill(client: &mut MultiplexedConnection, elements: usize) {
    let padding = random_text(40);
    let templates = [
        ("MSET", format!("key:# {padding}")),
        ("RPUSH @list", format!("m#{padding}")),
        ("HSET @hash", format!("m# {padding}")),
        ("SADD @set", format!("m# #{padding}")),
        ("SADD @unlinked", format!("m#{padding}")),
        ("SADD @deleted", format!("m#{padding}")),
        ("ZADD @zset", format!("# m# # #{padding}")),
        ("ZADD @lex", format!("0 m# 0 #{padding}")),
        ("GEOADD @geo", format!("10.# 10.# m#{padding}")),
        ("PFADD @log", String::from("m# a# b# c# d#")),
    ];
    for numbers in Vec::from_iter(1..=elements).chunks(300) {
        for (start, element) in &templates {
            let all = Vec::from_iter(numbers.iter().map(|number| element.replace('#', &number.to_string())));
            execute(client, &format!("{start} {}", all.join(" "))).await;
        }
        let mut entries = redis::pipe();
        numbers
            .iter()
            .for_each(|id| _ = entries.add_command(command(&format!("XADD {{k}}stream {id}-0 a {padding}"))));
        entries.atomic().exec_async(client).await.unwrap();
    }
    for line in [
        format!("SETRANGE @bits 0 {}", random_text(elements * 400)),
        format!("BF.RESERVE @bloom 0.01 {}", elements * 200),
        format!("JSON.SET @json $ [{}]", vec![format!("\"{padding}\""); elements].join(",")),
        String::from("XGROUP CREATE @stream g 0"),
        format!("XREADGROUP GROUP g busy COUNT {elements} STREAMS @stream >"),
        // Each transaction reads the record of the previous one in its slot.
        String::from("INCR @counter"),
    ] {
        execute(client, &line).await;
    }
}

/// Returns the bytes that were read from storage, and those that were sent between nodes.
fn totals(ring: &VirtualRing) -> [u64; 2] {
    [ring.engines.iter().map(|engine| engine.read_bytes()).sum(), ring.network.bytes.load(Relaxed)]
}

/// Returns the cost of each request, through a node that has none of the large values. Without caches, every page is read from storage.
async fn costs(scale: usize) -> Vec<[u64; 2]> {
    let mut ring = VirtualRing::with_size(4, 16);
    (ring.limits.object_cache_bytes_max, ring.limits.gc_interval) = (0, Duration::from_secs(3600));
    ring.start().await;
    let (mut client, mut costs) = (ring.client(ring.outsider("k")).await, Vec::new());
    fill(&mut client, ELEMENTS * scale).await;
    for line in requests() {
        sleep(Duration::from_millis(100)).await;
        let before = totals(&ring);
        execute(&mut client, line).await;
        let after = totals(&ring);
        costs.push([after[0] - before[0], after[1] - before[1]]);
    }
    ring.stop().await;
    costs
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn cost_of_a_small_request_does_not_grow_with_the_data() {
    let (small, large) = (costs(1).await, costs(10).await);
    let grows = |(_, (small, large)): &(&str, (&[u64; 2], &[u64; 2]))| {
        small.iter().zip(*large).any(|(small, large)| *large > small * GROWTH_MAX + SLACK_BYTES)
    };
    let growing = Vec::from_iter(requests().zip(small.iter().zip(&large)).filter(grows));
    assert_eq!(Vec::from_iter(growing.iter().map(|(line, _)| *line)), GROWING, "{growing:?}");
}

#[tokio::test(start_paused = true)]
async fn every_command_with_keys_is_measured_or_linear_in_redis() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let names = requests().map(|line| line.split(' ').next().unwrap()).chain(LINEAR.split(' '));
    let known = BTreeSet::from_iter(names.map(str::to_lowercase));
    let commands: Vec<Vec<Value>> = query(&mut ring.client(0).await, "COMMAND").await;
    let with_keys = commands.iter().filter(|info| info[8] != Value::Array(Vec::new()));
    let names = with_keys.map(|info| redis::from_redis_value_ref::<String>(&info[0]).unwrap());
    // All JSON commands read their whole document.
    assert_eq!(Vec::from_iter(names.filter(|name| !known.contains(name) && !name.starts_with("json."))), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn scans_move_names_and_not_values() {
    const KEYS: usize = 100;
    const VALUE_BYTES: usize = 100_000;
    let mut ring = VirtualRing::with_size(4, 16);
    ring.start().await;
    let (mut client, value) = (ring.client(0).await, random_text(VALUE_BYTES));
    for key in 0..KEYS {
        query::<()>(&mut client, &format!("SET key:{key} {value}")).await;
    }
    for line in [
        format!("HSET hash field {value}"),
        format!("HSETEX expired PX 10 FIELDS 1 field {}", &value[..500]),
        format!("JSON.SET json $ \"{value}\""),
        format!("SET expiring {value} PX 10"),
    ] {
        query::<()>(&mut client, &line).await;
    }
    sleep(Duration::from_millis(50)).await;
    let before = ring.network.bytes.load(Relaxed);
    assert_eq!(query::<Vec<String>>(&mut client, "KEYS *").await.len(), KEYS + 2);
    for (options, expected) in
        [("MATCH none", vec![]), ("TYPE hash", vec!["hash"]), ("TYPE ReJSON-RL", vec!["json"])]
    {
        let (cursor, keys): (u64, Vec<String>) = query(&mut client, &format!("SCAN 0 COUNT 1000 {options}")).await;
        assert!(cursor == 0 && keys == expected, "{options}: {keys:?}");
    }
    let bytes = (ring.network.bytes.load(Relaxed) - before) as usize / 4;
    assert!(bytes < KEYS * VALUE_BYTES / 200, "each scan has sent {bytes} bytes");
}
