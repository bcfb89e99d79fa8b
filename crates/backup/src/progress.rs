//! Progress reports of a backup or restore, for users and for the operator.

use crate::skipped::Skipped;
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;

/// A shared handle to the progress report. Clones refer to the same report.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Report>>);

/// A progress report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The current phase.
    pub phase: Phase,
    /// Name of the backup.
    pub name: String,
    /// Number of keys written.
    pub keys: u64,
    /// Approximate number of keys to write, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_total: Option<u64>,
    /// Number of bytes written, after compression.
    pub bytes: u64,
    /// Number of keys that a restore left unchanged, because the cluster already had them.
    pub kept: u64,
    /// The keys and function libraries that the cluster cannot store.
    #[serde(serialize_with = "Skipped::serialize_count")]
    pub skipped: Skipped,
    /// What a restore of selected keys is going to do. It is set before anything is written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plan: Vec<DatabasePlan>,
    /// Whether the backup was taken after its cluster had lost data, and before an administrator confirmed the loss.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_loss: bool,
    /// Set during a backup if a standby has replaced this cluster. The text describes the promotion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub taken_over: Option<String>,
    /// Progress of the restore of an archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percent: Option<u64>,
    /// The state of the archive that this process writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveReport>,
    /// For a standby or a restored archive: the cluster has every write that was acknowledged before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up_to: Option<String>,
    /// The reason for waiting or failing, or a description of work that was left undone.
    pub message: String,
    /// What the user must know however the work ends. The published message includes it.
    #[serde(skip)]
    pub notes: Vec<String>,
}

/// The selected keys of one database, by what a restore does to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DatabasePlan {
    /// Number of the database.
    pub database: u64,
    /// Keys that have another value or expiry in the cluster.
    pub replaced: u64,
    /// Keys that the cluster does not have.
    pub created: u64,
    /// Keys that are the same in the cluster.
    pub equal: u64,
    /// Keys that are left unchanged because only missing ones are wanted, or because an interrupted attempt has restored them.
    pub kept: u64,
    /// Keys that have expired since they were saved.
    pub expired: u64,
}

/// The state of a continuous archive. Times are in RFC 3339 format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveReport {
    /// Start of the newest window that can be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// End of that window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up_to: Option<String>,
    /// Time of the newest segment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived_at: Option<String>,
    /// Number of the newest segment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub segment: Option<u64>,
    /// Time of the latest gap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gap_at: Option<String>,
    /// Start of the last successful check for a standby's promotion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checked_at: Option<String>,
    /// The base that is being copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<BaseReport>,
}

/// The progress of a base: a full copy of the data in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BaseReport {
    /// When the base was started.
    pub started_at: String,
    /// Share of the hash slots that have been copied.
    pub percent: u64,
    /// Number of bytes written, after compression.
    pub bytes: u64,
}

/// The phase of a backup or restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum Phase {
    /// Waiting, for example for unreachable nodes.
    #[default]
    Waiting,
    /// Reading and writing.
    Running,
    /// Completed successfully.
    Succeeded,
    /// Stopped before completion.
    Failed,
}

impl DatabasePlan {
    pub(crate) fn keys(&self) -> u64 {
        self.replaced + self.created + self.equal + self.kept + self.expired
    }
}

impl Progress {
    /// Updates the report.
    pub fn update(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.0.lock());
    }

    /// Logs a note, and adds it to the report.
    pub fn note(&self, note: String) {
        tracing::info!("{note}");
        self.update(|report| report.notes.push(note));
    }

    /// Returns the current report.
    #[must_use]
    pub fn report(&self) -> Report {
        let report = self.0.lock().clone();
        // Clients may add keys during a backup, so `keys` can exceed `keys_total`. Omit the total in that case.
        let keys_total = report.keys_total.filter(|total| *total >= report.keys);
        Report { keys_total, ..report }
    }

    /// Returns the current report for users and the operator. Its message includes the notes and the skipped keys.
    #[must_use]
    pub fn published_report(&self) -> Report {
        let mut report = self.report();
        let skipped = (!report.skipped.is_empty()).then(|| report.skipped.to_string());
        let parts = [&report.message].into_iter().chain(&report.notes).chain(&skipped).map(String::as_str);
        report.message = Vec::from_iter(parts.filter(|part| !part.is_empty())).join("; ");
        report
    }
}
