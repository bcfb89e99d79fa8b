//! Tests which data a restore or a standby chooses when a backup directory holds several histories, or is damaged.

use crate::backup::{ONE_NODE, connect, run_tool, set_all};
use crate::follow::BackgroundTool;
use crate::point_in_time::{Bucket, catch_up, check_equal, one_logging_node};
use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::{Ring, signal};
use anyhow::{Context, Result, ensure};
use k8s_openapi::jiff::Timestamp;
use nix::sys::signal::Signal;
use redis::{Commands, cmd};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

fn fill(ring: &Ring, prefix: &str, keys: usize) -> Result<()> {
    set_all(&mut connect(ring, 0)?, (0..keys).map(|number| (format!("{prefix}:{number}"), vec![1])))
}

/// Archives a ring until the archive has all its writes and counts its keys.
fn archive(ring: &Ring, bucket: &Bucket, keys: u64) -> Result<()> {
    let archiver = bucket.archive(ring)?;
    catch_up(&archiver)?;
    eventually(TIMEOUT, || {
        let newest = list(bucket, &[])?.1.remove(0);
        ensure!(newest["windows"][0]["keys"].as_u64().is_none_or(|counted| counted == keys), "{newest}");
        Ok(())
    })
}

/// Returns whether `backups --archives` succeeds, and the archives that it lists, newest first.
fn list(bucket: &Bucket, flags: &[&str]) -> Result<(bool, Vec<Value>)> {
    let mut command = Command::new(sibling_binary("annulus-node")?);
    let output = command.args(["backups", "--archives", "--at", &bucket.url]).args(flags).output()?;
    let archives = serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<_, _>>()?;
    Ok((output.status.success(), archives))
}

/// Returns the directory of the first thousand segments of the only archive.
fn segments(bucket: &Bucket) -> Result<PathBuf> {
    let mut archives = std::fs::read_dir(bucket.directory.path().join("bucket/_archive"))?;
    Ok(archives.next().context("no archive")??.path().join("segments/0000000"))
}

fn newest_segment(report: &Value) -> Result<u64> {
    report["archive"]["segment"].as_u64().context("no segment")
}

#[test]
#[ignore = "slow: make unit-long"]
fn recreated_cluster_hides_nothing_and_a_restored_one_continues_its_parent() -> Result<()> {
    let (lost, recreated, bucket) =
        (Ring::start(&one_logging_node())?, Ring::start(&one_logging_node())?, Bucket::new()?);
    fill(&lost, "key", 999)?;
    redis::pipe().cmd("SELECT").arg(3).set("elsewhere", 1).exec(&mut connect(&lost, 0)?)?;
    archive(&lost, &bucket, 1000)?;
    let id = list(&bucket, &[])?.1.remove(0)["archive"].take();
    let id = id.as_str().context("no ID")?;
    archive(&recreated, &bucket, 0)?;

    let restored = Ring::start(&one_logging_node())?;
    for expected in ["(about 0 keys)", "(about 1000 keys)", &format!("/_archive/{id} from")] {
        bucket.refuses(&restored, &[], expected)?;
    }
    ensure!(
        run_tool(&restored, &["restore", "--from", &format!("{}/_archive/{id}", bucket.url)])?.status.success()
    );
    fill(&restored, "later", 1)?;
    archive(&restored, &bucket, 1001)?;
    ensure!(list(&bucket, &[])?.1[0]["parent"] == id);
    bucket.restore(&recreated, &[])?;
    check_equal(&restored, &recreated)
}

#[test]
#[ignore = "slow: make unit-long"]
fn restore_to_a_time_is_not_repeated_over_the_data_of_its_successor() -> Result<()> {
    let (first, second, bucket) =
        (Ring::start(&one_logging_node())?, Ring::start(&one_logging_node())?, Bucket::new()?);
    fill(&first, "key", 10)?;
    archive(&first, &bucket, 10)?;
    let until = Timestamp::now().to_string();
    bucket.restore(&second, &["--until", &until])?;
    fill(&second, "later", 10)?;
    archive(&second, &bucket, 20)?;

    let third = Ring::start(&ONE_NODE)?;
    bucket.refuses(&third, &["--until", &until], "there is newer data")?;
    let newer = list(&bucket, &[])?.1.remove(0)["archive"].take();
    bucket.restore(&third, &["--until", &until, "--discard", newer.as_str().context("no ID")?])?;
    check_equal(&first, &third)
}

#[test]
#[ignore = "slow: make unit-long"]
fn restore_after_the_loss_of_three_volumes_needs_a_time() -> Result<()> {
    let (primary, bucket) = (Ring::start(&["--nodes", "5", "--partitions", "32", "--key-log"])?, Bucket::new()?);
    fill(&primary, "key", 1000)?;
    let archiver = bucket.archive(&primary)?;
    catch_up(&archiver)?;
    let pids = [2, 3, 4].map(|node| primary.pid_of(node)).into_iter().collect::<Result<Vec<_>>>()?;
    pids.iter().try_for_each(|&pid| signal(pid, Signal::SIGSTOP))?;
    for (node, pid) in (2..).zip(pids) {
        let path = |name: &str| primary.dir.path().join(format!("{name}-{node}"));
        std::fs::rename(path("node"), path("lost"))?;
        signal(pid, Signal::SIGKILL)?;
    }
    archiver.wait_until("it declares a gap", |report| report["archive"]["gapAt"].is_string())?;
    eventually(TIMEOUT, || catch_up(&archiver))?;

    let restored = Ring::start(&ONE_NODE)?;
    bucket.refuses(&restored, &[], "lost data")?;
    let windows = list(&bucket, &[])?.1.remove(0)["windows"].take();
    let before = windows.as_array().and_then(|windows| windows.last()?["to"].as_str()).context("no window")?;
    bucket.restore(&restored, &["--until", before])?;
    ensure!(cmd("DBSIZE").query::<u64>(&mut connect(&restored, 0)?)? == 1000);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn standby_changes_from_backups_to_the_archive_and_back() -> Result<()> {
    let (primary, standby, bucket) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?, Bucket::new()?);
    let back_up =
        |name| anyhow::Ok(run_tool(&primary, &["backup", "--to", &bucket.url, "--name", name])?.status.success());
    fill(&primary, "first", 2)?;
    ensure!(back_up("first")?);
    let follower = bucket.follow(&standby)?;
    follower.wait_until_applied(&bucket.url, "first")?;

    let archiver = bucket.archive(&primary)?;
    let _: () = connect(&primary, 0)?.del("first:0")?;
    fill(&primary, "archived", 100)?;
    catch_up(&follower)?;
    check_equal(&primary, &standby)?;

    drop((archiver, follower));
    let _: () = connect(&primary, 0)?.del("archived:0")?;
    // Backups record their start in whole seconds.
    std::thread::sleep(Duration::from_secs(1));
    ensure!(back_up("last")?);
    // The standby keeps its data while the backup that would replace it is damaged.
    let (file, hidden) =
        (bucket.directory.path().join("bucket/last/00001.rdb.gz"), bucket.directory.path().join("hidden"));
    std::fs::copy(&file, &hidden)?;
    std::fs::write(&file, vec![0; usize::try_from(file.metadata()?.len())?])?;
    let backups = BackgroundTool::follow(&standby, &format!("{}/latest", bucket.url))?;
    backups.wait_until("it rejects the backup", |report| report["message"].to_string().contains("is corrupt"))?;
    drop(backups);
    ensure!(connect(&standby, 0)?.exists::<_, bool>("archived:0")?);
    std::fs::rename(hidden, file)?;
    ensure!(bucket.restore(&standby, &["--anew"])?["name"] == "last");
    check_equal(&primary, &standby)
}

#[test]
#[ignore = "slow: make unit-long"]
fn standby_does_not_join_two_archives_of_its_primary() -> Result<()> {
    let (primary, standby) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?);
    let (first, second, mut client) = (Bucket::new()?, Bucket::new()?, connect(&primary, 0)?);
    let fields: Vec<_> = (0..5000).map(|field| (field, "first")).collect();
    redis::pipe().set("deleted", 1).hset_multiple("large", &fields).exec(&mut client)?;
    let archiver = first.archive(&primary)?;
    catch_up(&first.follow(&standby)?)?;
    let followed = newest_segment(&catch_up(&archiver)?)?;
    drop(archiver);

    redis::pipe().del("deleted").set("between", 1).hset("large", 2500, "between").exec(&mut client)?;
    let archiver = second.archive(&primary)?;
    archiver.wait_until("it has passed the standby", |report| {
        newest_segment(report).is_ok_and(|newest| newest > followed)
    })?;
    let _: () = client.hset("large", 10, "second")?;
    catch_up(&second.follow(&standby)?)?;
    check_equal(&primary, &standby)?;
    drop(archiver);
    second.restore(&standby, &["--anew"])?;
    check_equal(&primary, &standby)
}

#[test]
#[ignore = "slow: make unit-long"]
fn archiver_heals_a_deleted_segment_and_an_empty_one() -> Result<()> {
    let (primary, bucket) = (Ring::start(&one_logging_node())?, Bucket::new()?);
    fill(&primary, "key", 10)?;
    let archiver = bucket.archive(&primary)?;
    let damaged = catch_up(&archiver)?;
    catch_up(&archiver)?;
    ensure!(list(&bucket, &["--check"])?.0);
    std::fs::remove_file(segments(&bucket)?.join(format!("{:010}", newest_segment(&damaged)?)))?;
    let mut check = Command::new(sibling_binary("annulus-node")?);
    let checked = check.args(["backups", "--check", "--at", &bucket.url]).output()?;
    ensure!(
        !checked.status.success() && String::from_utf8_lossy(&checked.stderr).contains("is missing"),
        "{checked:?}"
    );
    archiver.wait_until("it reports a gap", |report| report["archive"]["gapAt"].is_string())?;
    let healed = catch_up(&archiver)?;
    ensure!(healed["archive"]["from"].as_str() > damaged["archive"]["upTo"].as_str(), "{healed}");
    drop(archiver);

    let names = std::fs::read_dir(segments(&bucket)?)?.flatten().map(|file| file.path());
    std::fs::write(names.filter(|path| !path.to_string_lossy().contains('#')).max().context("no segment")?, "")?;
    let restored = Ring::start(&ONE_NODE)?;
    bucket.refuses(&restored, &[], "is missing or empty")?;
    fill(&primary, "later", 10)?;
    catch_up(&bucket.archive(&primary)?)?;
    bucket.restore(&restored, &[])?;
    check_equal(&primary, &restored)
}

#[test]
#[ignore = "slow: make unit-long"]
fn promotion_with_the_directory_of_another_cluster_is_refused() -> Result<()> {
    let (primary, standby, bucket) = (Ring::start(&one_logging_node())?, Ring::start(&ONE_NODE)?, Bucket::new()?);
    fill(&primary, "key", 1)?;
    let (_archiver, other) = (bucket.archive(&primary)?, Bucket::new()?);
    catch_up(&bucket.follow(&standby)?)?;
    ensure!(run_tool(&standby, &["backup", "--to", &other.url])?.status.success());
    other.refuses(&standby, &["--anew"], "has no archive of cluster")?;
    bucket.restore(&standby, &["--anew"])?;
    check_equal(&primary, &standby)
}
