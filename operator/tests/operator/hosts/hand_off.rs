//! Tests when a node hands off its data before its volume is replaced.

use super::fleet::Fleet;
use super::replacement::{is_rebuilding, run_until};
use crate::migration::{replacements, toggle_class};
use annulus_planner::{Action, Reason};
use dynamo::availability::Availability;
use dynamo::ring::MemberState;

fn fleet(replicas: u32, spare_hosts: u32) -> Fleet {
    let mut fleet = Fleet::new(replicas, 1);
    fleet.world.migration.has_disposable_volumes = true;
    (3..3 + spare_hosts).for_each(|host| fleet.uncordon(host));
    fleet
}

/// Finishes the change, and calls `before_tick` at each step. Returns why nodes were rebuilt without a hand-off.
fn finish(fleet: &mut Fleet, before_tick: impl Fn(&mut Fleet)) -> Vec<String> {
    let mut reasons = Vec::new();
    for _ in 0..1000 {
        before_tick(fleet);
        let plan = fleet.tick();
        assert!(!plan.waiting.iter().any(Reason::needs_help), "{:?}", plan.waiting);
        match plan.action {
            Some(Action::ReplaceVolume { why, .. }) => {
                reasons.extend(why.split_once("because ").map(|(_, reason)| reason.to_owned()));
            }
            None if plan.waiting.is_empty() => {
                let replicas = fleet.world.desired.replicas as usize;
                assert_eq!((fleet.world.volumes.len(), replacements(&fleet.world)), (replicas, replicas));
                return reasons;
            }
            _ => {}
        }
    }
    panic!("{:?} after {:?}", fleet.tick(), fleet.world.actions);
}

fn assert_any_host_may_crash(fleet: &mut Fleet) {
    let (ring, hosts) = (fleet.world.ring().unwrap(), fleet.hosts.keys());
    for host in hosts {
        let up = fleet.world.volumes.iter().filter(|(ordinal, _)| fleet.host_of(**ordinal) != Some(*host));
        let up: Vec<_> = up.map(|(_, volume)| volume.node.incarnation).collect();
        let down = ring.members.iter().filter(|member| !up.contains(&member.incarnation));
        let down = down.map(|member| member.index).collect();
        assert_eq!(Availability::of(ring).without_quorum(&down).count(), 0, "{:?}", fleet.world.actions);
    }
}

#[test]
fn any_host_may_crash_during_a_change_of_class_if_there_is_room() {
    for (replicas, spare_hosts) in [(3, 1), (6, 0)] {
        let mut fleet = fleet(replicas, spare_hosts);
        toggle_class(&mut fleet.world);
        assert_eq!(finish(&mut fleet, assert_any_host_may_crash), [""; 0]);
    }
}

#[test]
fn node_is_rebuilt_if_there_is_no_room_and_the_event_says_why() {
    let never_starts = |fleet: &mut Fleet| {
        fleet.world.pods.remove(&3);
        fleet.world.migration.spread.trial_seconds.iter_mut().for_each(|seconds| *seconds += 60);
    };
    let cases: [(_, _, fn(&mut Fleet), _, _); 5] = [
        (3, 0, |_| (), "no spare host", 3),
        (3, 1, never_starts, "no spare host", 3),
        (3, 1, |fleet| fleet.world.migration.has_disposable_volumes = false, "no provisioner", 3),
        (4, 0, |_| (), "too few hosts", 2),
        (6, 0, |fleet| (fleet.world.disk_bytes, fleet.world.migration.bytes) = (300 << 20, 1 << 30), "fit", 6),
    ];
    for (replicas, spare_hosts, condition, expected, count) in cases {
        let mut fleet = fleet(replicas, spare_hosts);
        toggle_class(&mut fleet.world);
        let reasons = finish(&mut fleet, condition);
        assert!(reasons.len() == count && reasons.iter().all(|why| why.contains(expected)), "{reasons:?}");
    }
}

#[test]
fn temporary_node_does_not_take_the_last_host_of_a_new_pool() {
    let mut fleet = fleet(3, 3);
    fleet.first_allowed = 3;
    // The real check takes at least one reconciliation.
    fleet.world.migration.spread =
        annulus_planner::Spread { has_started: true, over_hosts: true, ..Default::default() };
    assert_eq!(finish(&mut fleet, |_| ()).len(), 1);
}

#[test]
fn host_can_be_replaced_during_a_hand_off() {
    for (host, spare_hosts) in (0..4).flat_map(|host| [(host, 1), (host, 2)]) {
        println!("disturbance of host {host} with {spare_hosts} spares");
        let mut fleet = fleet(3, spare_hosts);
        toggle_class(&mut fleet.world);
        run_until(&mut fleet, |fleet| fleet.world.ring().unwrap().members[0].state == MemberState::Leaving);
        fleet.drain(host);
        run_until(&mut fleet, |fleet| fleet.pods_on(host).is_empty());
        fleet.delete(host);
        // While the temporary node is on the only spare host, the scheduler has no reason to prefer that host.
        let waiting = fleet.run(400).waiting;
        let is_crowded = spare_hosts == 1 && matches!(waiting[..], [Reason::SpreadLost { .. }]);
        assert!(fleet.world.is_converged() && (waiting.is_empty() || is_crowded), "{waiting:?}");
        assert!(!is_rebuilding(&fleet) && fleet.world.volumes.len() == 3 && fleet.world.loss.is_none());
    }
}
