//! The actions of a quorum write, and the events in which they end.

use super::LocalRing;
use crate::hlc::Hlc;
use crate::preference::MemberIndex;

/// Something that the caller must do. It ends in one of the listed events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Store the object on a member, which may be this node. Ends in `Stored`, `NotSent`, `Failed`, `Refused`, `StreamClosed` or
    /// `RingChanged`.
    Store(MemberIndex),
    /// Store a hint on a fallback, which may be this node. Ends in `HintStored`, `HintNotSent`, `HintRefused` or `HintUnanswered`.
    StoreHint(Hint),
    /// Store a hint for this member on this node. It updates the member later, but does not count toward the quorum. Ends in `HintKept`
    /// or `HintNotKept`.
    KeepHint(MemberIndex),
    /// Watch the [delay](super::WriteMachine::lease_delay) from this member's read leases, and have it revoke them if they block the
    /// write. Ends in `LeasesRevoked` or `LeasesKept`.
    RevokeLeasesIfBlocking(MemberIndex),
    /// Wait for a ring with at least this epoch. Ends in `RingInstalled`.
    WaitForRing(u64),
}

/// A copy of the object that a fallback stores in place of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The replica.
    pub target: MemberIndex,
    /// The node that stores the hint.
    pub fallback: MemberIndex,
    /// Whether the write can have its quorum without hints. A fallback has less room for such hints.
    pub is_optional: bool,
}

/// What a member reports when it has stored the object.
#[derive(Clone, Debug, Default)]
pub struct StoreReply {
    /// The IDs of the nodes to which it has granted a read lease on the key.
    pub lease_holders: Vec<u64>,
    /// The key's newest timestamp, if that was ahead of the member's wall clock. Otherwise zero.
    pub future_timestamp: Hlc,
    /// Whether a transaction has written or claimed the key.
    pub is_claimed: bool,
}

/// The error with which a member's storage has rejected the object.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The message for the client.
    pub reason: String,
    /// Whether the disk is full. Only then is it certain that nothing was stored.
    pub is_disk_full: bool,
}

/// The end of an [`Action`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// The member has stored the object durably.
    Stored { member: MemberIndex, reply: StoreReply },
    /// The request has not left this node.
    NotSent { member: MemberIndex, reason: String },
    /// The request has failed. The member may or may not have stored the object.
    Failed { member: MemberIndex, reason: String },
    /// The member's storage has rejected the object.
    Refused { member: MemberIndex, refusal: Refusal },
    /// The stream to the member has closed before its reply.
    StreamClosed { member: MemberIndex, reason: String },
    /// The member has a newer ring, with this epoch, in which the key's preference lists have changed.
    RingChanged { member: MemberIndex, epoch: u64 },
    /// The wait for a ring has ended, perhaps by a timeout. This is the node's current ring.
    RingInstalled(LocalRing),
    /// The fallback has stored the hint durably.
    HintStored(Hint),
    /// The request has not left this node.
    HintNotSent(Hint),
    /// The fallback has stored nothing.
    HintRefused(Hint),
    /// The fallback has not replied, and may have stored the hint.
    HintUnanswered(Hint),
    /// This node has stored a hint that does not count.
    HintKept,
    /// It has no room for that hint.
    HintNotKept,
    /// The member has revoked its read leases.
    LeasesRevoked(MemberIndex),
    /// It has not, because their holders have the object, or the write has timed out.
    LeasesKept,
}

impl Event {
    /// Returns `false` only if the action has certainly stored nothing.
    pub(super) fn may_have_stored(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => !refusal.is_disk_full,
            Self::NotSent { .. }
            | Self::HintNotSent(_)
            | Self::HintRefused(_)
            | Self::HintNotKept
            | Self::LeasesKept => false,
            _ => true,
        }
    }
}
