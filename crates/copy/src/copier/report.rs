//! Describes the state of a migration to its administrator.

use super::{Copier, Pass};
use crate::cutover::{CHANNEL, CUTOVER_KEY, CUTOVER_MESSAGE};
use crate::source::Source;
use annulus_backup::Skipped;
use std::time::{Duration, Instant};

/// Replication lag above which the migration is reported as falling behind. A cutover would take at least this long.
const LAG_THRESHOLD: Duration = Duration::from_secs(5);

impl Copier {
    /// Updates the progress report.
    pub(super) fn report_progress(&self, source: &Source) {
        let skipped = self.skipped.summary(&self.libraries.skipped());
        let changes = self.changes.lock();
        let age = changes.age(Instant::now());
        let backlog = format!("{} changes pending, the oldest for {age:.1?}", changes.len());
        drop(changes);
        let inconsistency = source.topology.inconsistency().map(|inconsistency| inconsistency.to_string());
        let activity = match (self.failure.clone().or(inconsistency), &self.pass) {
            (Some(problem), _) => problem,
            (_, Some(Pass::Source { comparison_reason: None, .. })) => String::from("copying"),
            (
                _,
                Some(
                    Pass::Source { comparison_reason: Some(reason), .. }
                    | Pass::Target { comparison_reason: reason, .. },
                ),
            ) => format!("comparing all keys, because {reason}"),
            _ if self.is_cutover_requested() => {
                format!("finishing; {} keys left to compare", self.unverified.len())
            }
            _ if age > LAG_THRESHOLD => {
                String::from("all keys were compared, but they change faster than they are copied")
            }
            _ if !skipped.is_empty() && !self.may_skip => String::from(
                "a cutover would fail. Correct or delete the skipped keys at the source, or accept their loss with --allow-skipped-keys (on Kubernetes, spec.restore.allowSkippedKeys)",
            ),
            _ => format!("{}. {}", equality(&skipped), cutover_instructions(source)),
        };
        self.progress.update(|report| {
            report.message = format!("{activity}; {backlog}");
            report.skipped = skipped;
            if self.pass.is_some() {
                report.keys = self.scanned_keys;
            }
        });
    }
}

fn cutover_instructions(source: &Source) -> String {
    let key = format!("SET {CUTOVER_KEY} 1 EX 3600");
    let commands = if source.receives_cutover_message() {
        format!("{key}, or PUBLISH {CHANNEL} {CUTOVER_MESSAGE},")
    } else {
        key
    };
    format!("To switch, stop the applications, and then {commands} at the source's primary")
}

/// Describes a cluster that has received all changes.
pub fn equality(skipped: &Skipped) -> &'static str {
    if skipped.is_empty() { "all keys are equal" } else { "all keys except the skipped ones are equal" }
}
