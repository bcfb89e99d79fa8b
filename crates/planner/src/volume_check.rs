//! Decides when the [check](VolumeCheck) of a new volume is repeated.
//!
//! The result of a check expires, because the hosts change. But each run provisions a volume, which a storage
//! class may retain. A check is therefore not repeated while its last volume is
//! [retained](Migration::retained_check_volume), so each replacement leaves at most one volume behind.
//!
//! The exception is a node that must leave its host. There may be no administrator present to free a retained
//! volume, so each attempt to move the node gets a check.

use super::{Migration, Observed, VolumeCheck};

/// A check that has passed expires after this time, because the place that it found may have been taken since.
const PASSED_SECONDS_MAX: u64 = 60;
/// After this time, a check that has failed tries another volume, perhaps on another host.
const FAILED_SECONDS_MAX: u64 = 5 * 60;
/// After this time, a check whose pod has not started gives up its volume, because the volume may be in a place
/// where the pod cannot run. The time is long, because repeating the check also interrupts a slow provisioner.
const PENDING_SECONDS_MAX: u64 = 15 * 60;

/// How far the Job of a check has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// Its container has not run yet.
    Pending,
    /// Its container has succeeded.
    Passed,
    /// Its container has failed.
    Failed,
}

impl CheckOutcome {
    /// Whether the Job must be deleted, so that the check is repeated. If the check has passed, `seconds` is the
    /// time since it passed. Otherwise it is the time since the Job was created.
    #[must_use]
    pub fn has_expired(self, seconds: u64, observed: &Observed) -> bool {
        // A passed check does not expire while a node is starting. A temporary node may take long to start, and it
        // is requested only while the check has passed.
        let pods = observed.workload.as_ref().map_or(0, |workload| workload.replicas as usize);
        let is_node_starting = observed.ring().is_some_and(|ring| ring.members.len() < pods);
        let is_old = match self {
            Self::Pending => seconds >= PENDING_SECONDS_MAX,
            Self::Passed => seconds >= PASSED_SECONDS_MAX && !is_node_starting,
            Self::Failed => seconds >= FAILED_SECONDS_MAX,
        };
        is_old && observed.migration.retained_check_volume.is_none()
    }
}

impl Migration {
    /// Returns the state of the check, given the state of its Job. If there is no Job, `job` is
    /// [`VolumeCheck::NotStarted`].
    #[must_use]
    pub fn check_state(&self, job: VolumeCheck) -> VolumeCheck {
        let Some(volume) = &self.retained_check_volume else { return job };
        let obstacle =
            format!("the check is not repeated while PersistentVolume {volume} of its last run is retained");
        let must_leave_host = !self.evicted.is_empty() || !self.cordoned.is_empty();
        match job {
            VolumeCheck::NotStarted if must_leave_host => job,
            VolumeCheck::NotStarted => VolumeCheck::Failing(obstacle),
            VolumeCheck::Failing(why) => VolumeCheck::Failing(format!("{why}; {obstacle}")),
            VolumeCheck::Running | VolumeCheck::Passed => job,
        }
    }
}
