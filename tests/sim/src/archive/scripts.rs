//! The scenarios of the continuous archive. Each rule of the archiver is needed by one of them.

use super::check::ACCOUNT;
use super::{ArchiveRun, short_intervals};
use crate::links::{CLIENTS, Effect};
use crate::resp::Reply;
use crate::scenario::{Fault, Scenario};
use crate::scripted::{NETWORK_PARTITION, SLOW_LINKS, ScriptedScenario};
use crate::shared::Phase;
use annulus_backup::Cluster;
use annulus_backup::archive::Options;
use annulus_node::config::Limits;
use anyhow::{Context, Result, ensure};
use dynamo::ring::Quorums;
use dynamo::token::slot;
use futures::future::{join_all, try_join_all};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
/// The database that is flushed. The other checkers allow its keys to vanish, because their names contain `flushed`.
const FLUSHED_DATABASE: u8 = 1;

/// Adapts the parameters that all scripted scenarios share.
pub(crate) fn adapt(scripted: ScriptedScenario, scenario: Scenario) -> Scenario {
    let Limits { request_timeout, replica_timeout, .. } = Limits::default();
    let scenario = Scenario { request_timeout, replica_timeout, client_timeout: request_timeout * 2, ..scenario };
    match scripted {
        ScriptedScenario::ArchiveRandomFaults => {
            let mut random = Scenario::with_unguarded_clocks(scenario.seed);
            // The checker assumes that the later of two writes wins.
            random.faults.retain(|(fault, _)| *fault != Fault::ClockSkew);
            // A cut needs two round trips and a few commits within a second.
            random.commit_time = random.commit_time.min(Duration::from_millis(60));
            Scenario {
                scripted: Some(scripted),
                checks_freshness: false,
                fault_interval: random.fault_interval * 2,
                ..random
            }
        }
        ScriptedScenario::ArchiveHints => Scenario { nodes: 5, quorums: Quorums::default(), ..scenario },
        // On this fast network, a client can receive a reply and send its next write between two snapshots.
        ScriptedScenario::ArchiveCausality => Scenario {
            nodes: 6,
            quorums: Quorums::default(),
            tick: Duration::from_millis(2),
            latency_max: Duration::from_millis(1),
            commit_time: Duration::from_millis(6),
            ..scenario
        },
        // Without hints, nothing tells the archiver that a replica has missed a write.
        _ => Scenario { hint_bytes_max: 0, ..scenario },
    }
}

impl ArchiveRun<'_> {
    pub(crate) async fn random_faults(&self) -> Result<()> {
        let options =
            Options { interval: SECOND / 2, keep: SECOND * 8, base_age_max: SECOND * 10, ..Options::default() };
        self.start_with(options.clone());
        let end = Instant::now() + SECOND * 30;
        let client = async |database: u8| {
            let (mut keys, prefix) = (Vec::new(), if database == FLUSHED_DATABASE { "flushed" } else { "key" });
            while Instant::now() < end {
                let node = self.random(self.shared.desired_nodes().len());
                let key = format!("{prefix}-{}", self.random(1 << 40));
                match self.random(100) {
                    0..25 => self.transfer(node, "").await,
                    25..40 => self.transfer(node, "{tag}").await,
                    40..55 => {
                        _ = self.send(node, &[&format!("HSET hash {} {}", self.random(60), key.repeat(40))]).await
                    }
                    55..85 => keys.extend(self.set(node, database, &key).await.map(|()| key)),
                    // With stale reads, a deletion may find no key, and then lose to the write that it has missed.
                    85..95 if self.shared.scenario.reads_are_fresh() => {
                        let key = keys.pop().unwrap_or(key);
                        _ = self.delete(node, database, &format!("DEL {key}"), &[key]).await;
                    }
                    // A flush that fails may still take effect later, and hide any key that this client writes meanwhile.
                    95..99
                        if database == FLUSHED_DATABASE
                            && self
                                .delete(node, database, "FLUSHDB", &std::mem::take(&mut keys))
                                .await
                                .is_err() =>
                    {
                        sleep(SECOND * 3).await
                    }
                    99 if database == 1 => self.start_with(options.clone()),
                    _ => {}
                }
                sleep(SECOND / 10).await;
            }
        };
        join_all((1..=4).map(client)).await;
        self.shared.enter_phase(Phase::Healing);
        Ok(())
    }

    pub(crate) async fn lost_logs(&self) -> Result<()> {
        // A base reads the first two replicas.
        let [slow, stale, coordinator] = self.replicas("{tag}")?;
        self.harness.partition(&[stale], &[coordinator, slow]);
        // Only the coordinator has the write when the archive starts, and later when the coordinator loses its log.
        for (key, drops_log) in [("{tag}base", false), ("{tag}log", true)] {
            sleep(SECOND * 3).await;
            self.stop();
            self.shared.network.lock().links.add_one_way(SLOW_LINKS, Effect::Hold, &[coordinator], &[slow]);
            let archive_meanwhile = async {
                sleep(SECOND / 10).await;
                if drops_log {
                    self.drop_log(coordinator).await?;
                }
                self.start();
                sleep(SECOND / 2).await;
                self.stop();
                self.harness.remove_fault(SLOW_LINKS);
                Ok(())
            };
            tokio::try_join!(self.set(coordinator, 0, key), archive_meanwhile)?;
            self.archive_without(&[slow]).await?;
        }
        self.harness.remove_fault(NETWORK_PARTITION);
        sleep(SECOND * 3).await;
        self.harness.partition(&[0], &[1, 2]);
        self.set(1, 0, "missing-on-the-first-member").await?;
        ensure!(!self.has_gap(), "one lost log has caused a gap");
        Ok(())
    }

    pub(crate) async fn hints(&self) -> Result<()> {
        let [first, second, third] = self.replicas("key")?;
        self.start();
        self.wait_for_point().await?;
        self.stop();
        self.shared.crashed.lock().extend([second, third]);
        sleep(SECOND * 3).await;
        self.set(first, 0, "key").await?;
        self.archive_without(&[first]).await
    }

    pub(crate) async fn scaling(&self) -> Result<()> {
        let options = Options { interval: SECOND * 10, ..Options::default() };
        self.start_with(options.clone());
        for is_archiver_down in [false, true] {
            self.wait_for_point().await?;
            if is_archiver_down {
                self.stop();
            }
            self.harness.scale_to(6);
            self.harness.wait_until_rebalanced(6).await?;
            self.set_many(0, &format!("{is_archiver_down}")).await?;
            self.harness.scale_to(3);
            if is_archiver_down {
                // The departing nodes wait a minute for it.
                sleep(SECOND * 50).await;
            }
            self.harness.wait_until_rebalanced(3).await?;
            self.start_with(options.clone());
            self.wait_for_point().await?;
            if self.has_gap() != is_archiver_down {
                self.shared.report_violation(
                    "archive-gaps",
                    format!("gap: {}, archiver down: {is_archiver_down}", self.has_gap()),
                );
            }
        }
        Ok(())
    }

    pub(crate) async fn late_snapshots(&self) -> Result<()> {
        let [leader, other, late] = self.replicas("{tag}")?;
        // A cut with holds would leave the late node out. Cuts have none while the ring has nodes of version 0.7.0.
        self.start_with(Options { holds_writes: false, ..short_intervals() });
        self.wait_for_point().await?;
        // The delay is just short enough for the node to take part.
        self.shared.network.lock().links.add_one_way(SLOW_LINKS, Effect::Delay(SECOND / 8), &[CLIENTS], &[late]);
        let transfer = async |_| self.transfer(leader, "{tag}").await;
        let skip_batches = async |_| {
            // Just below its reserve, the node rejects batches, but still takes snapshots.
            for (free_bytes, duration_ms) in [(1_000_000, 60), (100_000_000, 25)] {
                self.shared.volume(late).disk.set_free_bytes(free_bytes);
                sleep(Duration::from_millis(duration_ms + self.random(20) as u64)).await;
            }
        };
        tokio::join!(repeat(4, transfer), repeat(1, skip_batches));
        // From now on, the node receives only the keys that reads repair.
        self.harness.partition(&[late], &[leader]);
        let read =
            async |client| _ = self.send([late, other][client % 2], &[&format!("GET {ACCOUNT}{{tag}}0")]).await;
        tokio::join!(repeat(2, transfer), repeat(12, read));
        self.harness.remove_fault(SLOW_LINKS);
        Ok(())
    }

    pub(crate) async fn causality(&self) -> Result<()> {
        self.start();
        self.wait_for_point().await?;
        let (early, hosts) = (self.replicas("{early}")?, Vec::from_iter((0..6).chain([CLIENTS])));
        let late = Vec::from_iter((0..6).filter(|node| !early.contains(node)));
        // The clients share the archiver's host, so they use the nodes whose links have no delay. Only those have the tagged keys.
        let write = async |client: usize| {
            let (node, number) = (early[1 + client % 2], self.random(1 << 40));
            match client {
                0 => _ = self.set(node, 0, &format!("{{early}}{number}")).await,
                1 => self.transfer(node, "").await,
                _ => self.transfer(node, "{early}").await,
            }
            // The checker cannot order a reply and a request in the same millisecond.
            sleep(Duration::from_millis(1)).await;
            _ = self.set(node, 0, &format!("key-{number}")).await;
            sleep(Duration::from_millis(self.random(120) as u64)).await;
        };
        for (senders, delays_ms, is_causal) in [
            (&[CLIENTS][..], vec![(&late[..], 50)], true),
            (&hosts[..], vec![(&hosts[..], 25)], true),
            // The leader of the tagged keys is left out. The other replicas learn its decisions only after their snapshots.
            (&[CLIENTS][..], vec![(&late[..], 50), (&early[..1], 400)], true),
            // No cut suffices without these nodes, and the other holds expire before they take their snapshots.
            (&[CLIENTS][..], vec![(&late[..], 200)], false),
        ] {
            let known = self.checker.causal_points.lock().len();
            for &(receivers, delay_ms) in &delays_ms {
                let delay = Effect::Delay(Duration::from_millis(delay_ms));
                self.shared.network.lock().links.add_one_way(SLOW_LINKS, delay, senders, receivers);
            }
            repeat(6, write).await;
            let points = self.checker.causal_points.lock()[known..].to_vec();
            self.harness.remove_fault(SLOW_LINKS);
            self.wait_for_point().await?;
            ensure!(
                !points.is_empty() && points.contains(&false) != is_causal,
                "with the delays {delays_ms:?}, the points are causal: {points:?}"
            );
        }
        Ok(())
    }

    pub(crate) async fn wrong_clock(&self) -> Result<()> {
        self.start();
        let write = async |node| {
            _ = self.set(node, 0, &format!("key-{}", self.random(1 << 40))).await;
            sleep(SECOND / 20).await;
        };
        // A vote does not correct the last two differences.
        for skew_ms in [self.skew_ms.load(Relaxed), 10_000, 200, -200] {
            self.skew_ms.store(skew_ms, Relaxed);
            repeat(2, write).await;
            let (now_ms, newest) = (self.shared.true_wall_ms(), self.checker.newest.lock().clone());
            let times = [self.guest.now_ms(), newest.time_ms, newest.cut_ms];
            if times.iter().any(|time_ms| time_ms.abs_diff(now_ms) > 1000) {
                self.shared
                    .report_violation("archive-times", format!("{times:?} at {now_ms}, skew: {skew_ms} ms"));
            }
        }
        Ok(())
    }

    pub(crate) async fn deletions(&self) -> Result<()> {
        let keys = self.set_many(0, "deleted").await?;
        self.start();
        self.wait_for_point().await?;
        self.stop();
        self.delete(0, 0, &format!("DEL {}", keys.join(" ")), &keys).await?;
        self.harness
            .wait_until("tombstones are collected", || (0..3).all(|node| self.harness.object_count(node) == 0))
            .await?;
        self.start_with(Options {
            interval: SECOND / 10,
            keep: SECOND,
            base_age_max: SECOND,
            ..Options::default()
        });
        let keys = self.set_many(1, "flushed").await?;
        self.wait_for_point().await?;
        // The flush has its cutoff, but waits for the last node's reply, while another key is written and archived.
        self.shared.network.lock().links.add_one_way(SLOW_LINKS, Effect::Delay(SECOND * 3 / 4), &[2], &[0]);
        let write_meanwhile = async {
            sleep(SECOND / 10).await;
            self.set(1, 1, "survivor").await
        };
        tokio::try_join!(self.delete(0, 1, "FLUSHDB", &keys), write_meanwhile)?;
        self.harness.remove_fault(SLOW_LINKS);
        ensure!(
            matches!(self.send(1, &["SELECT 1", "GET survivor"]).await, Some(Reply::Bulk(Some(_)))),
            "the key was flushed"
        );
        // Retention deletes the first base.
        sleep(SECOND * 8).await;
        Ok(())
    }

    /// Runs the archiver while only these nodes are down, and then until it has caught up.
    async fn archive_without(&self, nodes: &[usize]) -> Result<()> {
        *self.shared.crashed.lock() = nodes.iter().copied().collect();
        sleep(SECOND).await;
        self.start();
        sleep(SECOND * 3).await;
        self.shared.crashed.lock().clear();
        self.wait_for_point().await
    }

    async fn set_many(&self, database: u8, prefix: &str) -> Result<Vec<String>> {
        let keys: Vec<String> = (0..48).map(|number| format!("{prefix}-{number}")).collect();
        try_join_all(keys.iter().map(|key| self.set(0, database, key))).await?;
        Ok(keys)
    }

    fn replicas(&self, key: &str) -> Result<[usize; 3]> {
        let replicas = self.shared.replicas_of(&self.shared.view().context("no ring")?, slot(key.as_bytes()));
        replicas.into_iter().flatten().collect::<Vec<_>>().try_into().ok().context("not three replicas")
    }
}

/// Has several clients repeat an action for a few seconds.
async fn repeat(clients: usize, action: impl AsyncFn(usize)) {
    let end = Instant::now() + SECOND * 6;
    let client = async |number| {
        sleep(Duration::from_millis(13 * number as u64)).await;
        while Instant::now() < end {
            action(number).await;
        }
    };
    join_all((0..clients).map(client)).await;
}
