//! Adds the Jobs of the volume check to a [`Fleet`], in a class with the reclaim policy `Retain`, and counts the volumes that they leave.

use super::fleet::Fleet;
use crate::migration::observation::check_volumes::{reported_volumes, retained_volume};
use crate::migration::{replacements, toggle_class};
use crate::rbac::cluster;
use crate::world::World;
use annulus_operator::build::{NewVolume, Successor, volume_check_name, volume_check_prefix};
use annulus_planner::{Action, CheckOutcome, Migration, Reason, VolumeCheck, places_to_avoid};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;

const TICK_SECONDS: u64 = 20;

/// What the operator may do with `PersistentVolumes`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Reclaims,
    OnlyReads,
}

struct Job {
    name: String,
    outcome: CheckOutcome,
    seconds: u64,
}

pub struct Checks {
    role: Role,
    /// Whether the node's user can write to a new volume.
    is_writable: bool,
    /// The name that a new Job would get.
    next_name: String,
    job: Option<Job>,
    /// The Job of each retained volume.
    retained: Vec<String>,
}

impl Checks {
    fn new(role: Role) -> Self {
        Self { role, is_writable: true, next_name: String::new(), job: None, retained: Vec::new() }
    }

    /// Executes an action, if it concerns the Job, and lets time pass.
    pub fn advance(&mut self, action: Option<&Action>) {
        if self.role == Role::Reclaims {
            self.retained.clear();
        }
        match action {
            Some(Action::StartVolumeCheck) => {
                self.job = Some(Job { name: self.next_name.clone(), outcome: CheckOutcome::Pending, seconds: 0 });
            }
            Some(Action::EndVolumeCheck { .. }) => self.job = None,
            _ => self.job.iter_mut().for_each(|job| job.seconds += TICK_SECONDS),
        }
    }

    /// Runs a pending Job if the check in `world` has found a place for the new volume. Then sets the state of
    /// that check to what the operator would observe.
    pub fn observe(&mut self, world: &mut World) {
        let has_place = world.migration.check == VolumeCheck::Passed;
        if let Some(job) = self.job.as_mut().filter(|job| job.outcome == CheckOutcome::Pending && has_place) {
            job.outcome = if self.is_writable { CheckOutcome::Passed } else { CheckOutcome::Failed };
            job.seconds = 0;
            self.retained.push(job.name.clone());
        }
        let cluster = cluster(json!({"image": format!("node:{}", world.revision)}));
        let successor = successor(world);
        self.next_name = volume_check_name(&cluster, &successor);
        let prefix = volume_check_prefix(&cluster, &successor);
        world.migration.retained_check_volume = self.retained.iter().find(|job| job.starts_with(&prefix)).cloned();
        let observed = world.observe();
        let is_current =
            |job: &&Job| job.name == self.next_name && !job.outcome.has_expired(job.seconds, &observed);
        let current = self.job.as_ref().filter(is_current).filter(|_| !world.desired.hibernate);
        let obsolete = self.job.as_ref().filter(|_| current.is_none());
        world.migration.obsolete_check = obsolete.map(|job| (job.name.clone(), String::new()));
        world.migration.check = world.migration.check_state(match current.map(|job| job.outcome) {
            None => VolumeCheck::NotStarted,
            Some(CheckOutcome::Passed) => VolumeCheck::Passed,
            Some(outcome) => VolumeCheck::Failing(format!("{outcome:?}")),
        });
    }
}

fn successor(world: &World) -> Successor {
    let old = world.migration.outdated.keys().filter_map(|ordinal| world.volumes.get(ordinal));
    Successor {
        old_claims: old.filter(|volume| !volume.deleted).map(|volume| volume.uid.clone()).collect(),
        pod: None,
        is_moving: false,
        crowded: places_to_avoid(&world.desired, &world.observe()),
        crowding_pods: Vec::new(),
        volume: NewVolume::Provisioned { free_bytes: 0 },
    }
}

fn checks(fleet: &mut Fleet) -> &mut Checks {
    fleet.checks.as_mut().unwrap()
}

/// Returns a cluster whose class has just been changed.
fn changing(replicas: u32, role: Role, seed: u64) -> Fleet {
    let mut fleet = Fleet::new(replicas, seed);
    fleet.checks = Some(Checks::new(role));
    toggle_class(&mut fleet.world);
    fleet
}

#[test]
fn action_that_keeps_failing_leaves_no_further_volume() {
    for (role, expected) in [(Role::Reclaims, 0), (Role::OnlyReads, 3)] {
        let mut fleet = changing(3, role, 1);
        for action in ["RecreateWorkload", "ReplaceVolume"] {
            fleet.failing_action = Some(action);
            (0..60).for_each(|_| drop(fleet.tick()));
            assert!(checks(&mut fleet).retained.len() <= 1);
        }
        fleet.failing_action = None;
        fleet.settle();
        assert_eq!((replacements(&fleet.world), checks(&mut fleet).retained.len()), (3, expected));
    }
}

/// An earlier attempt of the check, for example during a reboot, may have left a volume. That volume must not keep
/// a node from being rebuilt.
#[test]
fn retained_volume_blocks_the_check_for_an_edit_but_not_for_a_node_that_must_leave_its_host() {
    let edited = Migration { retained_check_volume: Some(String::from("pvc-1")), ..Migration::default() };
    assert!(matches!(edited.check_state(VolumeCheck::NotStarted), VolumeCheck::Failing(_)));
    let evicted = Migration { evicted: [(0, Default::default())].into(), ..edited };
    assert_eq!(evicted.check_state(VolumeCheck::NotStarted), VolumeCheck::NotStarted);
}

/// `HOST_SEEDS` sets the number of histories.
#[tokio::test]
async fn random_failures_leave_at_most_one_volume_for_each_replacement() {
    for seed in 0..std::env::var("HOST_SEEDS").map_or(12, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let role = if seed % 4 == 0 { Role::Reclaims } else { Role::OnlyReads };
        let mut fleet = changing([3, 4, 6][seed as usize % 3], role, seed);
        for _ in 0..10 {
            disturb(&mut fleet);
            for _ in 0..fleet.world.rng.random_range(1..30) {
                fleet.tick();
                // Allow one extra volume, because the check for the next replacement runs before that replacement
                // starts.
                let allowed = if role == Role::Reclaims { 1 } else { replacements(&fleet.world) + 1 };
                assert!(checks(&mut fleet).retained.len() <= allowed, "{:?}", fleet.world.actions);
            }
        }
        assert_status_names_each(&checks(&mut fleet).retained).await;
        finish(&mut fleet);
    }
}

fn disturb(fleet: &mut Fleet) {
    let failing = ["RecreateWorkload", "ReplaceVolume", "PublishRing", "StartVolumeCheck", "EndVolumeCheck"];
    let kind = fleet.world.rng.random_range(0..9);
    println!("disturbance {kind}");
    match kind {
        0..=2 => fleet.failing_action = failing.choose(&mut fleet.world.rng).copied(),
        3 => checks(fleet).is_writable = false,
        4 => {
            fleet.world.revision += 1;
            fleet.world.generated_objects_up_to_date = false;
        }
        5 => fleet.world.desired.hibernate = true,
        _ => end_disturbances(fleet),
    }
}

fn end_disturbances(fleet: &mut Fleet) {
    fleet.failing_action = None;
    fleet.world.desired.hibernate = false;
    checks(fleet).is_writable = true;
}

async fn assert_status_names_each(jobs: &[String]) {
    let volumes = jobs.iter().map(|job| retained_volume(&format!("{job}-x7k2p-data"), job)).collect();
    let reported: Option<Vec<String>> = serde_json::from_value(reported_volumes(volumes).await).unwrap();
    assert_eq!(reported.unwrap_or_default(), Vec::from_iter(jobs.iter().map(|job| format!("pvc-{job}"))));
}

/// Finishes the change. An administrator frees a volume only if the operator waits for that.
fn finish(fleet: &mut Fleet) {
    end_disturbances(fleet);
    for _ in 0..1000 {
        let plan = fleet.tick();
        if plan.action.is_none() && plan.waiting.is_empty() {
            return assert!(fleet.world.migration.outdated.is_empty() && fleet.world.loss.is_none());
        }
        let messages: String = plan.waiting.iter().map(Reason::to_string).collect();
        checks(fleet).retained.retain(|volume| !messages.contains(volume));
    }
    panic!("{:?} after {:?}", fleet.tick(), fleet.world.actions);
}
