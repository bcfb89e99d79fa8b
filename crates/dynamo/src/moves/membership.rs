//! Ring membership: creates a ring, adds and removes members, and computes the resulting target.
//!
//! The `Ring` is a document that lists the members and each partition's preference list (its replicas). The *claim* algorithm chooses
//! each partition's *owner*, the first member of its list. The ring's *target* holds the owners that a rebalance works towards.

use super::{Change, DesiredMember, DesiredRing, MoveError};
use crate::claim::{self, Candidate};
use crate::preference::{Location, MemberIndex, preference_lists};
use crate::ring::{DATA_LEVEL, Member, MemberState, Placement, Ring, Target};
use crate::token::HashKey;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Creates the first ring document of a cluster: epoch 1, all desired members active, and no rebalance in progress.
///
/// `hash_key`, the secret for hashing keys onto the ring, must come from a secure random source. It never changes afterwards.
///
/// # Errors
/// Fails with [`MoveError`] if the desired ring is impossible, for example with fewer than n members.
pub fn create_ring(cluster: Uuid, hash_key: HashKey, desired: &DesiredRing) -> Result<Ring, MoveError> {
    check(desired)?;
    let mut members = Vec::with_capacity(desired.members.len());
    for (index, desired_member) in desired.members.iter().enumerate() {
        let index = MemberIndex(u16::try_from(index).map_err(|_| MoveError::NoFreeIndex)?);
        members.push(new_member(index, desired_member, MemberState::Active));
    }
    let mut ring = Ring {
        cluster,
        epoch: 1,
        level: DATA_LEVEL,
        quorums: desired.quorums,
        copy_bytes_per_second: desired.copy_bytes_per_second,
        policy: desired.policy,
        hash_key,
        members,
        partitions: Vec::new(),
        target: None,
    };
    let unassigned = vec![Vec::new(); desired.partitions.get() as usize];
    let n = usize::from(desired.quorums.n);
    let claim = claim::claim(&unassigned, &candidates(&ring), n);
    ring.partitions = lists(&ring, &claim.owners, n)
        .into_iter()
        .map(|preference| Placement { preference, pending: None, epoch: ring.epoch })
        .collect();
    Ok(ring)
}

/// Returns whether the next step towards `desired` reassigns partitions.
#[must_use]
pub fn needs_new_target(ring: &Ring, desired: &DesiredRing) -> bool {
    let mut members = Ring { members: ring.members.clone(), ..Ring::default() };
    ring.quorums.n != desired.quorums.n || update(&mut members, desired, &mut Change::default()) == Ok(true)
}

/// Returns the preference lists that the ring will have once no partition is moving.
#[must_use]
pub fn target_lists(ring: &Ring) -> Vec<Vec<MemberIndex>> {
    match &ring.target {
        Some(target) => lists(ring, &target.owners, usize::from(ring.quorums.n)),
        None => ring.partitions.iter().map(|placement| placement.preference.clone()).collect(),
    }
}

/// Rejects a desired ring that is impossible.
pub(super) fn check(desired: &DesiredRing) -> Result<(), MoveError> {
    let members = desired.members.len();
    let n = desired.quorums.n;
    if n == 0 {
        return Err(MoveError::NoReplicas);
    }
    if members < usize::from(n) {
        return Err(MoveError::TooFewMembers { members, n });
    }
    let mut seen = BTreeSet::new();
    match desired.members.iter().find(|desired_member| !seen.insert(desired_member.incarnation)) {
        Some(desired_member) => Err(MoveError::DuplicateIncarnation(desired_member.incarnation)),
        None => Ok(()),
    }
}

/// Makes the members match `desired`: adds new members, marks undesired members as leaving, and reinstates leaving members that are
/// desired again. Adds the number of newly leaving members to `change.leaving`. Returns whether the target must be recomputed, which
/// is the case if a zone, a host, a weight or the set of desired members has changed.
pub(super) fn update(ring: &mut Ring, desired: &DesiredRing, change: &mut Change) -> Result<bool, MoveError> {
    let mut placement_differs = false;
    for desired_member in &desired.members {
        match ring.members.iter_mut().find(|member| member.incarnation == desired_member.incarnation) {
            Some(member) => placement_differs |= update_member(member, desired_member),
            None => {
                let index = free_index(ring)?;
                let at = ring.members.partition_point(|member| member.index < index);
                ring.members.insert(at, new_member(index, desired_member, MemberState::Joining));
                placement_differs = true;
            }
        }
    }
    let incarnations: BTreeSet<Uuid> =
        desired.members.iter().map(|desired_member| desired_member.incarnation).collect();
    for member in &mut ring.members {
        if !incarnations.contains(&member.incarnation) && member.state != MemberState::Leaving {
            member.state = MemberState::Leaving;
            change.leaving += 1;
            placement_differs = true;
        }
        // `gone` means that the member's data no longer exists. The flag stays set, so the caller need not keep reporting it.
        member.gone |= !incarnations.contains(&member.incarnation) && desired.gone.contains(&member.incarnation);
    }
    Ok(placement_differs)
}

/// Removes the leaving members that are in `desired.gone`, unless a preference list or the target still includes them.
pub(super) fn remove_gone(ring: &mut Ring, desired: &DesiredRing) {
    let mut in_use: BTreeSet<MemberIndex> =
        ring.partitions.iter().flat_map(|placement| placement.replicas()).collect();
    in_use.extend(ring.target.iter().flat_map(|target| target.owners.iter().copied()));
    ring.members.retain(|member| {
        member.state != MemberState::Leaving
            || in_use.contains(&member.index)
            || !desired.gone.contains(&member.incarnation)
    });
}

/// Runs the claim for the members that are not leaving, and sets the result as the ring's target. `epoch` is the epoch of the
/// ring document in which the target will be published.
pub(super) fn retarget(ring: &mut Ring, epoch: u64) {
    let current: Vec<Vec<MemberIndex>> =
        ring.partitions.iter().map(|placement| placement.preference.clone()).collect();
    let claim = claim::claim(&current, &candidates(ring), usize::from(ring.quorums.n));
    ring.target = Some(Target {
        owners: claim.owners,
        epoch,
        replica_moves: saturate_u32(claim.replica_moves),
        replica_moves_min: saturate_u32(claim.replica_moves_min),
    });
}

/// Returns the preference lists that result from these owners.
pub(super) fn lists(ring: &Ring, owners: &[MemberIndex], n: usize) -> Vec<Vec<MemberIndex>> {
    preference_lists(owners, n, &|index| ring.location_of(index))
}

/// Returns the members to which the claim may assign partitions.
fn candidates(ring: &Ring) -> Vec<Candidate> {
    ring.members
        .iter()
        .filter(|member| member.state != MemberState::Leaving)
        .map(|member| {
            let Location { zone, host } = ring.location_of(member.index);
            Candidate { index: member.index, weight: member.weight, zone, host }
        })
        .collect()
}

fn saturate_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Updates an existing member, and returns whether the change affects placement.
fn update_member(existing: &mut Member, desired_member: &DesiredMember) -> bool {
    let is_reinstated = existing.state == MemberState::Leaving;
    let differs = is_reinstated
        || existing.zone != desired_member.zone
        || existing.host != desired_member.host
        || existing.weight != desired_member.weight;
    let state = if is_reinstated { MemberState::Joining } else { existing.state };
    *existing = new_member(existing.index, desired_member, state);
    differs
}

fn new_member(index: MemberIndex, desired_member: &DesiredMember, state: MemberState) -> Member {
    Member {
        index,
        incarnation: desired_member.incarnation,
        name: desired_member.name.clone(),
        peer_address: desired_member.peer_address.clone(),
        client_address: desired_member.client_address.clone(),
        zone: desired_member.zone.clone(),
        host: desired_member.host.clone(),
        weight: desired_member.weight,
        state,
        gone: false,
    }
}

fn free_index(ring: &Ring) -> Result<MemberIndex, MoveError> {
    (0..=u16::MAX).map(MemberIndex).find(|&index| ring.member(index).is_none()).ok_or(MoveError::NoFreeIndex)
}
