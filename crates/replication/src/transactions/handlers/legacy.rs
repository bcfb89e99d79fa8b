//! Handles requests from nodes of version 0.2.0. Those nodes send a *change*, an encoded read-modify-write operation such as `INCR`,
//! to any replica of its key. Later versions send a transaction to the leader of the key's hash slot instead.

use crate::quorum::forward::decode_required_acks;
use crate::transactions::{Transaction, Transactions};
use annulus_proto::v1::{Coordinated, reply};
use bytes::Bytes;
use std::sync::Arc;

impl Transactions {
    /// Executes the change in a `Coordinate` request as a transaction. `required_acks` is the write quorum, or 0 for the default.
    /// Both `Ok` and `Err` contain the reply to the requesting node.
    pub(crate) async fn handle_change(
        self: &Arc<Self>,
        key: &Bytes,
        change: Bytes,
        required_acks: u32,
    ) -> Result<reply::Result, reply::Result> {
        let transaction = Transaction::new(self.decode_change(change)?, decode_required_acks(required_acks));
        let execution = async {
            let outcome = self.run_transaction(vec![key.clone()], transaction).await?;
            Ok(Coordinated { outcome, ..Coordinated::default() })
        };
        self.quorum.serve_forwarded(Box::pin(execution)).await
    }
}
