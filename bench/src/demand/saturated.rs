//! Scales out a saturated ring. A *control* ring serves the same load at the same time, which cancels changes in the machine's speed.

use super::pool::{Pool, Sample, Settings};
use super::ring::{LimitedRing, Phase};
use super::{Arguments, Figures, PORT};
use std::time::{Duration, Instant};

pub async fn measure(arguments: &Arguments) -> anyhow::Result<Figures> {
    let (mut ring, mut control) =
        (LimitedRing::start(arguments, PORT)?, LimitedRing::start(arguments, PORT + 50)?);
    ring.poll()?;
    control.poll()?;
    let [pool, control_pool] =
        [&ring, &control].map(|ring| Pool::new(&ring.service, &ring.keys, Settings::default()));
    // Warm up.
    pool.saturate(control_pool.saturate(ring.watch(arguments.period()))).await?;
    let (before, (control_before, ())) =
        pool.saturate(control_pool.saturate(ring.watch(arguments.period()))).await?;
    let mut figures = vec![
        ("before: requests per second".into(), before.rate()),
        ("before: p99, ms".into(), before.p99() * 1e3),
    ];
    ring.start_scaling(arguments.nodes)?;
    // Deleting proceeds at an even pace, so its start is representative.
    let phases =
        [("copying", Phase::Copying, Duration::MAX), ("deleting", Phase::Deleting, arguments.period() * 3)];
    for (name, phase, time_max) in phases {
        let started = Instant::now();
        let watch = ring.watch_while(|current| current == phase && started.elapsed() < time_max);
        let (sample, (control, ())) = pool.saturate(control_pool.saturate(watch)).await?;
        let change = |of: fn(&Sample) -> f64| of(&sample) / of(&control) / (of(&before) / of(&control_before));
        figures.extend([
            (format!("{name}: seconds measured"), sample.seconds),
            (format!("{name}: throughput ÷ before"), change(Sample::rate)),
            (format!("{name}: p99 ÷ before"), change(Sample::p99)),
            (format!("{name}: errors"), sample.errors.into()),
        ]);
    }
    figures.push(("nodes reported as sick".into(), ring.sick.len() as f64));
    Ok(figures)
}
