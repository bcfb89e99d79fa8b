//! Checks that a member that is leaving the ring can be removed without losing data. The check needs the member's own status, so it
//! never passes for an unreachable node or after a failed request.

use super::ServingNode;
use dynamo::moves::{self, RemovalBlocker};
use dynamo::ring::{Member, MemberState, Ring};
use uuid::Uuid;

/// Proof that a member is in no preference list, has no undelivered hints and stores no data. Only [`prove_removable`] creates one,
/// from the member's own status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    pod: String,
    incarnation: Uuid,
}

impl Proof {
    /// Pod of the member.
    #[must_use]
    pub fn pod(&self) -> &str {
        &self.pod
    }

    /// Incarnation of the member: the ID of its data directory.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }
}

/// Proves, from the node's own status, that the leaving `member` of `ring` can be removed. `node` is `None` if the node
/// has not responded or is not serving.
///
/// # Errors
/// Fails with [`RemovalBlocker`], which names the unmet condition.
pub fn prove_removable(ring: &Ring, member: &Member, node: Option<&ServingNode>) -> Result<Proof, RemovalBlocker> {
    let node = node.ok_or(RemovalBlocker::NoAnswer)?;
    let status = &node.status;
    // A status without a valid incarnation and cluster UID proves nothing.
    let report = annulus_proto::removal_report(status).map_err(|_| RemovalBlocker::OtherCluster)?;
    moves::check_removable(ring, member.incarnation, &report)?;
    if member.state != MemberState::Leaving {
        // The member is in no preference list now. But it is not leaving, so a later ring may assign partitions to it.
        return Err(RemovalBlocker::StillAssigned { partitions: 0 });
    }
    Ok(Proof { pod: member.name.clone(), incarnation: member.incarnation })
}
