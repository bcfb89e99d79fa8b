//! Migration from Annulus to Redis.

use crate::backup::{ONE_NODE, connect};
use annulus_tests::ring::Ring;
use anyhow::ensure;
use redis::cmd;

/// Migration tools copy only database 0 from a server that reports cluster mode.
#[test]
fn cluster_mode_is_reported_unless_disabled() -> anyhow::Result<()> {
    for (environment, field, setting) in [
        (&[][..], "cluster_enabled:1", "yes"),
        (&[("ANNULUS_REPORT_STANDALONE", "true")], "cluster_enabled:0", "no"),
    ] {
        let ring = Ring::start_with_env(environment, &ONE_NODE)?;
        let mut client = connect(&ring, 0)?;
        for command in [
            &["INFO", "cluster"][..],
            &["EVAL", "return redis.call('INFO')", "0"],
            &["EVAL", "return redis.call('INFO')", "1", "key"],
        ] {
            let info: String = cmd(command[0]).arg(&command[1..]).query(&mut client)?;
            ensure!(info.contains(field), "{command:?}: {info}");
        }
        let (_, found): (String, String) = cmd("CONFIG").arg(&["GET", "cluster-enabled"]).query(&mut client)?;
        ensure!(found == setting, "cluster-enabled is {found}");
        cmd("CLUSTER").arg("SLOTS").exec(&mut client)?;
    }
    Ok(())
}
