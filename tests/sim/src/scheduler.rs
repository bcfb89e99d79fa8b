//! Runs the process of each simulated host on a tokio runtime of its own, whose clock advances only when the scheduler says so.
//!
//! Each monotonic clock can therefore run at its own rate. A process can also be frozen, as by `SIGSTOP`: no task runs and no timer
//! fires. When the process resumes, its clock jumps forward by the time for which it was frozen.
//!
//! The simulation's own time, which all hosts share, is `trace::now()`.

use crate::links::HOSTS;
use crate::trace;
use anyhow::Context;
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep_until};

/// The rate of a clock: the milliseconds that it advances in one second of simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockRate(pub u32);

impl ClockRate {
    /// The rate of the simulation's own time.
    pub const EXACT: Self = Self(1000);

    /// Returns the milliseconds that the clock advances during `time` of simulated time.
    #[must_use]
    pub fn millis_in(self, time: Duration) -> u64 {
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX).saturating_mul(u64::from(self.0)) / 1000
    }
}

/// Runs at most one process for each host. Hosts are identified by their index.
pub struct Scheduler {
    processes: [Option<Process>; HOSTS],
    rng: StdRng,
}

struct Process {
    main: JoinHandle<anyhow::Result<()>>,
    runtime: LocalRuntime,
    rate: ClockRate,
    /// When the process started: in simulated time, and by the process's own clock.
    started: (Duration, Instant),
    is_frozen: bool,
}

impl Scheduler {
    /// Creates a scheduler without processes. `rng` decides the order in which processes run in each step.
    #[must_use]
    pub fn new(rng: StdRng) -> Self {
        Self { processes: Default::default(), rng }
    }

    /// Starts a process, after killing the host's current one.
    ///
    /// # Errors
    /// Fails if tokio cannot create a runtime.
    pub fn start(
        &mut self,
        host: usize,
        rate: ClockRate,
        main: impl Future<Output = anyhow::Result<()>> + 'static,
    ) -> std::io::Result<()> {
        self.kill(host);
        let runtime =
            Builder::new_current_thread().enable_time().start_paused(true).build_local(LocalOptions::default())?;
        let started = (trace::now(), runtime.block_on(async { Instant::now() }));
        let main = runtime.spawn_local(main);
        self.processes[host] = Some(Process { main, runtime, rate, started, is_frozen: false });
        Ok(())
    }

    /// Drops all tasks of a host's process, which closes its sockets.
    pub fn kill(&mut self, host: usize) {
        self.processes[host] = None;
    }

    /// Freezes or resumes the process of a host.
    pub fn set_frozen(&mut self, host: usize, is_frozen: bool) {
        if let Some(process) = &mut self.processes[host] {
            process.is_frozen = is_frozen;
        }
    }

    /// Whether a host has a process, frozen or not.
    #[must_use]
    pub fn is_running(&self, host: usize) -> bool {
        self.processes[host].is_some()
    }

    /// Runs each process that is not frozen for `tick`, and advances the simulated time by `tick`.
    ///
    /// # Errors
    /// Fails if a process has exited with an error or a panic.
    pub fn step(&mut self, tick: Duration) -> anyhow::Result<()> {
        let now = trace::now();
        let mut order: [usize; HOSTS] = std::array::from_fn(|host| host);
        order.shuffle(&mut self.rng);
        for host in order {
            let Some(process) = self.processes[host].as_mut().filter(|process| !process.is_frozen) else {
                continue;
            };
            process.run(now, now + tick);
            if process.main.is_finished()
                && let Some(exit) = (&mut process.main).now_or_never()
            {
                self.kill(host);
                exit?.with_context(|| format!("host {host}"))?;
            }
        }
        trace::begin_step(now + tick);
        Ok(())
    }
}

impl Process {
    /// Runs the process for the interval from `from` to `until`, both in simulated time.
    fn run(&self, from: Duration, until: Duration) {
        let (started, clock_at_start) = self.started;
        // Convert the interval to the process's own clock.
        let [from, until] =
            [from, until].map(|time| clock_at_start + Duration::from_millis(self.rate.millis_in(time - started)));
        // While the process runs, `trace::now()` advances with the process's clock.
        trace::follow_clock(Some(from));
        self.runtime.block_on(async {
            let frozen_for = from.saturating_duration_since(Instant::now());
            if !frozen_for.is_zero() {
                advance(frozen_for).await;
            }
            sleep_until(until).await;
        });
        trace::follow_clock(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::rng_stream;
    use std::cell::RefCell;
    use std::rc::Rc;

    /// The times at which a process woke up, in milliseconds. Each is a pair: the simulated time, and the process's own clock.
    type Wakeups = Rc<RefCell<Vec<(u128, u128)>>>;

    /// Starts a process on host 0 that repeatedly sleeps for a second.
    fn sleeper(rate: ClockRate) -> (Scheduler, Wakeups) {
        let (seed, stream_number) = (1, 1);
        let (mut scheduler, wakeups) = (Scheduler::new(rng_stream(seed, stream_number)), Wakeups::default());
        let recorded = wakeups.clone();
        let main = async move {
            let origin = Instant::now();
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                recorded.borrow_mut().push((trace::now().as_millis(), origin.elapsed().as_millis()));
            }
        };
        scheduler.start(0, rate, main).unwrap();
        (scheduler, wakeups)
    }

    fn run_until(scheduler: &mut Scheduler, millis: u128) {
        while trace::now().as_millis() < millis {
            scheduler.step(Duration::from_millis(5)).unwrap();
        }
    }

    #[test]
    fn timers_follow_the_rate_of_their_clock() {
        let (mut scheduler, wakeups) = sleeper(ClockRate(800));
        run_until(&mut scheduler, 3000);
        assert_eq!(*wakeups.borrow(), [(1250, 1000), (2500, 2000)]);
    }

    #[test]
    fn timers_of_a_frozen_process_fire_when_it_resumes() {
        let (mut scheduler, wakeups) = sleeper(ClockRate::EXACT);
        run_until(&mut scheduler, 500);
        scheduler.set_frozen(0, true);
        run_until(&mut scheduler, 3500);
        assert_eq!(*wakeups.borrow(), []);
        scheduler.set_frozen(0, false);
        run_until(&mut scheduler, 4600);
        assert_eq!(*wakeups.borrow(), [(3500, 3500), (4500, 4500)]);
    }
}
