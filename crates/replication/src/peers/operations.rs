//! Describes each operation of the peer protocol: how soon it gets a reply, whether it is a write, and its size.

use super::frames::FRAME_BYTES_MAX;
use annulus_proto::v1::{Request, request::Operation};
use bytes::Bytes;
use prost::Message;

/// The approximate size of a request, in addition to its key and its operation.
const REQUEST_BYTES: usize = 32;
/// The approximate size of an operation with only a few short fields.
const SMALL_BYTES: usize = 16;
/// The approximate memory of each write in a `StoreAll`, in addition to its data. The limit on requests does not bound their number.
const GROUPED_WRITE_BYTES: usize = 512;

/// Whether a healthy peer replies quickly to this request.
pub(super) fn has_prompt_reply(request: &Request) -> bool {
    request.operation.as_ref().is_none_or(|operation| describe(operation).latency == Latency::Prompt)
}

/// Whether this request is a [write](Kind::Write).
pub(super) fn is_write(request: &Request) -> bool {
    request.operation.as_ref().is_some_and(|operation| describe(operation).kind == Kind::Write)
}

/// Estimates the encoded size of a request, with its patches applied.
pub(super) fn request_bytes(request: &Request) -> usize {
    let operation_bytes = request.operation.as_ref().map_or(SMALL_BYTES, |operation| describe(operation).bytes);
    REQUEST_BYTES + request.key.len() + operation_bytes
}

struct Description {
    latency: Latency,
    kind: Kind,
    /// The estimated size of the operation. It counts against the memory limits of both nodes.
    bytes: usize,
}

/// How soon a healthy peer replies.
#[derive(PartialEq, Eq)]
enum Latency {
    /// The peer needs no other node. If its reply is late, the failure detector suspects the peer.
    Prompt,
    /// The peer itself has to wait for other nodes.
    Waits,
}

/// Whether a request counts against its receiver's `WriteBudget` while it runs.
#[derive(PartialEq, Eq)]
enum Kind {
    /// The request contains data that its receiver must store, and counts against the budget.
    Write,
    /// The request may be waiting for a later message on the same stream, so counting it could block the stream and cause a
    /// deadlock. Only the sender limits the number of these requests.
    Other,
}

/// Describes an operation. Do not add a wildcard arm: each new operation must get its own answers.
///
/// The literals are rough allowances for fixed-size fields.
// Each caller uses one field. Inlining removes the computation of the others.
#[inline(always)]
#[rustfmt::skip]
fn describe(operation: &Operation) -> Description {
    use {Kind::*, Latency::*, Operation as Op};
    let length = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let (latency, kind, bytes) = match operation {
        // Plain writes and reads.
        Op::Store(object) => (Prompt, Write, object.len()),
        Op::StoreAll(all) => {
            let bytes = all.items.iter().map(|item| item.key.len() + item.object.len() + GROUPED_WRITE_BYTES).sum();
            (Prompt, Write, bytes)
        }
        Op::Hint(hint) => (Prompt, Write, hint.object.len() + 16),
        Op::Coordinate(write) => (Waits, Other, length(&write.value) + 64),
        Op::Read(read) => {
            let item_bytes: usize = read.items.iter().map(|item| item.key.len() + 32).sum();
            (Prompt, Other, read.command.len() + item_bytes)
        }
        Op::ReadHint(_) => (Prompt, Other, SMALL_BYTES),
        Op::AnnounceFlush(_) | Op::Flush(_) => (Prompt, Other, SMALL_BYTES),

        // Read leases.
        Op::GrantLease(grant) => (Prompt, Other, grant.slots.len() * 12),
        Op::RevokeLeases(_) => (Waits, Other, SMALL_BYTES),
        Op::DropLease(_) => (Prompt, Other, SMALL_BYTES),

        // Transactions.
        Op::Transact(transact) => {
            let key_bytes: usize = transact.keys.iter().map(|key| key.len() + 16).sum();
            let work_bytes = transact.program.len() + length(&transact.change);
            (Waits, Other, key_bytes + work_bytes + transact.acknowledged.len() * 24)
        }
        Op::CancelTransaction(_) => (Prompt, Other, SMALL_BYTES),
        Op::Paxos(paxos) => {
            let saved_bytes = (paxos.saved_bytes as usize).min(FRAME_BYTES_MAX);
            (Prompt, Write, paxos.message.len() + saved_bytes)
        }
        Op::RecoverPartition(_) => (Waits, Other, SMALL_BYTES),
        Op::Attempt(attempt) => (Waits, Other, attempt.encoded_len()),
        Op::Outcome(_) => (Waits, Other, SMALL_BYTES),

        // Pub/Sub and keyspace events.
        Op::Subscribers(_) => (Prompt, Other, SMALL_BYTES),
        Op::Messages(messages) => (Prompt, Other, messages.encoded_len()),
        Op::FindStatement(_) | Op::GetListeners(_) | Op::PrepareHandover(_) => (Prompt, Other, SMALL_BYTES),
        Op::FinishHandover(_) => (Prompt, Other, SMALL_BYTES),
        Op::Listeners(_) => (Prompt, Other, SMALL_BYTES),

        // Other services.
        Op::Wait(_) | Op::WakeClient(_) => (Prompt, Other, SMALL_BYTES),
        Op::SubscribeToChanges(_) | Op::Changed(_) => (Prompt, Other, SMALL_BYTES),
        Op::Scripts(scripts) => (Prompt, Other, scripts.encoded_len()),
        Op::FindScript(_) => (Prompt, Other, SMALL_BYTES),
        Op::GetStatistics(_) => (Prompt, Other, SMALL_BYTES),
        Op::OccupiedSlots(_) => (Prompt, Other, SMALL_BYTES),
        Op::ListClients(_) => (Prompt, Other, SMALL_BYTES),
        Op::HotKeys(_) => (Prompt, Other, SMALL_BYTES),
        Op::GetFigures(_) => (Prompt, Other, SMALL_BYTES),
        Op::ReadClock(_) => (Prompt, Other, SMALL_BYTES),
        Op::DelayWrites(_) => (Prompt, Other, SMALL_BYTES),
        Op::GetIdleTimes(_) => (Prompt, Other, SMALL_BYTES),
    };
    Description { latency, kind, bytes }
}

#[cfg(test)]
mod tests;
