//! The invariants that every planner action and every state of [`World`], an in-memory model of a cluster, must satisfy.
//!
//! The *workload* is the `StatefulSet`. A volume is *stranded* if its host is permanently lost, and *released* if it was retained
//! after its PVC was deleted. A member is *gone* if the ring records that its data is destroyed, and *abandoned* if an administrator
//! has declared its data lost. A node's `stored_parts` are the key ranges for which it has every acknowledged write.

use super::{World, node};
use annulus_planner::{Action, Scaling, VolumeCheck};
use dynamo::ring::{DATA_LEVEL, Member, MemberState, Ring};
use uuid::Uuid;

impl World {
    /// Checks that an action violates no invariant.
    pub(super) fn check(&self, action: &Action) {
        match action {
            Action::CreateRing(_) => {
                let any_has_ring = self.volumes.values().any(|volume| volume.node.ring.is_some());
                assert!(!any_has_ring, "a ring is created although a node has one");
                // The status records the ring's epoch (its version), which is 0 only before the first ring.
                assert_eq!(self.status_epoch, 0, "a ring is created for a cluster that had one");
            }
            Action::PublishRing { ring, .. } => {
                assert_eq!(ring.epoch, self.ring().unwrap().epoch + 1);
                assert_eq!(ring.level, DATA_LEVEL, "a ring of an earlier data level is changed");
                self.check_losses_are_reported(ring);
            }
            Action::RestoreRing { ring, .. } => {
                let reachable = self.volumes.values().filter(|volume| !volume.stranded);
                let newest = reachable.filter_map(|volume| volume.node.ring.as_ref()).map(|ring| ring.epoch).max();
                assert!(newest.is_none_or(|newest| ring.epoch >= newest), "an older ring is restored");
            }
            Action::AdoptRing { ring, .. } => {
                // The volumes come from an earlier cluster. Their ring gets this cluster's UID, but no key may move.
                let reachable = self.volumes.values().filter(|volume| !volume.stranded).map(|volume| &volume.node);
                let newest =
                    reachable.filter_map(|node| node.ring.as_ref()).max_by_key(|ring| ring.epoch).unwrap();
                assert!(
                    ring.epoch > newest.epoch
                        && ring.hash_key == newest.hash_key
                        && ring.cluster != newest.cluster
                );
                assert_eq!(ring.partitions, newest.partitions);
            }
            Action::ScaleWorkload { why: Scaling::Hibernate, .. } => {
                let would_lose_volume = |ordinal| self.volumes[ordinal].deleted;
                assert!(self.desired.hibernate && !self.pods.keys().any(would_lose_volume));
            }
            Action::ScaleWorkload { replicas, why, .. } => {
                let current_replicas = self.workload.as_ref().unwrap().replicas;
                if matches!(why, Scaling::Grow) {
                    assert!(*replicas > current_replicas);
                }
                for ordinal in *replicas..current_replicas {
                    self.check_removable(ordinal);
                }
            }
            Action::ApplyObjects { replicas, .. } => {
                let current_replicas = self.workload.as_ref().map_or(0, |workload| workload.replicas);
                assert!(*replicas >= current_replicas, "applying the objects scales the workload in");
            }
            Action::RestartPods(pods) => pods.iter().for_each(|(name, _)| self.check_restart(name)),
            Action::ReplaceVolume { pod, .. } => self.check_replacement(self.desired.ordinal(pod).unwrap()),
            Action::RecreateWorkload { .. } => assert_eq!(self.migration.check, VolumeCheck::Passed),
            Action::RetryPods
            | Action::KeepClaims { .. }
            | Action::DeleteWorkload { .. }
            | Action::StartVolumeCheck
            | Action::EndVolumeCheck { .. }
            | Action::DeleteVolume { .. }
            | Action::LabelPod { .. }
            | Action::GrowVolume { .. } => {}
        }
    }

    fn check_replacement(&self, ordinal: u32) {
        let node = &self.volumes[&ordinal].node;
        if node.corrupt || self.abandoned_incarnations.contains(&node.incarnation) {
            return;
        }
        if self.ring().unwrap().member_by_incarnation(node.incarnation).is_none() && node.stored_parts.is_empty() {
            return;
        }
        let has_fallbacks = self.ring().unwrap().members.len() > self.desired.quorums.n.into();
        assert!(!has_fallbacks || node.faults.refusing.is_empty(), "hints that count toward quorums are lost");
        // `deleted` means that the PVC was deleted, so the volume disappears with its pod.
        if self.volumes[&ordinal].deleted {
            return self.check_other_replicas_exist(node.incarnation);
        }
        if self.desired.rebuilds_after_eviction && self.pods[&ordinal].unscheduled.is_some() {
            return self.check_other_replicas_exist(node.incarnation);
        }
        if self.is_migrating(ordinal) {
            return self.check_migration(ordinal);
        }
        assert!(self.volumes[&ordinal].stranded, "a reachable volume is replaced");
        let unscheduled_seconds = self.pods[&ordinal].unscheduled.unwrap();
        assert!(unscheduled_seconds >= self.desired.replace_after_seconds, "a volume is replaced too early");
    }

    /// Checks that an intact volume may be replaced: a new one is available, and every partition keeps all its other replicas.
    fn check_migration(&self, ordinal: u32) {
        let (ring, incarnation) = (self.ring().unwrap(), self.volumes[&ordinal].node.incarnation);
        assert!(!self.migration.is_template_outdated, "the new volume would be like the old one");
        let Some(member) = ring.member_by_incarnation(incarnation) else { return };
        assert_eq!(self.migration.check, VolumeCheck::Passed);
        if ring.assigned_partitions(member.index) > 0 {
            assert!(ring.quorums.w > 1 && ring.target.is_none() && !ring.has_lost_replicas());
            let is_up = |(other, pod): (&u32, &super::FakePod)| {
                *other == ordinal || !pod.silent && pod.terminates_in.is_none()
            };
            let replicas = self.desired.replicas.max(self.workload.as_ref().unwrap().replicas);
            assert!(self.pods.len() == replicas as usize && self.pods.iter().all(is_up), "two nodes are down");
        }
        self.check_other_replicas_exist(incarnation);
    }

    /// Checks that each partition of the member `incarnation` is also stored on another node, whose pod is not terminating.
    fn check_other_replicas_exist(&self, incarnation: Uuid) {
        let ring = self.ring().unwrap();
        let Some(member) = ring.member_by_incarnation(incarnation) else { return };
        for (partition, _) in (0..).zip(&ring.partitions).filter(|(_, placement)| placement.contains(member.index))
        {
            let has_live_pod = |ordinal| self.pods.get(ordinal).is_some_and(|pod| pod.terminates_in.is_none());
            let other_volumes =
                self.volumes.iter().filter(|(ordinal, _)| has_live_pod(*ordinal)).map(|(_, volume)| volume);
            let other_volumes = other_volumes.filter(|volume| volume.node.incarnation != incarnation);
            let replica_count = other_volumes
                .filter(|volume| node::has_partition(&volume.node.stored_parts, ring, partition))
                .count();
            assert!(replica_count > 0, "the last replica of {partition} is lost with a deleted PVC");
        }
    }

    /// Checks that scaling in may remove the pod with this ordinal.
    fn check_removable(&self, ordinal: u32) {
        assert!(ordinal >= self.desired.replicas, "a desired pod is removed");
        let name = self.desired.pod(ordinal);
        let ring = self.ring().expect("no pod is removed without a ring");
        for member in ring.members.iter().filter(|member| member.name == name) {
            if self.destroyed.contains(&member.incarnation) {
                continue;
            }
            assert_eq!(member.state, MemberState::Leaving);
            assert_eq!(ring.assigned_partitions(member.index), 0, "a member in a preference list is removed");
            assert!(!self.pods[&ordinal].silent, "an unresponsive member is removed");
            let node = &self.volumes[&ordinal].node;
            assert!(node.stored_parts.is_empty() && node.hints == 0, "a member with data is removed");
        }
    }

    /// Checks that publishing `ring` loses no data silently. If a partition has no replica left, at least one of its members must be
    /// reported as lost in the status, or be abandoned. A member with a released volume may be replaced only if it is abandoned.
    fn check_losses_are_reported(&self, ring: &Ring) {
        let is_reported =
            |incarnation: &Uuid| self.loss.as_ref().is_some_and(|loss| loss.incarnations.contains(incarnation));
        for (partition, placement) in (0..).zip(&ring.partitions) {
            let members = || placement.preference.iter().map(|index| ring.member(*index).unwrap());
            let mut nodes = self.volumes.values().map(|volume| &volume.node);
            let is_stored =
                nodes.any(|node| node.ring.is_some() && node::has_partition(&node.stored_parts, ring, partition));
            let lost = members().all(|member| member.gone) && !is_stored;
            let is_reported_or_abandoned = |member: &Member| {
                is_reported(&member.incarnation) || self.abandoned_incarnations.contains(&member.incarnation)
            };
            assert!(!lost || members().any(is_reported_or_abandoned), "data loss is not reported");
        }
        for (ordinal, volume) in &self.released {
            let gone = ring.member_by_incarnation(volume.node.incarnation).is_none_or(|member| member.gone);
            let is_abandoned = self.abandoned_incarnations.contains(&volume.node.incarnation);
            assert!(!gone || is_abandoned, "node {ordinal} is replaced although its volume can be rebound");
        }
    }

    /// Checks that every member of a partition's current preference list stores that partition, unless the member's volume was
    /// destroyed or is corrupt.
    pub(super) fn check_data(&self) {
        let Some(ring) = self.ring() else { return };
        for (partition, placement) in (0..).zip(&ring.partitions) {
            for index in &placement.preference {
                let member = ring.member(*index).unwrap();
                if self.destroyed.contains(&member.incarnation) {
                    continue;
                }
                let mut volumes = self.volumes.values().chain(self.released.values());
                let replica = volumes.find(|volume| volume.node.incarnation == member.incarnation);
                if replica.is_some_and(|volume| volume.node.corrupt) {
                    continue;
                }
                let is_stored =
                    replica.is_some_and(|volume| node::has_partition(&volume.node.stored_parts, ring, partition));
                assert!(is_stored, "{} is listed for {partition} and does not hold it", member.name);
            }
        }
    }

    fn check_restart(&self, name: &str) {
        let ordinal = self.desired.ordinal(name).unwrap();
        // `quarantine` returns the reason why a node cannot use its data, if there is one.
        let has_usable_data = self.volumes[&ordinal].node.quarantine(self.desired.cluster).is_none();
        let is_serving = has_usable_data
            && !self.volumes[&ordinal].node.faults.is_unready
            && self.pods[&ordinal].unscheduled.is_none();
        let is_rebalancing = self.ring().is_some_and(|ring| ring.target.is_some());
        // A pod that serves no clients may be restarted at any time.
        assert!(!(is_serving && is_rebalancing), "a restart while partitions move");
    }
}
