//! Reads the status that operator version 0.1.0 wrote, in which the `targetEpoch` of a rebalance is named `since`. This module is
//! needed as long as upgrades from 0.1.0 are supported: see "Deprecated and removed" in `docs/reference/earlier-versions.md`.

use super::KeyValueClusterStatus;

impl KeyValueClusterStatus {
    /// Sets `target_epoch` and `since` to the same value, because the release that wrote the status may have set only one of them.
    /// A missing field is zero, so the larger value is the one that was set.
    #[must_use]
    pub fn with_renamed_fields(mut self) -> Self {
        let running = self.rebalance.as_mut().map(|running| (&mut running.target_epoch, &mut running.since));
        let last = self.last_rebalance.as_mut().map(|last| (&mut last.target_epoch, &mut last.since));
        for (target_epoch, since) in running.into_iter().chain(last) {
            let epoch = (*target_epoch).max(*since);
            *target_epoch = epoch;
            *since = epoch;
        }
        self
    }
}
