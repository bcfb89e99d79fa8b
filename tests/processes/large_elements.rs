//! Collections with large elements, on real nodes with the default limits. No key may get into a state in which a small command fails.

mod histories;
mod model;

use crate::backup::{ONE_NODE, connect};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::Ring;
use anyhow::{Context, Result, ensure};
use redis::{Commands, Connection, Value, cmd, pipe};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn start() -> Result<(Ring, Connection)> {
    let ring = Ring::start(&ONE_NODE)?;
    let connection = connect(&ring, 0)?;
    Ok((ring, connection))
}

/// Returns an element that differs from the others only at its end.
fn element(number: usize, bytes: usize) -> String {
    format!("{}{number:06}", "x".repeat(bytes - 6))
}

#[test]
fn sorted_sets_accept_small_members_after_large_ones() -> Result<()> {
    let (_ring, mut server) = start()?;
    for (key, count, bytes) in [("retries", 64, 270_000), ("chord", 34, 1_000_000)] {
        (0..count).try_for_each(|number| server.zadd(key, element(number, bytes), number))?;
        ensure!(server.zadd::<_, _, _, u64>(key, "small", 99)? == 1);
        ensure!(server.zscore::<_, _, u64>(key, element(7, bytes))? == 7);
        // In a transaction across hash slots.
        let (_, added): (u64, u64) =
            pipe().atomic().incr("other", 1).zadd(key, "second", 100).query(&mut server)?;
        ensure!(added == 1 && server.zcard::<_, usize>(key)? == count + 2);
    }
    Ok(())
}

/// Versions up to 0.7.0 gave no index to a set of at most 64 members, and could then neither search nor index it.
#[test]
fn large_sorted_set_without_an_index_gets_one_in_steps() -> Result<()> {
    const COUNT: usize = 40;
    let (_ring, mut server) = start()?;
    let member = |number| element(number, 1_000_000);
    for number in 0..COUNT {
        // A transaction that has already written this much starts no index.
        pipe()
            .atomic()
            .set("{z}padding", vec![0_u8; 1 << 20])
            .zadd("z", member(number), number)
            .exec(&mut server)?;
    }
    // An index stores each member a second time.
    let copies = |server: &mut Connection| {
        cmd("MEMORY").arg("USAGE").arg("z").query(server).map(|bytes: usize| (bytes / 1_000_000 + 5) / COUNT)
    };
    ensure!(copies(&mut server)? == 1, "the set has an index, so this test is ineffective");
    let scanned: BTreeSet<(String, usize)> = server.zscan("z")?.collect::<Result<_, _>>()?;
    ensure!(scanned == (0..COUNT).map(|number| (member(number), number)).collect(), "ZSCAN differs");
    for step in 0..COUNT / 4 {
        // Move members into and out of the part that is already indexed.
        for (name, score) in [("up", step * 4), ("down", COUNT - step * 4), (member(step).as_str(), COUNT - step)]
        {
            let added: bool = server.zadd("z", name, score)?;
            ensure!(added == (step == 0 && name.len() < 10) && server.zscore::<_, _, usize>("z", name)? == score);
        }
    }
    ensure!(server.zcard::<_, usize>("z")? == COUNT + 2);
    ensure!(server.zrem::<_, _, u64>("z", &["up", "down"])? == 2);
    ensure!(copies(&mut server)? == 2, "the index is unfinished");
    for number in 0..COUNT {
        ensure!(server.zrem::<_, _, u64>("z", member(number))? == 1, "member {number} is not in the index");
    }
    ensure!(!server.exists::<_, bool>("z")?);
    Ok(())
}

#[test]
fn bulk_loads_finish_an_unfinished_index() -> Result<()> {
    let (_ring, mut server) = start()?;
    for (key, first_bytes, count, bytes) in [("large", 10, 70, 100 << 10), ("small", 5_000_000, 1000, 10)] {
        for load in 0..4 {
            let member = |number| (number, element(number, if number == 0 { first_bytes } else { bytes }));
            let members: Vec<(usize, String)> = (load * count..(load + 1) * count).map(member).collect();
            ensure!(server.zadd_multiple::<_, _, _, usize>(key, &members)? == count);
        }
        // Only an index lets a scan return so few members.
        let (_, found): (u64, Vec<String>) =
            cmd("ZSCAN").arg(key).arg(0).arg("COUNT").arg(1).query(&mut server)?;
        ensure!(found.len() == 2, "the index of {key} is unfinished");
    }
    Ok(())
}

#[test]
fn members_with_too_long_common_prefixes_are_refused_in_time() -> Result<()> {
    let (_ring, mut server) = start()?;
    let add =
        |number| server.zadd::<_, _, _, u64>("z", element(number, 3 << 20), 1).err().map(|error| (number, error));
    let (count, error) = (0..20).find_map(add).context("all members were accepted")?;
    ensure!(error.to_string().contains("Use different scores"), "{error}");
    for score in [0, 2, 1] {
        server.zadd::<_, _, _, ()>("z", "small", score)?;
    }
    server.zadd::<_, _, _, ()>("z", element(count, 3 << 20), 2)?;
    ensure!(server.zcard::<_, usize>("z")? == count + 2);
    Ok(())
}

#[test]
fn consumers_work_off_a_backlog_of_large_entries() -> Result<()> {
    const COUNT: usize = 40;
    let (_ring, mut server) = start()?;
    cmd("XGROUP").arg(&["CREATE", "s", "g", "0", "MKSTREAM"]).exec(&mut server)?;
    (1..=COUNT)
        .try_for_each(|id| cmd("XADD").arg("s").arg(id).arg("f").arg(element(id, 1_000_000)).exec(&mut server))?;
    let (mut delivered, read) = (0, cmd("XREADGROUP").arg(&["GROUP", "g", "first", "STREAMS", "s", ">"]).clone());
    while let Some([(_, entries)]) = read.query::<Option<[(String, Vec<Value>); 1]>>(&mut server)? {
        delivered += entries.len();
    }
    ensure!(delivered == COUNT);
    let (mut claimed, mut cursor) = (0, Some(String::from("0-0")));
    while let Some(from) = cursor {
        let (next, entries, _): (String, Vec<Value>, Value) =
            cmd("XAUTOCLAIM").arg(&["s", "g", "second", "0", &from]).query(&mut server)?;
        (claimed, cursor) = (claimed + entries.len(), Some(next).filter(|next| next != "0-0"));
    }
    ensure!(claimed == COUNT);
    // Trimming examines all unacknowledged entries, and finds only the last one acknowledged.
    cmd("XACK").arg("s").arg("g").arg(COUNT).exec(&mut server)?;
    cmd("XADD").arg(&["s", "ACKED", "MAXLEN", "1", "*", "f", "small"]).exec(&mut server)?;
    ensure!(cmd("XLEN").arg("s").query::<usize>(&mut server)? == COUNT);
    Ok(())
}

#[test]
fn pending_entries_of_many_groups_do_not_overflow_the_head() -> Result<()> {
    let (_ring, mut server) = start()?;
    cmd("XADD").arg(&["s", "1", "f", "v"]).exec(&mut server)?;
    // Each group stores the name twice, in roots that are too small to be split.
    let consumer = element(0, 200_000);
    for group in (0..30).map(|number| number.to_string()) {
        cmd("XGROUP").arg(&["CREATE", "s", &group, "0"]).exec(&mut server)?;
        cmd("XREADGROUP").arg(&["GROUP", &group, &consumer, "STREAMS", "s", ">"]).exec(&mut server)?;
    }
    let error = cmd("XGROUP").arg(&["CREATE", "s", &element(0, 7 << 20), "0"]).exec(&mut server).err();
    ensure!(error.context("the group was created")?.to_string().contains("Destroy unused groups"));
    cmd("XADD").arg(&["s", "2", "f", "v"]).exec(&mut server)?;
    ensure!(cmd("XACK").arg(&["s", "7", "1"]).query::<u64>(&mut server)? == 1);
    Ok(())
}

#[test]
fn large_expired_fields_are_deleted() -> Result<()> {
    let (_ring, mut server) = start()?;
    let fields: Vec<usize> = (0..40).collect();
    server.hset::<_, _, _, ()>("h", "stays", 1)?;
    fields.iter().try_for_each(|&field| server.hset("h", field, element(field, 1_000_000)))?;
    let at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + 3;
    fields.iter().try_for_each(|field| {
        cmd("HEXPIREAT").arg("h").arg(at).arg("FIELDS").arg(1).arg(field).exec(&mut server)
    })?;
    eventually(Duration::from_secs(60), || {
        ensure!(server.hkeys::<_, Vec<String>>("h")? == ["stays"]);
        let bytes: u64 = cmd("MEMORY").arg("USAGE").arg("h").query(&mut server)?;
        ensure!(bytes < 1000, "the hash still has {bytes} bytes");
        Ok(())
    })
}
