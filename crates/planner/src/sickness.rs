//! Interprets the symptoms that nodes report. A *sick* node responds, but its disk, CPU, network or clock is faulty. It is
//! *impaired* unless it compensates for the fault, and *failed* if it cannot take part in quorums.

use super::Pod;
use annulus_proto::v1::Symptom;

/// A disk is considered hung once a commit has taken this long.
const HUNG_AFTER_MS: u64 = 5_000;

impl Pod {
    /// Returns the faults of its node. Empty if the node does not respond.
    #[must_use]
    pub fn symptoms(&self) -> Vec<Symptom> {
        let mut symptoms = self.serving().map(|node| node.status.symptoms.clone()).unwrap_or_default();
        // Without peers, no clock can be confirmed.
        symptoms.retain(|symptom| symptom.reason != "ClockUnconfirmed" || !self.reports(&["Isolated"]));
        // A node reports slowness only if enough of its peers are healthy.
        if self.has_hung_commit() && !self.reports(&["SlowCommits"]) {
            symptoms
                .push(Symptom { reason: "SlowCommits".to_owned(), message: "its disk writes hang".to_owned() });
        }
        symptoms
    }

    /// Describes the faults of an impaired node, as a clause for status messages. Unknown reasons count as impairments.
    #[must_use]
    pub fn impairment(&self) -> Option<String> {
        let symptoms = self.symptoms().into_iter().filter(|symptom| symptom.reason != "WrongClock");
        let faults: Vec<_> = symptoms.map(|Symptom { reason, message }| format!("{message} ({reason})")).collect();
        (!faults.is_empty()).then(|| format!("{} is sick: {}", self.name, faults.join(", and ")))
    }

    /// Whether its node responds, but cannot take part in quorums.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed_storage() || self.reports(&["Isolated"])
    }

    /// Whether its node responds, but its disk hangs or returns errors. A disk that is merely slow leaves the pod ready.
    pub(super) fn has_failed_storage(&self) -> bool {
        self.has_hung_commit()
            || self.reports(&["StorageErrors"])
            || (!self.ready && self.reports(&["SlowCommits", "SlowReads"]))
    }

    pub(super) fn is_slow(&self) -> bool {
        self.reports(&["SlowCommits", "SlowReads", "SlowCpu", "SlowNetwork"])
    }

    pub(super) fn has_missing_links(&self) -> bool {
        self.reports(&["MissingLinks"])
    }

    fn has_hung_commit(&self) -> bool {
        self.serving().is_some_and(|node| node.status.commit_age_ms >= HUNG_AFTER_MS)
    }

    fn reports(&self, reasons: &[&str]) -> bool {
        let mut symptoms = self.serving().into_iter().flat_map(|node| &node.status.symptoms);
        symptoms.any(|symptom| reasons.contains(&symptom.reason.as_str()))
    }
}
