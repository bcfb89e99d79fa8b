//! Tests the status during restores, on a standby, and after data loss.

use super::{NEW_HASH_KEY, NO_SPEC_ERROR, SEED, cluster, condition, update_status, update_status_with_plan};
use crate::world::World;
use annulus_operator::crd::{BackupStatus, JobPhase, JobStatus, KeyValueCluster, Restore, RestoreStatus};
use annulus_operator::jobs::JobReport;
use annulus_planner::plan;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// During the restore, the Service selects no pods, so all connections are refused.
#[test]
fn conditions_explain_why_a_restore_blocks_clients() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    cluster.spec.restore = Some(Restore { from: "redis://old".to_owned(), ..Restore::default() });
    world.converge();
    for (phase, progressing, code) in
        [(JobPhase::Running, "True", "Restoring"), (JobPhase::Failed, "False", "RestoreFailed")]
    {
        let job = JobStatus { phase, message: Some("WRONGPASS".to_owned()), ..JobStatus::default() };
        let restore =
            RestoreStatus { from: "redis://old".to_owned(), clients_wait: true, job, ..RestoreStatus::default() };
        cluster.status.get_or_insert_default().restore = Some(restore);
        let mut plan = plan(&world.desired, &world.observe(), NEW_HASH_KEY);
        plan.waiting.extend(JobReport::previous(&cluster).waiting(&cluster));
        let found = update_status_with_plan(&world, &mut cluster, 100, &plan, NO_SPEC_ERROR);
        assert_eq!(condition(&found, "Progressing"), (progressing, code, 100));
        assert_eq!(condition(&found, "Ready"), ("False", code, 100));
        assert_eq!(condition(&found, "Available"), ("False", code, 100));
        assert!(found.waiting[0].contains("WRONGPASS"), "{:?}", found.waiting);
    }
}

/// A *standby* continuously restores another cluster's backups. It must be `Ready`, so that Argo CD reports it as healthy.
#[test]
fn standby_is_ready_but_not_available() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    cluster.spec.restore =
        Some(Restore { from: "s3://backups/demo".to_owned(), follow: true, ..Restore::default() });
    let job = JobStatus { phase: JobPhase::Running, ..JobStatus::default() };
    let up_to = Some(Time(Timestamp::from_second(1_800_000_000).unwrap()));
    let restore =
        RestoreStatus { from: "s3://backups/demo".to_owned(), clients_wait: true, up_to, job, unobserved: false };
    cluster.status.get_or_insert_default().restore = Some(restore);
    let plan = plan(&world.desired, &world.observe(), NEW_HASH_KEY);
    let found = update_status_with_plan(&world, &mut cluster, 100, &plan, NO_SPEC_ERROR);
    assert_eq!(found.phase.as_deref(), Some("Following"));
    assert_eq!(condition(&found, "Ready"), ("True", "Following", 100));
    assert_eq!(condition(&found, "Available"), ("False", "Following", 100));
}

#[test]
fn the_last_backup_before_a_loss_stays_in_the_status() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    update_status(&world, &mut cluster, 100);
    let record_backup = |cluster: &mut KeyValueCluster, name: &str, now_seconds, after_loss| {
        let (name, finished_at) =
            (Some(name.to_owned()), Some(Time(Timestamp::from_second(now_seconds).unwrap())));
        let done = JobStatus { name, finished_at, after_loss, ..JobStatus::default() };
        let status = cluster.status.as_mut().unwrap();
        status.backup = Some(BackupStatus { last_success: Some(done), ..BackupStatus::default() });
    };
    let (before_loss, after_loss) = (false, true);
    record_backup(&mut cluster, "monday", 90, before_loss);
    (0..3).for_each(|ordinal| world.lose_volume(ordinal));
    for now_seconds in 101..110 {
        while world.loss.is_none() {
            world.tick();
        }
        let found = update_status(&world, &mut cluster, now_seconds);
        assert_eq!(found.lost_data.unwrap().last_backup.unwrap().name.as_deref(), Some("monday"));
        record_backup(&mut cluster, "tuesday", now_seconds, after_loss);
    }
    let mut repaired = World::new(3, SEED);
    repaired.converge();
    let found = update_status(&repaired, &mut cluster, 110);
    assert_eq!((found.lost_data, found.backup_before_loss.as_deref()), (None, Some("monday")));
}

/// A ring's *policy* restricts client writes. A standby's policy is read-only until the standby is promoted.
#[test]
fn a_promoted_standby_is_available_only_once_its_nodes_accept_writes() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.desired.policy.read_only = true;
    world.converge();
    world.desired.policy.read_only = false;
    assert_eq!(condition(&update_status(&world, &mut cluster, 100), "Available"), ("False", "ReadOnly", 100));
    world.converge();
    assert_eq!(condition(&update_status(&world, &mut cluster, 101), "Available"), ("True", "QuorumsUp", 101));
}
