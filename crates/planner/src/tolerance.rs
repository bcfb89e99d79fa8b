//! What the loss of one pod, host or zone would do to a ring, given its actual preference lists and quorums.

use super::Observed;
use dynamo::availability::Availability;
use dynamo::preference::MemberIndex;
use dynamo::ring::Ring;
use std::collections::{BTreeMap, BTreeSet};

/// A kind of failure domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Domain {
    /// One pod.
    Pod,
    /// All pods of a host.
    Host,
    /// All pods of a zone.
    Zone,
}

/// The effect of losing one pod, host or zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Whether a pod, a host or a zone is lost.
    pub domain: Domain,
    /// Its name.
    pub name: String,
    /// Number of partitions that would have no quorum.
    pub partitions: usize,
}

impl Domain {
    /// All kinds, from the smallest to the largest.
    pub const ALL: [Self; 3] = [Self::Pod, Self::Host, Self::Zone];

    /// Returns `pod`, `host` or `zone`.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            Self::Pod => "pod",
            Self::Host => "host",
            Self::Zone => "zone",
        }
    }

    /// Groups the ring's members by the name of their domain of this kind. Omits members whose domain is unknown.
    #[must_use]
    pub fn members<'a>(
        self,
        observed: &'a Observed,
        ring: &'a Ring,
    ) -> BTreeMap<&'a String, BTreeSet<MemberIndex>> {
        let mut groups: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for member in &ring.members {
            let location = observed.locations.get(&member.name);
            let name = match self {
                Self::Pod => Some(&member.name),
                Self::Host => location.map(|location| &location.host),
                Self::Zone => location.and_then(|location| location.zone.as_ref()),
            };
            if let Some(name) = name {
                groups.entry(name).or_default().insert(member.index);
            }
        }
        groups
    }
}

/// Returns the pod, the host and the zone whose loss would affect the most partitions, if the members in `down` are already down.
/// Omits a kind of domain that is unknown for all members.
#[must_use]
pub fn worst_failures(observed: &Observed, ring: &Ring, down: &BTreeSet<MemberIndex>) -> Vec<Failure> {
    let availability = Availability::of(ring);
    let worst = |domain: Domain| {
        let failures = domain.members(observed, ring).into_iter().map(|(name, members)| {
            let partitions = availability.without_quorum(&(down | &members)).count();
            Failure { domain, name: name.clone(), partitions }
        });
        failures.rev().max_by_key(|failure| failure.partitions)
    };
    Domain::ALL.into_iter().filter_map(worst).collect()
}
