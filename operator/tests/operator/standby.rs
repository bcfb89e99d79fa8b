//! Tests standby clusters across reconciliations: which Job may write, and when clients are admitted.
//!
//! A *standby* cluster *follows* another cluster: a Job keeps restoring that cluster's newest backup. Its *recovery point*, `up_to`,
//! is the time up to which it has the data. Unsetting `spec.restore.follow` *promotes* the standby: it runs a final restore, and
//! then admits clients.
//!
//! `JobsWorld` simulates a cluster's Jobs, and `reconcile` returns the Jobs to create and delete. A restore starts only once the
//! status has a ring. `names()` returns the names of all Jobs.
//!
//! `is_awaiting_restore` means that the client Service selects no pods. `is_closed_to_clients` means that clients that bypass the
//! Service are blocked too.

use crate::backups::{JobsWorld, arguments, at, defaults, job};
use crate::fake_api::ApiServer;
use annulus_operator::build::{JobPurpose, build, is_awaiting_restore, is_closed_to_clients, is_following};
use annulus_operator::crd::{JobPhase, JobStatus, RingStatus};
use annulus_operator::jobs::{DesiredJobs, JobReport, may_have_jobs, plan};
use annulus_operator::observe;
use annulus_operator::validate::{check_backups, validate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::json;
use std::time::Duration;

/// Clients and a restore must never write to the cluster at the same time.
#[test]
fn standby_admits_clients_only_after_promotion() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo", "follow": true}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let follower = world.reconcile().create.remove(0);
    assert!(arguments(&follower.spec.clone().unwrap().template).contains(&"--follow".to_owned()));
    let mut changed = world.cluster.clone();
    changed.spec.image = Some("node:2".to_owned());
    assert_ne!(
        job(&changed, JobPurpose::Restore).name_any(),
        follower.name_any(),
        "a spec change must replace the long-running Job"
    );
    // Sets the Job's status, reconciles, and returns the reason why the cluster is waiting, if any.
    let report_progress = |world: &mut JobsWorld, phase, up_to: Option<i64>| {
        let up_to = up_to.map(|second| Time(at(second)));
        let message = Some("a node does not answer".to_owned());
        world.observed.jobs[0].status =
            JobStatus { phase, up_to, message, ..world.observed.jobs[0].status.clone() };
        world.reconcile();
        JobReport::previous(&world.cluster).waiting(&world.cluster).pop().map(|reason| reason.code())
    };
    assert_eq!(report_progress(&mut world, JobPhase::Running, None), Some("Restoring"));
    assert!(!is_following(&world.cluster), "no backup has been restored yet");
    assert_eq!(report_progress(&mut world, JobPhase::Running, Some(7)), None);
    assert!(is_following(&world.cluster) && is_awaiting_restore(&world.cluster));
    // The Job's pod disappears. The recovery point that the pod reported must stay in the status.
    assert_eq!(report_progress(&mut world, JobPhase::Waiting, None), Some("NotFollowing"));
    let restore_status = world.status().restore.clone().unwrap();
    assert_eq!(restore_status.up_to, Some(Time(at(7))));
    assert!(
        serde_json::to_value(&restore_status).unwrap()["job"].get("upTo").is_none(),
        "the recovery point is not repeated in the Job's status"
    );

    // Promote the standby.
    world.cluster.spec.restore.as_mut().unwrap().follow = false;
    world.observed.restores_with_live_pods = world.names();
    let plan = world.reconcile();
    assert_eq!((plan.create.len(), plan.delete.len()), (0, 1), "the old Job must stop before the next starts");
    world.observed.restores_with_live_pods.clear();
    let final_restore = world.reconcile().create.remove(0);
    assert!(!arguments(&final_restore.spec.unwrap().template).contains(&"--follow".to_owned()));
    assert!(
        is_awaiting_restore(&world.cluster) && !is_following(&world.cluster),
        "the newest backup is not completely restored yet"
    );
    assert!(is_closed_to_clients(&world.cluster), "the final restore would delete writes sent to a node");
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert!(!is_awaiting_restore(&world.cluster) && !is_closed_to_clients(&world.cluster));
    world.cluster.spec.restore.as_mut().unwrap().follow = true;
    assert!(check_backups(&world.cluster).unwrap_err().to_string().contains("clients already use the cluster"));
}

#[test]
fn clients_stay_blocked_while_the_pod_of_a_cancelled_restore_runs() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo", "follow": true}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    world.observed.restores_with_live_pods = world.names();
    world.cluster.spec.restore = None;
    for _ in 0..3 {
        world.reconcile();
        assert!(is_awaiting_restore(&world.cluster));
    }
    world.observed.restores_with_live_pods.clear();
    world.reconcile();
    assert!(!is_awaiting_restore(&world.cluster) && !may_have_jobs(&world.cluster));
}

/// A restore's pod may keep writing while its host is unreachable, even if its Job was deleted or recreated with the same name.
#[tokio::test]
async fn pod_of_a_deleted_job_blocks_clients_and_new_restores() {
    let (server, pods_path) = (ApiServer::default(), "/api/v1/namespaces/shop/pods");
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo", "follow": true}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let deleted_job = world.reconcile().create.remove(0);
    let mut labels = deleted_job.spec.clone().unwrap().template.metadata.unwrap().labels.unwrap();
    labels.insert("batch.kubernetes.io/job-name".to_owned(), deleted_job.name_any());
    labels.insert("batch.kubernetes.io/controller-uid".to_owned(), "deleted".to_owned());
    for (follow, phase, jobs_created) in [(true, "Running", 0), (false, "Running", 0), (false, "Failed", 1)] {
        let pod = json!({"metadata": {"name": "old", "labels": labels}, "status": {"phase": phase}});
        server.insert(pods_path, json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [pod]}));
        world.cluster.spec.restore.as_mut().unwrap().follow = follow;
        world.observed = observe::jobs(&server.client(), &world.cluster, Duration::from_secs(1)).await.unwrap();
        assert_eq!(world.reconcile().create.len(), jobs_created, "old pod: {phase}, follow: {follow}");
        assert!(is_awaiting_restore(&world.cluster));
    }
}

#[test]
fn standby_with_unreadable_progress_blocks_clients_until_promoted() {
    for restore in [json!({"from": "s3://backups/demo"}), json!(null)] {
        let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo", "follow": true}}));
        world.reconcile();
        world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
        world.reconcile();
        (world.observed.jobs[0].is_reachable, world.observed.jobs[0].status.message) = (Some(false), None);
        world.reconcile();
        let reason = JobReport::previous(&world.cluster).waiting(&world.cluster).pop().unwrap();
        assert!(reason.to_string().contains("network policies"), "{reason}");
        world.cluster.spec.restore = serde_json::from_value(restore).unwrap();
        for _ in 0..3 {
            world.reconcile();
            assert!(is_awaiting_restore(&world.cluster) && is_closed_to_clients(&world.cluster));
            let default_image = Some("node:1");
            assert!(validate(&world.cluster, default_image).unwrap().policy.read_only);
        }
    }
}

#[test]
fn network_policy_lets_operator_reach_job_pods() {
    let world = JobsWorld::with_ring(&json!({"restore": {"from": "s3://backups/demo"}}));
    let (has_ring, is_resync_due) = (true, true);
    let planned = plan(
        &world.cluster,
        &DesiredJobs::of(&world.cluster, &defaults()),
        &world.observed,
        has_ring,
        is_resync_due,
    );
    let policy = planned.network_policy.flatten().unwrap().spec.unwrap();
    let pod = planned.create[0].spec.clone().unwrap().template;
    let (selected, labels) =
        (policy.pod_selector.unwrap().match_labels.unwrap(), pod.metadata.unwrap().labels.unwrap());
    assert!(selected.iter().all(|(label, value)| labels.get(label) == Some(value)));
    let (rule, port) = (json!(policy.ingress.unwrap()[0]), json!(pod.spec.unwrap().containers[0].ports));
    assert_eq!(rule["ports"][0]["port"], port[0]["name"]);
    assert_eq!(rule["from"][0]["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"], "system");
}

/// If `spec.restore` is removed without a promotion, the cluster may contain parts of two backups.
#[test]
fn standby_stays_closed_if_restore_is_removed_before_promotion() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo", "follow": true}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    let followed = JobStatus { phase: JobPhase::Running, up_to: Some(Time(at(7))), ..JobStatus::default() };
    world.observed.jobs[0].status = followed;
    world.reconcile();
    let restore = world.cluster.spec.restore.take();
    for _ in 0..3 {
        world.reconcile();
        assert!(
            is_awaiting_restore(&world.cluster)
                && is_closed_to_clients(&world.cluster)
                && world.observed.jobs.is_empty()
        );
    }
    let reason = JobReport::previous(&world.cluster).waiting(&world.cluster).pop().unwrap();
    assert!(
        reason.needs_help() && reason.to_string().contains("add it back without spec.restore.follow"),
        "{reason}"
    );
    assert!(!reason.to_string().contains("or remove spec.restore"), "{reason}");
    world.cluster.spec.restore = restore;
    world.cluster.spec.restore.as_mut().unwrap().follow = false;
    assert_eq!(world.reconcile().create.len(), 1);
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert!(!is_awaiting_restore(&world.cluster));
}

/// A promoted standby leaves a failover marker in the backup location. A cluster whose backup finds the marker is *fenced*: it blocks
/// its clients.
#[test]
fn old_primary_is_fenced_while_its_backups_find_a_failover_marker() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    // Each tuple has the number of labels in the client Service's selector, the number of ingress rules, and whether the pods are
    // marked as closed. Fencing makes the selector require a label that no pod has, and removes the ingress rule for clients.
    let (open, fenced) = ((3, 3, false), (4, 2, true));
    let client_access = |world: &JobsWorld| {
        let claim_size = None;
        let built = build(&world.cluster, &defaults(), claim_size);
        let template = serde_json::to_value(&built.stateful_set.spec.unwrap().template).unwrap();
        let rules = built.network_policy.unwrap().spec.unwrap().ingress.unwrap().len();
        let closed = template["metadata"]["annotations"].get("annulus.dev/closed").is_some();
        (built.client_service.spec.unwrap().selector.unwrap().len(), rules, closed)
    };
    let run_backup = |world: &mut JobsWorld, name: &str, failover_marker: Option<&str>| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        world.reconcile();
        world.finish_jobs(JobPhase::Succeeded, "");
        world.observed.jobs.last_mut().unwrap().status.taken_over = failover_marker.map(str::to_owned);
        world.reconcile();
    };
    run_backup(&mut world, "one", None);
    assert_eq!(client_access(&world), open);
    run_backup(&mut world, "two", Some("cluster 7 has taken over"));
    assert_eq!(client_access(&world), fenced);
    run_backup(&mut world, "three", None);
    assert_eq!(client_access(&world), open);
}

#[test]
fn old_primary_is_fenced_before_its_backup_ends_and_until_a_later_one_finds_no_marker() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo"}}));
    let start = |world: &mut JobsWorld, name: &str| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        assert!(json!(world.reconcile().create[0]).to_string().contains("ANNULUS_AWAIT_FENCE"));
    };
    let is_fenced = |world: &mut JobsWorld| {
        world.reconcile();
        validate(&world.cluster, Some("node:1")).unwrap().policy.read_only
    };
    start(&mut world, "before-the-promotion");
    start(&mut world, "after-the-promotion");
    assert!(!is_fenced(&mut world));
    world.observed.jobs[1].status.taken_over = Some("cluster 7".to_owned());
    assert!(is_fenced(&mut world), "the backup is waiting for the fence");
    world.observed.jobs.pop();
    assert!(is_fenced(&mut world), "its Job was deleted");
    world.finish_jobs(JobPhase::Succeeded, "");
    assert!(is_fenced(&mut world), "an earlier backup has succeeded");
    start(&mut world, "failing");
    world.finish_jobs(JobPhase::Failed, "");
    assert!(is_fenced(&mut world), "a backup could not read the bucket");
    start(&mut world, "unreported");
    world.finish_jobs(JobPhase::Succeeded, "");
    world.observed.jobs.last_mut().unwrap().status.keys = None;
    assert!(is_fenced(&mut world), "the report of a backup was lost");
    start(&mut world, "without-marker");
    world.finish_jobs(JobPhase::Succeeded, "");
    assert!(!is_fenced(&mut world));

    start(&mut world, "failing-with-marker");
    world.finish_jobs(JobPhase::Failed, "");
    let failed = world.observed.jobs.last_mut().unwrap();
    // Like a scheduled Job, this one is retained after later backups.
    (failed.status.taken_over, failed.is_from_spec) = (Some("cluster 8".to_owned()), false);
    assert!(is_fenced(&mut world), "a backup failed before the operator saw it run");
    start(&mut world, "without-marker-again");
    world.finish_jobs(JobPhase::Succeeded, "");
    for _ in 0..2 {
        assert!(!is_fenced(&mut world), "the report of the failed Job is outdated");
    }
}
