//! The proof that a leaving member can be removed safely. An unreachable node or a failed request never counts as proof.

use super::Answer;
use dynamo::moves::{self, NotYet};
use dynamo::ring::{Member, MemberState, Ring};
use uuid::Uuid;

/// Proof that a member is in no preference list, has no undelivered hints and stores no data. Only [`prove`] creates one, from
/// the member's own report.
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

    /// Incarnation of the member.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }
}

/// Proves, from the node's own status, that the leaving `member` of `ring` can be removed.
///
/// # Errors
/// Fails with [`NotYet`], which names the unmet condition.
pub fn prove(ring: &Ring, member: &Member, answer: Option<&Answer>) -> Result<Proof, NotYet> {
    let answer = answer.ok_or(NotYet::NoAnswer)?;
    let status = &answer.status;
    // A status without a valid incarnation and cluster UID proves nothing.
    let certificate = annulus_proto::certificate(status).map_err(|_| NotYet::OtherCluster)?;
    moves::may_go(ring, member.incarnation, &certificate)?;
    if member.state != MemberState::Leaving {
        return Err(NotYet::Listed { partitions: 0 });
    }
    Ok(Proof { pod: member.name.clone(), incarnation: member.incarnation })
}
