//! Plain writes of *claimed* keys: keys that a transaction has written, or that a client has watched.
//!
//! Such a write runs as a transaction, so that the slot's leader orders it with the other transactions. It bypasses the leader only
//! if too few replicas are up, and sloppy quorums are allowed.
//!
//! A coordinator that has not learned of the claim yet stores the write as usual. The replicas that have the claim report it. The write
//! is then acknowledged only after the transactions that may have missed it have finished.

use super::put::WriteAttempt;
use crate::quorum::attempt::{AttemptError, forward_timeout};
use crate::quorum::codec::decode_error;
use crate::transactions::Transaction;
use annulus_store::{Consistency, RequestError, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Condition, Context, Expiry, Outcome, Payload, strip_marker};
use dynamo::preference::MemberIndex;
use dynamo::write::StepResult;
use std::time::Duration;
use tokio::time::sleep;

/// Interval at which a write that waits for the slot's leader checks that a majority of the replicas is up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl WriteAttempt<'_> {
    /// Overwrites a claimed key.
    pub(super) async fn overwrite_in_transaction(&self) -> Result<StepResult, AttemptError> {
        let Self { coordinator, key, write, options, timestamps, .. } = *self;
        // `Change::Replace` takes the value without the type prefix of the stored format. With `read: false`, it does not return
        // the old value.
        let bytes = match &write.payload {
            Payload::Bytes(value) => Some(strip_marker(value)),
            Payload::Tombstone => None,
        };
        let expiry = Expiry::At(write.expires_at_ms);
        let change = Change::Replace { bytes, expiry, only: Condition::Always, read: false };
        let keys = [key.clone()];
        let transaction = Transaction::change(change, options);
        let transaction = coordinator.quorum.retry_on_new_ring(|| async {
            match coordinator.transactions.try_transaction(&keys, &transaction, Some(timestamps)).await {
                // Leave this retry loop, so that the whole write restarts.
                Err(AttemptError::TimestampRejected(latest)) => Ok(Err(latest)),
                // The write keeps its timestamp, so it takes effect only once.
                Err(AttemptError::Request(RequestError::Uncertain(_))) => Err(AttemptError::Retry),
                outcome => outcome.map(Ok),
            }
        });
        match self.unless_majority_is_down(transaction).await? {
            Some(Ok(outcome)) => {
                let outcome = Outcome::decode(outcome).map_err(decode_error)?;
                if let Outcome::Refused(refusal) = outcome {
                    return Err(RequestError::Invalid(refusal.to_string()).into());
                }
                let existed = matches!(outcome, Outcome::Replaced { existed: true, .. });
                let written = Written { timestamp: Hlc::default(), context: Context::default(), existed };
                Ok(StepResult::Written(written))
            }
            Some(Err(latest)) => Err(AttemptError::TimestampRejected(latest)),
            None => Ok(StepResult::Declined),
        }
    }

    /// Waits until the transactions that are running on a key's slot have finished. Later ones see all writes that a quorum has stored.
    pub(super) async fn wait_for_transactions(&self) -> Result<(), AttemptError> {
        let Self { coordinator, key, .. } = *self;
        let empty = Transaction::program(Bytes::new(), Consistency::default());
        let finished = coordinator.quorum.retry_on_new_ring(|| async {
            match coordinator.transactions.run_transaction(vec![key.clone()], empty.clone()).await {
                Err(RequestError::Uncertain(_)) => Err(AttemptError::Retry),
                finished => Ok(finished?),
            }
        });
        let finished = self.unless_majority_is_down(finished).await;
        finished.map(drop).map_err(|error| AttemptError::from(error).after_unknown_outcome())
    }

    /// Returns the replicas of a key that appear to be up, in the order of the preference list.
    pub(super) fn replicas_up(&self) -> impl Iterator<Item = MemberIndex> {
        let is_up = |member: &MemberIndex| self.coordinator.quorum.peers.is_up(self.installed, *member);
        self.installed.placement(self.token).preference.iter().copied().filter(is_up)
    }

    /// Awaits a transaction on a key, for at most the request timeout. Returns `None` if too few replicas are up
    /// and a sloppy quorum is allowed.
    async fn unless_majority_is_down<T>(
        &self,
        transaction: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Option<T>, RequestError> {
        let Self { coordinator, installed, token, options, .. } = *self;
        let is_sloppy = installed.view.ring().quorums.sloppy && !options.strict;
        let majority_is_down = async {
            let majority = installed.placement(token).preference.len() / 2 + 1;
            // Give replicas time to reconnect, but finish before a node that has forwarded the write tries another replica.
            sleep(forward_timeout(&coordinator.quorum.limits) * 3 / 4).await;
            while self.replicas_up().count() >= majority {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = coordinator.quorum.with_timeout(transaction) => match result {
                // The leader has found too few replicas.
                Err(RequestError::Unavailable { .. }) if is_sloppy => Ok(None),
                result => result.map(Some),
            },
            () = majority_is_down, if is_sloppy => Ok(None),
        }
    }
}
