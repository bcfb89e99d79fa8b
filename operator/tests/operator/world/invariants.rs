//! The invariants that every action and every state of the in-memory cluster must satisfy.

use super::{World, node};
use annulus_planner::{Action, Scaling};
use dynamo::ring::{Member, MemberState, Ring};
use uuid::Uuid;

impl World {
    /// Checks that an action violates no invariant.
    pub(super) fn check(&self, action: &Action) {
        match action {
            Action::CreateRing(_) => {
                let holds = self.volumes.values().any(|volume| volume.node.ring.is_some());
                assert!(!holds, "a ring is created although a node has one");
                assert_eq!(self.status_epoch, 0, "a ring is created for a cluster that had one");
            }
            Action::PublishRing { ring, .. } => {
                assert_eq!(ring.epoch, self.ring().unwrap().epoch + 1);
                self.check_losses(ring);
            }
            Action::RestoreRing { ring, .. } => {
                let alive = self.volumes.values().filter(|volume| !volume.stranded);
                let newest = alive.filter_map(|v| v.node.ring.as_ref()).map(|r| r.epoch).max();
                assert!(newest.is_none_or(|newest| ring.epoch >= newest), "an older ring is restored");
            }
            Action::AdoptRing { ring, .. } => {
                let kept = self.volumes.values().filter(|volume| !volume.stranded).map(|volume| &volume.node);
                let newest = kept.filter_map(|node| node.ring.as_ref()).max_by_key(|ring| ring.epoch).unwrap();
                assert!(
                    ring.epoch > newest.epoch
                        && ring.hash_key == newest.hash_key
                        && ring.cluster != newest.cluster
                );
                assert_eq!(ring.partitions, newest.partitions);
            }
            Action::ScaleWorkload { replicas, why, .. } => {
                let now = self.workload.as_ref().unwrap().replicas;
                if matches!(why, Scaling::Grow) {
                    assert!(*replicas > now);
                }
                for ordinal in *replicas..now {
                    self.check_removable(ordinal);
                }
            }
            Action::ApplyObjects { replicas, .. } => {
                let now = self.workload.as_ref().map_or(0, |workload| workload.replicas);
                assert!(*replicas >= now, "objects are written with fewer replicas");
            }
            Action::RestartPod { name, .. } => {
                // A pod that is not running serves no clients, so it may be recreated at any time.
                let ordinal = self.desired.ordinal(name).unwrap();
                let serves = self.volumes[&ordinal].node.standby(self.desired.cluster).is_none();
                let runs = serves && self.pods[&ordinal].unscheduled.is_none();
                let moving = self.ring().is_some_and(|ring| ring.target.is_some());
                assert!(!(runs && moving), "a restart while partitions move");
            }
            Action::ReplaceVolume { pod, .. } => {
                let ordinal = self.desired.ordinal(pod).unwrap();
                let node = &self.volumes[&ordinal].node;
                if node.damaged || self.given_up.contains(&node.incarnation) {
                    return;
                }
                if self.volumes[&ordinal].deleted {
                    return self.check_copies(node.incarnation);
                }
                assert!(self.volumes[&ordinal].stranded, "a reachable volume is abandoned");
                let waited = self.pods[&ordinal].unscheduled.unwrap();
                assert!(waited >= self.desired.replace_after_seconds, "a volume is abandoned too early");
            }
            Action::RetryPods
            | Action::KeepClaims { .. }
            | Action::DeleteWorkload { .. }
            | Action::DeleteVolume { .. }
            | Action::LabelPod { .. }
            | Action::GrowVolume { .. } => {}
        }
    }

    /// Checks that each partition of this node also exists on another node.
    fn check_copies(&self, incarnation: Uuid) {
        let ring = self.ring().unwrap();
        let Some(member) = ring.member_by_incarnation(incarnation) else { return };
        for (partition, _) in (0..).zip(&ring.partitions).filter(|(_, placement)| placement.contains(member.index))
        {
            let stays = |ordinal| self.pods.get(ordinal).is_some_and(|pod| pod.terminates_in.is_none());
            let others = self.volumes.iter().filter(|(ordinal, _)| stays(*ordinal)).map(|(_, volume)| volume);
            let others = others.filter(|volume| volume.node.incarnation != incarnation);
            let held =
                others.filter(|volume| node::has_partition(&volume.node.stored_parts, ring, partition)).count();
            assert!(held > 0, "the last replica of {partition} is lost with a deleted PVC");
        }
    }

    fn check_removable(&self, ordinal: u32) {
        assert!(ordinal >= self.desired.replicas, "a desired pod is removed");
        let name = self.desired.pod(ordinal);
        let ring = self.ring().expect("no pod is removed without a ring");
        for member in ring.members.iter().filter(|member| member.name == name) {
            if self.destroyed.contains(&member.incarnation) {
                continue;
            }
            assert_eq!(member.state, MemberState::Leaving);
            assert_eq!(ring.listed_partitions(member.index), 0, "a member in a preference list is removed");
            assert!(!self.pods[&ordinal].silent, "an unresponsive member is removed");
            let node = &self.volumes[&ordinal].node;
            assert!(node.stored_parts.is_empty() && node.hints == 0, "a member with data is removed");
        }
    }

    /// Checks that each partition that this ring loses is reported as data loss, unless an administrator has abandoned it.
    fn check_losses(&self, ring: &Ring) {
        let is_reported =
            |incarnation: &Uuid| self.loss.as_ref().is_some_and(|loss| loss.incarnations.contains(incarnation));
        for (partition, placement) in (0..).zip(&ring.partitions) {
            let members = || placement.preference.iter().map(|index| ring.member(*index).unwrap());
            let mut nodes = self.volumes.values().map(|volume| &volume.node);
            let is_copied =
                nodes.any(|node| node.ring.is_some() && node::has_partition(&node.stored_parts, ring, partition));
            let lost = members().all(|member| member.gone) && !is_copied;
            let known =
                |member: &Member| is_reported(&member.incarnation) || self.given_up.contains(&member.incarnation);
            assert!(!lost || members().any(known), "data loss is not reported");
        }
        for (ordinal, volume) in &self.released {
            let gone = ring.member_by_incarnation(volume.node.incarnation).is_none_or(|member| member.gone);
            let known = self.given_up.contains(&volume.node.incarnation);
            assert!(!gone || known, "node {ordinal} is replaced although its volume can be rebound");
        }
    }

    /// Checks that every member of a partition's current preference list has its data, unless its volume was destroyed or is
    /// corrupt.
    pub(super) fn check_data(&self) {
        let Some(ring) = self.ring() else { return };
        for (partition, placement) in (0..).zip(&ring.partitions) {
            for index in &placement.preference {
                let member = ring.member(*index).unwrap();
                if self.destroyed.contains(&member.incarnation) {
                    continue;
                }
                let mut volumes = self.volumes.values().chain(self.released.values());
                let replica = volumes.find(|v| v.node.incarnation == member.incarnation);
                if replica.is_some_and(|volume| volume.node.damaged) {
                    continue;
                }
                let holds =
                    replica.is_some_and(|volume| node::has_partition(&volume.node.stored_parts, ring, partition));
                assert!(holds, "{} is listed for {partition} and does not hold it", member.name);
            }
        }
    }
}
