//! Tests the client libraries redis-rs and fred against a running cluster, each with a standalone client and a cluster client.
//!
//! [`write_during_disruption`] keeps writing during a disruption, and then checks that no acknowledged write is lost. The disruptions are `RESIZE`
//! (scale out and back in), `KILL` (kill a node) and `TROUBLE` (kill nodes while scaling).

mod trial;

use fred::prelude::{Builder, ClientLike, Config, HashesInterface, KeysInterface, ReconnectPolicy, SetsInterface};
use fred::types::RespVersion;
use redis::AsyncCommands;
use std::env;
use std::time::Duration;
use trial::{Outcome, Store, write_during_disruption};

/// Maximum time that a client waits for one reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks basic commands and a pipeline on a standalone or cluster connection of redis-rs.
async fn check_redis_rs<C>(name: &str, mut client: C) -> Outcome
where
    C: AsyncCommands + Clone + Send + Sync,
{
    let key = |suffix: &str| format!("{name}:{suffix}");
    for suffix in ["a", "n", "s", "h", "l"] {
        let () = client.del(key(suffix)).await?;
    }
    let () = client.set_ex(key("a"), "x", 100).await?;
    assert_eq!(client.get::<_, String>(key("a")).await?, "x");
    assert!(client.set_nx::<_, _, bool>(key("l"), 1).await?);
    assert!(!client.set_nx::<_, _, bool>(key("l"), 2).await?);
    assert_eq!(client.incr::<_, _, i64>(key("n"), 5).await?, 5);
    assert_eq!(client.sadd::<_, _, i64>(key("s"), &["a", "b"]).await?, 2);
    assert!(client.sismember::<_, _, bool>(key("s"), "a").await?);
    assert_eq!(client.hset::<_, _, _, i64>(key("h"), "f", 1).await?, 1);
    assert_eq!(client.hincr::<_, _, _, i64>(key("h"), "f", 2).await?, 3);
    let error = client.incr::<_, _, i64>(key("s"), 1).await.expect_err("INCR of a set must fail");
    assert_eq!(error.code(), Some("WRONGTYPE"), "{error}");
    let mut pipe = redis::pipe();
    for index in 0..200 {
        // The hash tag keeps all keys in one slot, because the cluster client of redis-rs sends a whole pipeline to one node.
        pipe.set(format!("{{{name}}}p{index}"), index).ignore().get(format!("{{{name}}}p{index}"));
    }
    let got: Vec<i64> = pipe.query_async(&mut client).await?;
    assert_eq!(got, (0..200).collect::<Vec<_>>());
    println!("redis-rs: {name}");
    Ok(())
}

/// Checks basic commands and a pipeline on a standalone or cluster client of fred.
async fn check_fred(name: &str, client: &fred::prelude::Client) -> Outcome {
    let key = |suffix: &str| format!("{name}:{suffix}");
    for suffix in ["a", "n", "s", "h", "l"] {
        let () = client.del(key(suffix)).await?;
    }
    // The last three arguments of fred's `set` are the expiry, the NX or XX condition, and the GET option.
    let () = client.set(key("a"), "x", Some(fred::types::Expiration::EX(100)), None, false).await?;
    assert_eq!(client.get::<String, _>(key("a")).await?, "x");
    assert_eq!(client.incr_by::<i64, _>(key("n"), 5).await?, 5);
    assert_eq!(client.sadd::<i64, _, _>(key("s"), vec!["a", "b"]).await?, 2);
    assert_eq!(client.hset::<i64, _, _>(key("h"), ("f", 1)).await?, 1);
    assert_eq!(client.hincrby::<i64, _, _>(key("h"), "f", 2).await?, 3);
    let error = client.incr::<i64, _>(key("s")).await.expect_err("INCR of a set must fail");
    assert!(error.details().starts_with("WRONGTYPE"), "{error}");
    let pipeline = client.pipeline();
    for index in 0..200 {
        let () = pipeline.set(key(&format!("p{index}")), index, None, None, false).await?;
        let () = pipeline.get(key(&format!("p{index}"))).await?;
    }
    let got: Vec<fred::types::Value> = pipeline.all().await?;
    // Every second reply belongs to a GET.
    let got: Vec<_> = got.iter().skip(1).step_by(2).filter_map(fred::types::Value::as_i64).collect();
    assert_eq!(got, (0..200).collect::<Vec<_>>());
    println!("fred: {name}");
    Ok(())
}

impl<C: AsyncCommands + Clone + Send + Sync> Store for C {
    async fn write(&self, key: String, value: u64) -> Outcome {
        Ok(AsyncCommands::set::<_, _, ()>(&mut self.clone(), key, value).await?)
    }

    async fn read(&self, key: String) -> Outcome<Option<u64>> {
        Ok(AsyncCommands::get(&mut self.clone(), key).await?)
    }
}

/// Adapts fred's client to [`Store`], the interface that [`write_during_disruption`] writes to.
struct Fred(fred::prelude::Client);

impl Store for Fred {
    async fn write(&self, key: String, value: u64) -> Outcome {
        Ok(self.0.set::<(), _, _>(key, value.to_string(), None, None, false).await?)
    }

    async fn read(&self, key: String) -> Outcome<Option<u64>> {
        Ok(self.0.get(key).await?)
    }
}

async fn fred_client(url: &str, version: RespVersion) -> Outcome<fred::prelude::Client> {
    let mut config = Config::from_url(url)?;
    config.version = version;
    let (unlimited_attempts, delay_ms) = (0, 50);
    let client = Builder::from_config(config)
        .with_performance_config(|performance| performance.default_command_timeout = REPLY_TIMEOUT)
        .with_connection_config(|connection| connection.max_command_attempts = 20)
        .set_policy(ReconnectPolicy::new_constant(unlimited_attempts, delay_ms))
        .build()?;
    client.init().await?;
    Ok(client)
}

#[tokio::main]
async fn main() -> Outcome {
    let url = env::var("REDIS_URL")?;
    // In the names of the clients, "plain" means standalone, and "plain3" means standalone with RESP3.
    for (name, url) in [("plain", url.clone()), ("plain3", format!("{url}/?protocol=resp3"))] {
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
        let client = redis::Client::open(url)?;
        check_redis_rs(name, client.get_multiplexed_async_connection_with_config(&config).await?).await?;
    }
    let cluster = redis::cluster::ClusterClientBuilder::new([url.as_str()])
        .retries(20)
        .max_retry_wait(500)
        .connection_timeout(REPLY_TIMEOUT)
        .response_timeout(REPLY_TIMEOUT)
        .build()?
        .get_async_connection()
        .await?;
    check_redis_rs("cluster", cluster.clone()).await?;
    write_during_disruption("redis-rs cluster", "RESIZE", &cluster).await?;
    write_during_disruption("redis-rs cluster", "TROUBLE", &cluster).await?;
    let manager = redis::aio::ConnectionManagerConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
    let plain = redis::Client::open(url.as_str())?.get_connection_manager_with_config(manager).await?;
    write_during_disruption("redis-rs plain", "KILL", &plain).await?;

    for (name, version) in [("plain", RespVersion::RESP2), ("plain3", RespVersion::RESP3)] {
        check_fred(&format!("fred-{name}"), &fred_client(&url, version).await?).await?;
    }
    let cluster = fred_client(&url.replacen("redis:", "redis-cluster:", 1), RespVersion::RESP2).await?;
    check_fred("fred-cluster", &cluster).await?;
    write_during_disruption("fred cluster", "RESIZE", &Fred(cluster.clone())).await?;
    write_during_disruption("fred cluster", "TROUBLE", &Fred(cluster)).await?;
    Ok(())
}
