//! Chooses the node to *drain*: it leaves the ring, which transfers its data to the other nodes, before it gives up its volume. That is
//! necessary if the other replicas may lack its data, or cannot serve without it, and otherwise [preferred](super::hand_off).
//! If there are no spare nodes, one is added temporarily.

use super::{Desired, Observed, deleted_claims, migration};
use dynamo::ring::{Member, MemberState};
use std::borrow::Cow;

/// Returns the ordinal of the node to drain, if any.
pub(super) fn ordinal(desired: &Desired, observed: &Observed) -> Option<u32> {
    deleted_claims::ordinal_to_drain(desired, observed).or_else(|| migration::ordinal_to_drain(desired, observed))
}

/// Returns the desired state, with one more node while a drain would leave fewer nodes than replicas.
pub(super) fn with_temporary_node<'a>(desired: &'a Desired, observed: &Observed) -> Cow<'a, Desired> {
    let Some(ring) = observed.ring().filter(|_| desired.needs_temporary_node()) else {
        return Cow::Borrowed(desired);
    };
    // The temporary node stays until the drained node is back with its new volume.
    let is_being_replaced = |member: &Member| {
        let ordinal = desired.ordinal(&member.name).filter(|ordinal| *ordinal < desired.replicas);
        let is_down = |ordinal| observed.pod(ordinal).is_none_or(|pod| pod.terminating || pod.serving().is_none());
        member.state == MemberState::Leaving && ordinal.is_some_and(is_down)
    };
    let has_temporary_node =
        observed.workload.as_ref().is_some_and(|workload| workload.replicas == desired.replicas + 1);
    match ordinal(desired, observed).is_some()
        || migration::tries_temporary_node(desired, observed)
        || (has_temporary_node && ring.members.iter().any(is_being_replaced))
    {
        true => {
            Cow::Owned(Desired { replicas: desired.replicas + 1, has_temporary_node: true, ..desired.clone() })
        }
        false => Cow::Borrowed(desired),
    }
}
