//! A key whose siblings exceed the memtables of the storage engine, and the messages of version 0.9.0.

use crate::backup::{connect, report, run_tool};
use crate::point_in_time::{Bucket, catch_up};
use annulus_proto::v1::PutRequest;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_tests::capacity::eventually;
use annulus_tests::ring::{Ring, signal, supervise};
use anyhow::{Context, Result, ensure};
use dynamo::ring::{RingView, from_json};
use nix::sys::signal::Signal;
use redis::Commands;
use std::time::Duration;

const FLAGS: [&str; 5] = ["--nodes", "5", "--partitions", "16", "--key-log"];
const KEY: &str = "large";
const PUTS: u8 = 10;
const VALUE_BYTES: usize = 7 << 20;
/// Distance from a node's client port to its gRPC port.
const GRPC_PORT_OFFSET: u16 = 1000;
const TIMEOUT: Duration = Duration::from_secs(120);

fn replicas(ring: &Ring) -> Result<Vec<u16>> {
    let view =
        RingView::new(from_json(&std::fs::read(ring.dir.path().join("ring.json"))?)?).context("invalid ring")?;
    let placement = view.placement(view.partition(view.token(KEY.as_bytes()))).context("no placement")?;
    Ok(placement.preference.iter().map(|member| member.0).collect())
}

fn put(ring: &Ring, node: u16, byte: u8) -> Result<()> {
    let address = format!("http://127.0.0.1:{}", ring.resp_port + GRPC_PORT_OFFSET + node);
    let request = PutRequest { key: KEY.into(), value: vec![byte; VALUE_BYTES].into(), ..PutRequest::default() };
    tokio::runtime::Runtime::new()?.block_on(async {
        KeyValueClient::connect(address).await?.put(request).await?;
        Ok(())
    })
}

fn check_value(ring: &Ring, node: u16, byte: u8) -> Result<()> {
    eventually(TIMEOUT, || {
        let value: Vec<u8> = connect(ring, node)?.get(KEY)?;
        ensure!(value == vec![byte; VALUE_BYTES], "the value starts with {:?}", value.first());
        Ok(())
    })
}

#[test]
#[ignore = "slow: make unit-long"]
fn oversized_object_survives_an_outage_a_restart_scaling_and_backups() -> Result<()> {
    let (mut ring, bucket, backups) = (Ring::start(&FLAGS)?, Bucket::new()?, Bucket::new()?);
    let replicas = replicas(&ring)?;
    let fallback = (0..5).find(|node| !replicas.contains(node)).context("no fallback")?;
    let pids = replicas.iter().map(|&node| ring.pid_of(node.into())).collect::<Result<Vec<_>>>()?;
    // Several outages keep the hints small, so that puts do not time out on a busy machine.
    for last in (2..=PUTS).step_by(2) {
        pids.iter().try_for_each(|&pid| signal(pid, Signal::SIGSTOP))?;
        let written = (last - 1..=last).try_for_each(|byte| eventually(TIMEOUT, || put(&ring, fallback, byte)));
        pids.iter().try_for_each(|&pid| signal(pid, Signal::SIGCONT))?;
        written?;
        check_value(&ring, replicas[0], last)?;
    }
    catch_up(&bucket.archive(&ring)?)?;

    ring.stop()?;
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &[], &FLAGS)?;
    ring.scale(3)?;
    check_value(&ring, 0, PUTS)?;
    let output = run_tool(&ring, &["backup", "--to", &backups.url])?;
    ensure!(output.status.success() && report(&output)?["keys"] == 1, "{output:?}");
    ring.stop()?;

    let mut restored = Ring::start(&["--nodes", "3", "--partitions", "16"])?;
    bucket.restore(&restored, &[])?;
    check_value(&restored, 0, PUTS)?;
    restored.stop()
}
