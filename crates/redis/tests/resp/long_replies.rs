//! The limit on replies applies to the size of a reply. It does not depend on the number of elements in the reply,
//! nor on other data that is stored beside those elements.

use crate::memory::MemoryStore;
use crate::server::{open_connection, serve};
use annulus_redis::config::Limits;
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Value};

const REPLY_BYTES_MAX: usize = 2 << 20;
/// Several parts, whose elements would take more than the limit in memory.
const ELEMENTS: usize = 40_000;

pub async fn query<T: redis::FromRedisValue>(client: &mut MultiplexedConnection, line: &str) -> RedisResult<T> {
    redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query_async(client).await
}

/// Executes a command with these arguments for each number, in which `#` stands for it.
pub async fn fill(
    client: &mut MultiplexedConnection,
    start: &str,
    arguments: &str,
    numbers: std::ops::Range<usize>,
) {
    for numbers in Vec::from_iter(numbers).chunks(500_000 / (arguments.len() + 200)) {
        let all = Vec::from_iter(numbers.iter().map(|number| arguments.replace('#', &number.to_string())));
        query::<()>(client, &format!("{start} {}", all.join(" "))).await.unwrap();
    }
}

#[tokio::test]
async fn replies_of_many_small_elements_reach_the_limit() {
    let server =
        serve(MemoryStore::new(Limits { connection_reply_bytes_max: REPLY_BYTES_MAX, ..Limits::default() })).await;
    let connect = async |protocol| {
        open_connection(&redis::Client::open(format!("redis://{}?protocol={protocol}", server.address)).unwrap())
            .await
    };
    let (mut client, mut resp3) = (connect("resp2").await, connect("resp3").await);
    for (start, arguments) in [("RPUSH list", "#"), ("SADD set", "#"), ("HSET hash", "# #"), ("ZADD zset", "# #")]
    {
        fill(&mut client, start, arguments, 0..ELEMENTS).await;
    }
    let all = Vec::from_iter(0..ELEMENTS);
    assert!(query::<Vec<usize>>(&mut client, "LRANGE list 0 -1").await.unwrap() == all);
    assert!(query::<Vec<usize>>(&mut client, "ZREVRANGE zset 0 -1").await.unwrap().iter().rev().eq(&all));
    for client in [&mut client, &mut resp3] {
        for line in ["SMEMBERS set", "HKEYS hash", "HVALS hash"] {
            let mut found: Vec<usize> = query(client, line).await.unwrap();
            found.sort_unstable();
            assert!(found == all, "{line}");
        }
        for line in ["HGETALL hash", "ZRANGE zset 0 -1 WITHSCORES"] {
            let pairs: Vec<(usize, f64)> = query(client, line).await.unwrap();
            assert!(pairs.len() == ELEMENTS && pairs.iter().all(|(name, value)| *name as f64 == *value), "{line}");
        }
    }
    let error =
        query::<Value>(&mut client, "SORT_RO list BY none GET # GET # GET #").await.unwrap_err().to_string();
    assert!(error.contains("too many elements") && error.contains("2097152"), "{error}");
    fill(&mut client, "RPUSH list", &"x".repeat(60), 0..ELEMENTS).await;
    let error = query::<Value>(&mut client, "LRANGE list 0 -1").await.unwrap_err().to_string();
    assert!(error.contains("reply too large (limit 2097152 bytes)"), "{error}");
}

#[tokio::test]
async fn data_that_a_command_does_not_return_does_not_count() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    fill(&mut client, "HSET hash", &format!("# {}", "x".repeat(60_000)), 0..600).await;
    assert_eq!(query::<Vec<usize>>(&mut client, "HKEYS hash").await.unwrap().len(), 600);
    assert!(query::<Value>(&mut client, "HVALS hash").await.unwrap_err().to_string().contains("reply too large"));
    fill(&mut client, "ZADD large", &format!("# #{}", "x".repeat(2000)), 0..17_000).await;
    fill(&mut client, "ZADD large", "0 #", 0..10).await;
    fill(&mut client, "ZADD small", "0 #", 0..10).await;
    assert_eq!(query(&mut client, "ZINTERCARD 2 large small").await, Ok(10));
    assert!(
        query::<Value>(&mut client, "ZUNION 2 large small")
            .await
            .unwrap_err()
            .to_string()
            .contains("reads too much data")
    );
}
