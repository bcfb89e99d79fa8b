//! Clients that send `SET`, `INCR` and scripts to particular nodes, and tolerate no error. They neither retry nor reconnect.

use crate::harness::connect_once;
use annulus_tests::kvc::Kvc;
use anyhow::{Context, ensure};
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, Client};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Increments two keys, which are usually in different hash slots.
const SCRIPT: &str = "return redis.call('INCR', KEYS[1]) + redis.call('INCR', KEYS[2])";
const CLIENTS_PER_NODE: usize = 2;
/// Each client executes at least this many rounds of the three commands.
const ROUNDS_MIN: usize = 50;

/// The keys whose writes were acknowledged. Each was written once, and has the value 1.
#[derive(Default)]
pub struct Acknowledged(Vec<String>);

impl Acknowledged {
    /// Runs `operation` while clients write through each node that is not on `host`.
    pub async fn write_during(
        &mut self,
        kvc: &Kvc,
        host: &str,
        operation: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let (is_done, mut clients) = (AtomicBool::new(false), Vec::new());
        for pod in kvc.pods().await? {
            if pod.spec.and_then(|spec| spec.node_name).as_deref() == Some(host) {
                continue;
            }
            let ip = pod.status.and_then(|status| status.pod_ip).context("a pod has no address")?;
            for _ in 0..CLIENTS_PER_NODE {
                let prefix = format!("{}:{}", self.0.len(), clients.len());
                clients.push(write(connect(kvc, Some(&format!("{ip}:6379"))).await?, prefix, &is_done));
            }
        }
        let operation = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let result = operation.await;
            is_done.store(true, Ordering::Relaxed);
            result
        };
        let (result, keys) = tokio::join!(operation, futures::future::try_join_all(clients));
        self.0.extend(keys?.concat());
        result
    }

    /// Reads all keys back.
    pub async fn verify(&self, kvc: &Kvc) -> anyhow::Result<()> {
        let mut connection = connect(kvc, None).await?;
        for keys in self.0.chunks(100) {
            let values: Vec<Option<i64>> = connection.mget(keys).await?;
            ensure!(values == vec![Some(1); keys.len()], "{keys:?} have the values {values:?}");
        }
        println!("all {} acknowledged keys are intact", self.0.len());
        Ok(())
    }
}

async fn connect(kvc: &Kvc, address: Option<&str>) -> anyhow::Result<MultiplexedConnection> {
    let address = kvc.address_with_credentials(address).await?;
    Ok(connect_once(&Client::open(format!("redis://{address}"))?).await?)
}

async fn write(
    mut connection: MultiplexedConnection,
    prefix: String,
    is_done: &AtomicBool,
) -> anyhow::Result<Vec<String>> {
    let mut written = Vec::new();
    for round in (0..).take_while(|round| *round < ROUNDS_MIN || !is_done.load(Ordering::Relaxed)) {
        let keys = [0, 1, 2, 3].map(|key| format!("{prefix}:{round}:{key}"));
        let () = connection.set(&keys[0], 1).await.context("SET")?;
        let count: i64 = redis::cmd("INCR").arg(&keys[1]).query_async(&mut connection).await.context("INCR")?;
        let sum: i64 = redis::cmd("EVAL")
            .arg(SCRIPT)
            .arg(2)
            .arg(&keys[2..])
            .query_async(&mut connection)
            .await
            .context("EVAL")?;
        ensure!((count, sum) == (1, 2), "INCR returned {count}, and the script {sum}");
        written.extend(keys);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(written)
}
