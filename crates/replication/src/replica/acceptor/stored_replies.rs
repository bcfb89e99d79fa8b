//! Drops the replies that are stored in the transaction records of idle hash slots.
//!
//! A batch stores the replies of forwarded transactions (`dynamo::transaction::Receipts`), and a later batch of the slot removes them.
//! If no batch follows, large replies would occupy the disk indefinitely. Each replica therefore drops them on its own.

use super::Acceptor;
use super::records::IDLE_RECEIPTS_BYTES_MAX;
use crate::storage::Purpose;
use dynamo::transaction::{Items, Record};
use std::time::Duration;

impl Acceptor {
    /// Drops the large replies in the records that have not changed for `idle_time`.
    pub(crate) async fn drop_stored_replies(&self, idle_time: Duration) {
        let large = &self.records.large_receipts;
        let idle: Vec<_> = large.lock().extract_if(.., |_, changed| changed.elapsed() >= idle_time).collect();
        for (slot, changed) in idle {
            self.prefetch_record(slot).await;
            let drop_replies = |record: &mut Record| {
                // A newer batch may have arrived meanwhile, and its replies must stay. Such a batch either has
                // small receipts, or has added the slot to `large_receipts` again.
                if record.receipts_bytes() > IDLE_RECEIPTS_BYTES_MAX && !large.lock().contains_key(&slot) {
                    record.drop_replies();
                }
                Ok((Items::new(), ()))
            };
            if self
                .update_record(
                    slot,
                    /* any_epoch */ None,
                    (Purpose::NewData, /* batch_bytes */ 0),
                    drop_replies,
                )
                .await
                .is_err()
            {
                large.lock().entry(slot).or_insert(changed);
            }
        }
    }
}
