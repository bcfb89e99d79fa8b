//! The scenario of interrupted restores. It stores the markers that they would have left in the archived cluster.

use super::ArchiveRun;
use annulus_backup::archive::{Archive, Replay};
use annulus_backup::{Progress, RestoreOptions, restore};
use annulus_redis::dataset::{RESTORE_MARKER, set_metadata};
use anyhow::{Context, Result, ensure};
use dynamo::token::SLOTS;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

const URL: &str = "memory:///";
const HOUR_MS: u64 = 3_600_000;
/// Ample time for a sweep, and for the collection of its tombstones.
const SWEEP_TIME: Duration = Duration::from_secs(20);

impl ArchiveRun<'_> {
    pub(crate) async fn abandoned_restore(&self) -> Result<()> {
        self.start();
        self.set(0, 0, "key").await?;
        self.wait_for_point().await?;
        self.stop();
        let fields: Vec<String> = (0..200).map(|field| format!("{field} {}", "x".repeat(200))).collect();
        // The last column is the standby's recovery point, which is empty until its first synchronization is complete.
        for (idle_hours, is_swept, is_resumed, standby) in [
            (22, false, true, None),
            (23, false, false, None),
            (25, true, false, None),
            (25, true, false, Some("")),
            (1000, false, true, Some("2020-01-01T00:00:00Z")),
        ] {
            let case = format!("after {idle_hours} hours, standby: {standby:?}");
            self.store_marker(idle_hours, standby).await?;
            sleep(Duration::from_secs(3)).await;
            let objects = self.harness.object_count(0);
            self.send(0, &[&format!("HSET hash {}", fields.join(" ")), "DEL hash"]).await.context("no hash")?;
            sleep(SWEEP_TIME).await;
            // The tombstone of the hash does not count.
            let pages = self.harness.object_count(0).saturating_sub(objects + 1);
            ensure!((pages == 0) == is_swept, "{case}: {pages} pages remain");

            let (options, progress) = (RestoreOptions::default(), Progress::default());
            let outcome =
                restore(self.guest.clone(), self.guest.store(), (URL, &self.bucket), &options, &progress).await;
            let is_refused = outcome.as_ref().is_err_and(|error| error.to_string().contains("holds keys"));
            ensure!(if is_resumed { outcome.is_ok() } else { is_refused }, "{case}: {outcome:?}");
            sleep(SWEEP_TIME).await;
        }
        self.start();
        Ok(())
    }

    /// Stores the marker of a restore that has applied the newest segment, but is not done.
    async fn store_marker(&self, idle_hours: u64, standby: Option<&str>) -> Result<()> {
        let archive = Archive::all(&self.bucket).await?.pop().context("no archive")?;
        let mut state = json!(Replay::initial_state(&archive, &self.checker.newest.lock()));
        (state["nextSlot"], state["applied"]) = (json!(SLOTS), state["goal"].clone());
        let (cluster, saved_ms) = (self.shared.cluster, self.shared.true_wall_ms() - idle_hours * HOUR_MS);
        let standby = standby.map(|time| {
            json!({ "cluster": cluster, "data": state["data"], "beganAt": time, "keys": 1, "isWhole": false })
        });
        let marker = json!({
            "from": URL, "name": "", "files": 0, "isDone": false, "at": "",
            "cluster": cluster, "savedMs": saved_ms, "followed": standby, "archive": state,
        });
        Ok(set_metadata(&*self.guest.store(), RESTORE_MARKER, marker.to_string().into()).await?)
    }
}
