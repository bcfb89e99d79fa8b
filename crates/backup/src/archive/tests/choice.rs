//! Plays short stories in a backup directory, and checks what a restore chooses.

use super::world::{Keys, Restored, World, id};
use crate::archive::describe_all;
use crate::choice::Purpose;
use crate::manifest::rfc3339;
use crate::marker::StandbyState;
use crate::{Lineage, RestoreOptions};
use bytes::Bytes;
use dynamo::hlc::Hlc;

/// Plays events, which are ten seconds apart. They concern the newest cluster, or the one that was last named as `@INDEX`.
///
/// | event | meaning |
/// |---|---|
/// | `new=KEYS`, `old=KEYS` | a cluster with this many keys, of this version or of 0.7.0 |
/// | `restored`, `restored=SECONDS`, `restored=PATH/` | a cluster that is restored from the directory |
/// | `promoted` | a standby replaces the cluster |
/// | `.`, `..` and so on | rounds. The first is a gap, and each fifth completes a base |
/// | `backup`, `gap`, `loss`, `confirm`, `restart`, `flush`, `wait=SECONDS` | |
/// | `delete=N`, `empty=N`, `corrupt=N`, `delete-base=N`, `corrupt-base=N` | damage to a segment, or to the base that it starts |
async fn play(story: &str) -> World {
    let (mut world, mut cluster) = (World::new(), 0);
    for event in story.split(' ') {
        let (name, argument) = event.split_once('=').unwrap_or((event, ""));
        let (number, archive) = (argument.parse().unwrap_or(0), world.archive(cluster));
        let (segment, part) = (archive.segment_file(number), archive.base_directory(number).child("08192"));
        match name {
            "new" | "old" => {
                let keys: Keys = (0..number).map(|key| (Bytes::from(format!("key:{key}")), 1)).collect();
                cluster = world.create(keys, (name == "new").then(Lineage::default));
            }
            "restored" | "promoted" => {
                let (Restored { keys, lineage, .. }, replaced) =
                    (restore(&world, argument).await.unwrap(), cluster);
                cluster = world.create(keys, Some(lineage));
                if name == "promoted" {
                    world.record_promotion(replaced, cluster).await;
                }
            }
            "backup" => world.back_up(cluster).await,
            "gap" => world.clusters[cluster].has_missed_changes = true,
            "loss" => world.lose_volumes(cluster),
            "confirm" => world.clusters[cluster].options.lost_ms = None,
            "restart" => world.restart_archiver(cluster).await,
            "flush" => {
                world.clusters[cluster].newest.flushed_until = vec![0, Hlc::from_wall(world.now_ms + number).0]
            }
            "wait" => world.now_ms += number * 1000,
            "delete" => segment.remove().await.unwrap(),
            "empty" => segment.write(Bytes::new()).await.unwrap(),
            "corrupt" => segment.write(Bytes::from_static(b"corrupt")).await.unwrap(),
            "delete-base" => part.remove().await.unwrap(),
            "corrupt-base" => part.write(Bytes::from_static(b"corrupt")).await.unwrap(),
            _ if name.starts_with('@') => cluster = name[1..].parse().unwrap(),
            _ => {
                for _ in name.chars() {
                    world.round(cluster).await;
                }
            }
        }
    }
    world
}

/// Restores a new cluster. The request is `PATH/`, a time in seconds, `discard=INDEX`, or several of them with commas.
async fn restore(world: &World, request: &str) -> Result<Restored, String> {
    let (path, options) = parse(request);
    let restored = world.restore(&path, Purpose::NewCluster, &options).await;
    restored.map(|restored| restored.ok().unwrap()).map_err(|error| error.to_string())
}

fn parse(request: &str) -> (String, RestoreOptions) {
    let (mut path, mut options) = (String::new(), RestoreOptions::default());
    for word in request.split_terminator(',') {
        match (word.strip_prefix("_archive/"), word.strip_prefix("discard="), word.parse::<u64>()) {
            (Some(cluster), ..) => path = format!("_archive/{}", id(cluster.parse().unwrap())),
            (_, Some(cluster), _) => options.discard = Some(id(cluster.parse().unwrap())),
            (.., Ok(seconds)) => options.until_ms = Some(seconds * 1000),
            _ => word.clone_into(&mut path),
        }
    }
    (path, options)
}

/// Formats a restore as `INDEX at SECONDS`, followed by its warning.
fn describe(Restored { cluster, time_ms, warning, .. }: Restored) -> String {
    format!("{cluster} at {}; {}", time_ms / 1000, warning.unwrap_or_else(|| String::from("no warning")))
}

async fn check(cases: &[(&str, &str, &str)]) {
    let mut failures = Vec::new();
    for (story, request, expected) in cases {
        let outcome = restore(&play(story).await, request).await.map_or_else(|why| why, describe);
        failures.extend((!outcome.contains(expected)).then(|| format!("{story} [{request}]: {outcome}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn newest_data_of_a_history_is_restored() {
    check(&[
        ("new=4 ...", "", "0 at 40; no warning"),
        ("new=4 .", "", "no recovery point yet"),
        ("new=4 ... backup", "", "0 at 50; no warning"),
        ("new=4 .. backup .", "", "0 at 50; no warning"),
        ("new=4 .. backup .", "latest/", "0 at 40"),
        ("new=4 ... backup", "_archive/0", "0 at 40"),
        ("new=4 ... gap .", "", "0 at 40; the archive has a gap"),
        ("new=4 ... gap ..", "", "0 at 60; no warning"),
    ])
    .await;
}

#[tokio::test]
async fn recreated_cluster_never_hides_its_predecessor() {
    check(&[
        ("new=9 ... wait=900 new=0 ...", "", "(about 0 keys), of cluster"),
        ("new=9 ... wait=900 new=0 ...", "", "(about 9 keys), of cluster"),
        ("new=9 ... new=9 ...", "", "several clusters"),
        ("old=9 ... wait=900 old=0 ...", "", "several clusters"),
        ("new=9 backup new=0 ...", "", "several clusters"),
        ("new=9 ... new=0 backup", "", "several clusters"),
        ("new=9 ... new=0 .", "", "0 at 40"),
        ("new=9 ... new=0 ...", "_archive/0", "0 at 40"),
        ("new=9 ... new=0 ...", "35", "0 at 30"),
        ("new=9 ... new=0 ... restored=_archive/0 ..", "", "2 at 110"),
        // Without a lineage, or for `latest`, the numbers of keys decide.
        ("old=8 backup old=4 backup", "", "1 at 40"),
        ("old=9 backup old=4 backup", "", "several clusters"),
        ("new=8 backup new=4 backup", "latest/", "1 at 40"),
        ("new=9 backup new=0 backup", "latest/", "several clusters"),
    ])
    .await;
}

#[tokio::test]
async fn restored_cluster_continues_its_parent_unless_both_have_run() {
    check(&[
        ("new=4 ... restored ..", "", "1 at 70"),
        ("new=4 ... restored .. restored backup", "", "2 at 90"),
        ("new=4 ... restored .. @0 .", "", "several clusters"),
        ("new=4 backup restored @0 backup @1 backup", "", "several clusters"),
        ("new=4 ... restored ..", "35", "0 at 30"),
        ("new=4 ... restored ...", "75", "1 at 70"),
        ("new=4 ... restored ...", "65", "no recovery point for"),
        ("new=4 ... promoted .. @0 ...", "", "1 at 70; no warning"),
        ("new=4 ... promoted backup @0 . backup", "", "1 at 60"),
        ("new=4 backup promoted .. @0 backup", "", "1 at 50"),
        ("new=4 ... promoted @0 ..", "", "0 at 70; the source lacks the writes since its failover"),
        ("new=4 ... promoted .. @0 ...", "95", "1 at 70"),
        ("new=4 ... promoted .. @0 ...", "_archive/0,95", "0 at 90"),
    ])
    .await;
}

#[tokio::test]
async fn restore_that_stays_in_the_manifest_is_not_repeated_over_newer_data() {
    let refusal = "restored before";
    check(&[
        ("new=4 .... restored=35 ..", "35", refusal),
        ("new=4 .... restored=35 backup", "35", refusal),
        ("new=4 .... restored=35 ..", "45", "0 at 40"),
        ("new=4 .... restored=35 .", "35", "0 at 30"),
        ("new=4 .... restored=35 ..", "35,discard=1", "0 at 30"),
        ("new=4 .... restored=35 .. restored=35,discard=1 ..", "35,discard=1", refusal),
        ("new=4 .... restored=35 .. restored ..", "35,discard=1", refusal),
        ("old=4 .... old=4 ..", "35", refusal),
        ("new=4 backup restored=20/ ..", "20/", refusal),
        ("new=4 backup restored=latest/ ..", "latest/", refusal),
        ("new=4 ... restored=_archive/0 ..", "_archive/0", refusal),
        ("new=4 ... promoted .. @0 ...", "_archive/0", refusal),
        // A copy for tests is refreshed from a cluster that still runs.
        ("new=4 ... restored=_archive/0 .. @0 .", "_archive/0", "0 at 80"),
    ])
    .await;
}

#[tokio::test]
async fn own_backup_directory_is_checked_for_newer_data_too() {
    let (source, mut own) = (play("new=4 ...").await, play("new=0 wait=60").await);
    let Restored { keys, lineage, .. } = restore(&source, "").await.unwrap();
    let cluster = own.create(keys, Some(lineage));
    own.back_up(cluster).await;
    let options = RestoreOptions { own_directory: Some(own.directory), ..RestoreOptions::default() };
    let refusal = source.restore("", Purpose::NewCluster, &options).await.err().unwrap().to_string();
    assert!(refusal.contains("restored before") && refusal.contains("/90 from"), "{refusal}");
}

#[tokio::test]
async fn recovery_points_after_a_data_loss_need_a_time_or_a_confirmation() {
    check(&[
        ("new=8 ... loss ..", "", "lost data at about"),
        (
            "new=8 ... loss ..",
            "_archive/0",
            "(about 4 keys) and from 1970-01-01T00:00:31Z to 1970-01-01T00:00:41Z (about 8 keys)",
        ),
        ("new=8 ... loss .", "", "0 at 40"),
        ("new=8 ... loss ..", "41", "0 at 40"),
        ("new=8 ... loss ..", "61", "0 at 60"),
        ("new=8 ... loss .. confirm .", "", "0 at 70; no warning"),
        ("new=8 backup loss backup", "", "0 at 20; backup 30"),
        ("new=8 .. loss backup", "", "0 at 30; backup 40"),
        ("new=8 . loss ..", "", "0 at 40; the source lacks data"),
    ])
    .await;
}

#[tokio::test]
async fn time_in_a_gap_or_pause_is_refused() {
    check(&[
        ("new=1 ...", "35", "0 at 30"),
        ("new=1 .. wait=60", "90", "0 at 30"),
        ("new=1 .. wait=90", "95", "to 1970-01-01T00:00:31Z"),
        ("new=1 .. gap .", "31", "0 at 30"),
        ("new=1 .. gap .", "35", "specify 1970-01-01T00:00:31Z"),
        ("new=1 .. gap ..", "45", "specify 1970-01-01T00:00:31Z"),
        ("new=1 .. wait=480 .", "150", "to 1970-01-01T00:00:31Z"),
        ("new=1 ..", "25", "no recovery point"),
        ("new=1 ..", "55", "in the future"),
        // The archiver's clock is behind, so a flush at 45 s is in the segment of 40 s.
        ("new=1 .. flush=15000 ..", "43", "0 at 30"),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn damage_is_bypassed_or_reported() {
    let refusal = "newest recovery points are damaged";
    check(&[
        ("new=4 ..... delete=4", "", refusal),
        ("new=4 ..... delete=4", "41", "0 at 40"),
        ("new=4 ..... delete=4", "55", "specify 1970-01-01T00:00:41Z"),
        ("new=4 ..... delete=4 backup", "", "0 at 70"),
        ("new=4 ..... corrupt=4", "", "specify 1970-01-01T00:00:41Z"),
        ("new=4 ..... empty=5", "", refusal),
        ("new=4 .. backup . empty=3", "", refusal),
        ("new=4 ..... delete-base=1", "", refusal),
        ("new=4 ........ delete=4", "", "0 at 90; no warning"),
        ("new=4 ........ delete-base=6", "", "0 at 90; no warning"),
        ("new=4 ........ corrupt-base=6", "", "0 at 90; no warning"),
        ("new=4 ........ corrupt-base=6 corrupt-base=1", "", "is corrupt"),
        ("new=4 ... restored .. empty=1 empty=2", "", "several clusters"),
        // The archiver heals it.
        ("new=4 ..... delete=4 restart .", "", refusal),
        ("new=4 ..... delete=4 restart ..", "", "0 at 80; no warning"),
        ("new=4 .... corrupt=3 restart ..", "", "0 at 70; no warning"),
        ("new=4 .... corrupt-base=1 restart ..", "", "0 at 70; no warning"),
        ("new=4 .... empty=4 restart ..", "", "0 at 70; no warning"),
        ("new=4 . empty=1 restart ..", "", "0 at 40; no warning"),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn time_after_the_last_point_is_refused_if_damage_may_hide_a_successor() {
    let refusal = "may have served clients at that time";
    check(&[
        ("new=4 .. restored .. empty=1 empty=2", "61", refusal),
        ("new=4 .. restored .. delete=1 corrupt=2", "61", refusal),
        ("new=4 .. new=4 .. delete-base=1", "61", refusal),
        ("new=4 .. restored .. empty=1 empty=2", "_archive/0,61", "0 at 30"),
        ("new=4 .. restored .. empty=1 empty=2", "31", "0 at 30"),
        // The damaged cluster is known to have started later, or to have been replaced.
        ("new=4 .. restored .. empty=2", "35", "0 at 30"),
        ("new=4 .. restored .. @0 empty=1 empty=2", "65", "1 at 60"),
    ])
    .await;
}

#[tokio::test]
async fn standby_takes_newer_data_of_its_own_history() {
    let mut failures = Vec::new();
    // The standby has eight keys, as of 30 s.
    for (story, request, is_following, is_promotion, expected) in [
        ("new=8 . backup", "", false, false, "stays; "),
        ("new=8 wait=10 backup ..", "", false, false, "0 at 50"),
        ("new=8 wait=10 backup ..", "", false, true, "0 at 50"),
        ("new=8 .. gap ..", "", false, false, "0 at 50"),
        ("new=8 ...", "", true, true, "stays; "),
        ("new=8 .. backup", "", true, false, "stays; "),
        ("new=8 .. backup", "", true, true, "0 at 40"),
        ("new=8 .. wait=300 backup", "", true, false, "0 at 340"),
        ("new=8 .. loss ..", "", false, true, "stays; the archive from 1970-01-01T00:00:51Z"),
        ("new=8 .. loss ..", "_archive/0", false, false, "may have lost data"),
        ("new=8 .. loss .. confirm .", "", false, false, "0 at 60"),
        ("old=8 .. gap ..", "", false, false, "may have lost data"),
        ("old=8 wait=10 backup ..", "", false, false, "0 at 50"),
        ("new=3 .. gap ..", "", false, false, "may have lost data"),
        ("new=8 wait=10 backup new=8 backup", "", false, true, "stays; newer data is skipped"),
        ("new=8 wait=10 backup backup new=8 backup", "", false, false, "0 at 40"),
        ("new=8 .. restored ..", "", true, true, "has taken the place"),
        ("new=8 .. restored ..", "_archive/0", true, true, "stays; "),
        ("new=8 .. restored ..", "_archive/1", false, true, "1 at 60"),
    ] {
        let (started_at, (path, options)) = (rfc3339(30_000), parse(request));
        let state = StandbyState {
            data: id(0),
            started_at,
            keys: 8,
            is_counted: true,
            is_in_sync: true,
            ..StandbyState::default()
        };
        let purpose = Purpose::Standby { state: &state, is_following, is_promotion };
        let outcome = match play(story).await.restore(&path, purpose, &options).await {
            Ok(Ok(restored)) => describe(restored),
            Ok(Err(warning)) => format!("stays; {}", warning.unwrap_or_default()),
            Err(error) => error.to_string(),
        };
        let is_expected = if expected == "stays; " { outcome == expected } else { outcome.contains(expected) };
        failures.extend((!is_expected).then(|| format!("{story} [{request}]: {outcome}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn running_cluster_reads_only_its_own_past_unless_the_path_names_another() {
    for (story, request, expected) in [
        ("new=4 .. new=4 .. @0 . @1 .", "75", "1 at 60"),
        ("new=4 ... new=4 ..", "35", "for this cluster, there is no recovery point"),
        ("new=4 ... new=4 ..", "_archive/0,35", "0 at 30"),
        ("new=4 ... restored ..", "35", "0 at 30"),
        ("new=4 ... restored @0 .. @1 ..", "75", "for this cluster, there is no recovery point"),
    ] {
        let (path, options) = parse(request);
        let restored = play(story).await.restore(&path, Purpose::Keys(Some(id(1))), &options).await;
        let outcome = restored.map_or_else(|error| error.to_string(), |restored| describe(restored.ok().unwrap()));
        assert!(outcome.contains(expected), "{story} [{request}]: {outcome}");
    }
}

#[tokio::test]
async fn listing_has_every_window_with_its_flushes() {
    for version in ["new", "old"] {
        let world =
            play(&format!("{version}=4 ... flush=250 .. flush=500 . gap .... delete=9 wait=90 .... restart .."))
                .await;
        let listed = serde_json::json!(describe_all(&world.directory, false).await.unwrap());
        let listed = serde_json::json!([listed[0]["windows"], listed[0]["damaged"]]).to_string();
        let mut times: Vec<&str> =
            listed.split("1970-01-01T00:").skip(1).map(|rest| rest.split('Z').next().unwrap()).collect();
        let mut expected = ["03:41", "04:21", "01:31", "01:31", "00:31", "01:11", "01:00.500", "00:40.250"];
        times.sort_unstable();
        expected.sort_unstable();
        assert_eq!(times, expected, "{listed}");
        assert!(listed.contains("0000000009 is missing") && listed.contains("\"databases\":[1]"), "{listed}");
    }
}

#[tokio::test]
async fn flush_during_an_interruption_is_listed_with_the_last_point_before_it() {
    for (story, at) in [
        ("new=4 .. wait=20 flush=1 ..", "00:50.001"),
        ("new=4 .. wait=50 flush=1 wait=10 ..", "01:20.001"),
        ("new=4 .. wait=900 flush=1 ..", "15:30.001"),
        ("new=4 .. flush=5000 gap ..", "00:35.000"),
        ("new=4 .. flush=5000 gap .", "00:35.000"),
    ] {
        let world = play(story).await;
        let listed = serde_json::json!(describe_all(&world.directory, false).await.unwrap());
        let windows = listed[0]["windows"].as_array().unwrap();
        let flushes = Vec::from_iter(windows.iter().flat_map(|window| window["flushes"].as_array().unwrap()));
        let (at, last_point) = (format!("1970-01-01T00:{at}Z"), "1970-01-01T00:00:30.001Z");
        assert_eq!(
            flushes,
            [&serde_json::json!({"at": at, "databases": [1], "lastPoint": last_point})],
            "{story}"
        );
        let options = RestoreOptions { until_ms: Some(30_001), ..RestoreOptions::default() };
        let restored = world.restore("", Purpose::Keys(Some(id(0))), &options).await;
        assert_eq!(restored.unwrap().unwrap().time_ms, 30_000, "{story}");
    }
}
