//! Offers a ring more requests than it can serve, from clients that time out, reconnect and retry.

use super::pool::{Pool, Settings};
use super::ring::{LimitedRing, Phase};
use super::{Arguments, Figures, PORT};
use std::time::{Duration, Instant};

const IMPATIENT: Settings =
    Settings { connections: 3000, timeout: Duration::from_secs(1), age_max: Duration::MAX };
/// The load before and after the overload, as a share of the capacity.
const NORMAL_LOAD: f64 = 0.6;
/// How many periods recovering and scaling may take. A longer time is reported as infinite.
const RECOVERY_PERIODS_MAX: u32 = 3;
const SCALING_PERIODS_MAX: u32 = 15;

pub async fn measure(arguments: &Arguments) -> anyhow::Result<Figures> {
    let (mut ring, period) = (LimitedRing::start(arguments, PORT)?, arguments.period());
    ring.poll()?;
    let [patient, pool] =
        [Settings::default(), IMPATIENT].map(|settings| Pool::new(&ring.service, &ring.keys, settings));
    patient.saturate(ring.watch(period / 2)).await?;
    let capacity = patient.saturate(ring.watch(period)).await?.0.rate();
    let mut figures = vec![("capacity, requests per second".into(), capacity)];
    pool.offer(capacity * NORMAL_LOAD, ring.watch(period / 2)).await?;
    for factor in [2.0, 5.0] {
        let (first, ()) = pool.offer(capacity * factor, ring.watch(period / 2)).await?;
        let (second, ()) = pool.offer(capacity * factor, ring.watch(period / 2)).await?;
        figures.extend([
            (
                format!("offered {factor} times that: completed ÷ capacity"),
                first.rate().midpoint(second.rate()) / capacity,
            ),
            ("the same in the second half".into(), second.rate() / capacity),
        ]);
    }
    let (started, mut recovery) = (Instant::now(), f64::INFINITY);
    while recovery.is_infinite() && started.elapsed() < period * RECOVERY_PERIODS_MAX {
        let (sample, ()) = pool.offer(capacity * NORMAL_LOAD, ring.watch(IMPATIENT.timeout)).await?;
        if sample.errors == 0 {
            recovery = started.elapsed().as_secs_f64() - sample.seconds;
        }
    }
    figures.push(("seconds until no request fails".into(), recovery));
    pool.offer(capacity * 5.0, ring.watch(period / 2)).await?;
    ring.start_scaling(arguments.nodes)?;
    let deadline = Instant::now() + period * SCALING_PERIODS_MAX;
    let scaling = ring.watch_while(|phase| phase == Phase::Copying && Instant::now() < deadline);
    let (sample, ()) = pool.offer(capacity * 5.0, scaling).await?;
    figures.extend([
        (
            "scaling out at 5 times: seconds".into(),
            if Instant::now() < deadline { sample.seconds } else { f64::INFINITY },
        ),
        ("scaling out at 5 times: completed ÷ capacity".into(), sample.rate() / capacity),
        ("nodes that missed a status request".into(), ring.unresponsive.len() as f64),
        ("nodes reported as sick".into(), ring.sick.len() as f64),
    ]);
    Ok(figures)
}
