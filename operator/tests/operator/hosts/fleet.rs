//! Adds hosts with local volumes to a [`World`], with a scheduler and the eviction API.

use super::checks::Checks;
use crate::world::World;
use annulus_planner::{
    Action, Evictions, HOST_SETTLING_SECONDS, Location, Plan, VolumeCheck, places_to_avoid, plan, plan_repair,
};
use dynamo::availability::Availability;
use dynamo::ring::MemberState;
use dynamo::token::HashKey;
use std::collections::{BTreeMap, BTreeSet};

pub struct Fleet {
    pub world: World,
    /// The hosts that exist, each with whether it is cordoned.
    pub hosts: BTreeMap<u32, bool>,
    /// The hosts whose pods are evicted whenever the budget allows it.
    pub draining: BTreeSet<u32>,
    /// The hosts with a taint that the pods do not tolerate.
    pub tainted: BTreeSet<u32>,
    /// Whether other files have filled a file system that all volumes share, so that no node can start on a new volume.
    pub is_file_system_full: bool,
    /// The pod template allows no host below this one.
    pub first_allowed: u32,
    /// For how many more volumes the scheduler chooses the fullest host instead of the emptiest.
    pub bad_choices: u32,
    /// The Jobs of the check. Without them, the check has its result at once.
    pub checks: Option<Checks>,
    /// The code of an action that fails whenever it is attempted, as under a quota.
    pub failing_action: Option<&'static str>,
    /// The host of each volume, by its UID.
    volumes: BTreeMap<String, u32>,
    /// The UIDs of the pods that have been scheduled.
    scheduled: BTreeSet<String>,
}

impl Fleet {
    /// Returns a settled cluster on the hosts 0 to 2, with `onHostChange: Rebuild`.
    pub fn new(replicas: u32, seed: u64) -> Self {
        Self::on_hosts(3, replicas, seed)
    }

    pub fn on_hosts(hosts: u32, replicas: u32, seed: u64) -> Self {
        let mut world = World::new(replicas, seed);
        (world.desired.moves_volumes, world.desired.rebuilds_after_eviction) = (true, true);
        world.desired.replace_after_seconds = 1800;
        let mut fleet = Self {
            world,
            hosts: (0..hosts).map(|host| (host, false)).collect(),
            draining: BTreeSet::new(),
            tainted: BTreeSet::new(),
            is_file_system_full: false,
            first_allowed: 0,
            bad_choices: 0,
            checks: None,
            failing_action: None,
            volumes: BTreeMap::new(),
            scheduled: BTreeSet::new(),
        };
        fleet.settle();
        fleet
    }

    pub fn host_of(&self, ordinal: u32) -> Option<u32> {
        self.volumes.get(&self.world.volumes.get(&ordinal)?.uid).copied()
    }

    /// Returns the ordinals of the pods that run on a host.
    pub fn pods_on(&self, host: u32) -> Vec<u32> {
        let scheduled = self.world.pods.iter().filter(|(_, pod)| self.scheduled.contains(&pod.uid));
        scheduled.map(|(ordinal, _)| *ordinal).filter(|&ordinal| self.host_of(ordinal) == Some(host)).collect()
    }

    pub fn drain(&mut self, host: u32) {
        self.hosts.insert(host, true);
        self.draining.insert(host);
    }

    pub fn uncordon(&mut self, host: u32) {
        self.hosts.insert(host, false);
        self.draining.remove(&host);
    }

    pub fn delete(&mut self, host: u32) {
        self.hosts.remove(&host);
        self.draining.remove(&host);
        let lost: Vec<u32> =
            self.world.volumes.keys().copied().filter(|&at| self.host_of(at) == Some(host)).collect();
        lost.into_iter().for_each(|ordinal| self.world.lose_host(ordinal));
    }

    /// Runs one reconciliation. Evictions are attempted after the operator's previous write, and after it has observed the cluster.
    pub fn tick(&mut self) -> Plan {
        self.schedule();
        let (observed, unavailable) = (self.world.observe(), self.unavailable());
        let mut plan = plan(&self.world.desired, &observed, HashKey([0; 16]));
        if let Some(failed) = plan.action.take_if(|action| Some(action.code()) == self.failing_action) {
            plan.action = plan_repair(&self.world.desired, &observed, Some(&failed)).action;
        }
        self.checks.iter_mut().for_each(|checks| checks.advance(plan.action.as_ref()));
        plan.action.iter().for_each(|action| self.check(action));
        self.evict();
        let plan = self.world.execute(plan, &observed);
        self.schedule();
        let is_planned_outage = self.world.desired.hibernate || unavailable > 0;
        assert!(is_planned_outage || self.unavailable() == 0, "a quorum was lost by {:?}", self.world.actions);
        plan
    }

    /// Checks two rules. A pod is restarted only if it can start again. A node is moved off a cordoned host, which
    /// may return, only if there is a spare host.
    fn check(&self, action: &Action) {
        let (world, ordinal_of) = (&self.world, |pod: &str| self.world.desired.ordinal(pod).unwrap());
        let is_cordoned = |ordinal| self.hosts.get(&self.host_of(ordinal).unwrap()) == Some(&true);
        match action {
            Action::RestartPods(pods) => {
                let mut running = pods.iter().filter(|(_, uid)| self.scheduled.contains(uid));
                assert!(!running.any(|(pod, _)| is_cordoned(ordinal_of(pod))), "a pod cannot return: {action:?}");
            }
            Action::ReplaceVolume { pod, why, .. } if why.contains("evicted") && is_cordoned(ordinal_of(pod)) => {
                let is_settled = |ordinal: u32| {
                    let member =
                        world.ring().unwrap().member_by_incarnation(world.volumes[&ordinal].node.incarnation);
                    member.is_some_and(|member| member.state == MemberState::Active)
                };
                let is_spare = |host| !self.pods_on(host).into_iter().any(is_settled);
                assert!(self.open_hosts().any(is_spare), "there is no spare host: {action:?}");
            }
            _ => {}
        }
    }

    /// Runs until nothing is left to do, or else for a while. Returns the last plan.
    pub fn run(&mut self, ticks: u32) -> Plan {
        let mut plans = (0..ticks).map(|_| self.tick());
        plans.find(|plan| plan.action.is_none() && plan.waiting.is_empty()).unwrap_or_else(|| self.tick())
    }

    #[track_caller]
    pub fn settle(&mut self) {
        let plan = self.run(1000);
        assert!(plan.waiting.is_empty() && self.world.is_converged(), "{:?}", plan.waiting);
    }

    /// Counts the partitions without a quorum. Terminating pods count as down.
    pub fn unavailable(&self) -> usize {
        let Some(ring) = self.world.ring() else { return 0 };
        let up = self.world.volumes.iter().filter(|(ordinal, _)| self.is_ready(**ordinal));
        let up: Vec<_> = up.map(|(_, volume)| volume.node.incarnation).collect();
        let down = ring.members.iter().filter(|member| !up.contains(&member.incarnation));
        Availability::of(ring).without_quorum(&down.map(|member| member.index).collect()).count()
    }

    fn is_ready(&self, ordinal: u32) -> bool {
        self.world.pods.get(&ordinal).is_some_and(|pod| !pod.silent && pod.terminates_in.is_none())
    }

    fn evict(&mut self) {
        let replicas = self.world.workload.as_ref().map_or(u32::MAX, |workload| workload.replicas);
        for ordinal in self.draining.iter().flat_map(|&host| self.pods_on(host)).collect::<Vec<_>>() {
            let is_allowed = match &self.world.evictions {
                Evictions::AnyOne => (0..replicas).all(|other| self.is_ready(other)),
                Evictions::Only(pods) => pods.contains(&self.world.desired.pod(ordinal)),
            };
            if is_allowed {
                self.world.pods.get_mut(&ordinal).unwrap().terminates_in.get_or_insert(2);
            }
        }
    }

    pub fn open_hosts(&self) -> impl Iterator<Item = u32> {
        let allowed = self.hosts.range(self.first_allowed..).filter(|(host, _)| !self.tainted.contains(host));
        allowed.filter(|(_, is_cordoned)| !**is_cordoned).map(|(host, _)| *host)
    }

    /// Schedules the pending pods and the check, and updates what the operator would observe about the hosts.
    fn schedule(&mut self) {
        self.world.migration.evicted.clear();
        self.world.migration.misplaced.clear();
        self.world.migration.cordoned.clear();
        for ordinal in self.world.pods.keys().copied().collect::<Vec<_>>() {
            if self.host_of(ordinal).is_none() {
                let mut hosts: Vec<u32> = self.open_hosts().collect();
                hosts.sort_by_key(|&host| self.pods_on(host).len());
                let host = if self.bad_choices > 0 { hosts.last() } else { hosts.first() };
                self.bad_choices = self.bad_choices.saturating_sub(1);
                let host = host.filter(|_| !self.is_file_system_full).expect("a node has no place");
                self.volumes.insert(self.world.volumes[&ordinal].uid.clone(), *host);
            }
            let host = self.host_of(ordinal).unwrap();
            let is_departing = self.hosts.get(&host) != Some(&false);
            let World { pods, migration, locations, .. } = &mut self.world;
            let pod = pods.get_mut(&ordinal).unwrap();
            if !self.scheduled.contains(&pod.uid) {
                pod.silent = is_departing || host < self.first_allowed;
                pod.unscheduled = pod.silent.then(|| pod.unscheduled.unwrap_or(0));
                self.scheduled.extend((!pod.silent).then(|| pod.uid.clone()));
                migration.evicted.extend(is_departing.then(|| (ordinal, host.to_string())));
            }
            migration
                .cordoned
                .extend((is_departing && pod.unscheduled.is_none()).then(|| (ordinal, host.to_string())));
            migration.misplaced.extend((host < self.first_allowed).then(|| (ordinal, host.to_string())));
            let (host, seconds) = (host.to_string(), HOST_SETTLING_SECONDS);
            locations.insert(
                ordinal,
                Location { host, zone: None, seconds, is_schedulable: !is_departing, is_departing },
            );
        }
        let crowded = places_to_avoid(&self.world.desired, &self.world.observe()).hosts;
        let has_place =
            !self.is_file_system_full && self.open_hosts().any(|host| !crowded.contains(&host.to_string()));
        self.world.migration.check =
            if has_place { VolumeCheck::Passed } else { VolumeCheck::Failing("no host".to_owned()) };
        self.checks.iter_mut().for_each(|checks| checks.observe(&mut self.world));
    }
}
