//! Repeats a measurement, and discards the rounds in which the hypervisor gave much of the CPU time to other machines.

use anyhow::Context;
use rand::seq::SliceRandom;

/// A round is disturbed if *steal time* exceeds this share of the CPU time that the machine wanted to use.
const STEAL_SHARE_MAX: f64 = 0.05;
/// At most this many times the wanted number of rounds are run.
const ATTEMPTS_FACTOR: usize = 2;

/// Returns the systems with their indexes, in a random order for one round.
///
/// A system's background work, such as rewriting its log, slows down the next one. Among three or more, that must not always be the
/// same one.
pub fn turns<S>(systems: &[S]) -> Vec<(usize, &S)> {
    let mut turns: Vec<_> = systems.iter().enumerate().collect();
    turns.shuffle(&mut rand::rng());
    turns
}

/// The results of the rounds so far. Each round measures all systems, so that they are compared at the same times.
pub struct Rounds<T> {
    wanted: usize,
    /// Each round's share of steal time, and its result.
    results: Vec<(f64, T)>,
    round_started: Ticks,
}

/// The machine's CPU time since it booted.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Ticks {
    busy: u64,
    stolen: u64,
}

impl Ticks {
    fn now() -> anyhow::Result<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat")?).context("reading /proc/stat")
    }

    fn parse(stat: &str) -> Option<Self> {
        let fields: Vec<u64> = stat.lines().next()?.split_whitespace().flat_map(str::parse).collect();
        let [user, nice, system, _idle, _iowait, irq, softirq, stolen, ..] = fields[..] else { return None };
        Some(Self { busy: user + nice + system + irq + softirq, stolen })
    }
}

impl<T> Rounds<T> {
    /// Starts the first round.
    pub fn start(wanted: usize) -> anyhow::Result<Self> {
        Ok(Self { wanted, results: Vec::new(), round_started: Ticks::now()? })
    }

    /// Whether to run another round.
    pub fn needs_more(&self) -> bool {
        let undisturbed = self.results.iter().filter(|(steal, _)| *steal <= STEAL_SHARE_MAX).count();
        undisturbed < self.wanted && self.results.len() < self.wanted * ATTEMPTS_FACTOR
    }

    /// Ends a round, and starts the next.
    pub fn record(&mut self, result: T) -> anyhow::Result<()> {
        let now = Ticks::now()?;
        let before = std::mem::replace(&mut self.round_started, now);
        let (busy, stolen) = (now.busy.saturating_sub(before.busy), now.stolen.saturating_sub(before.stolen));
        self.results.push((stolen as f64 / (busy + stolen).max(1) as f64, result));
        Ok(())
    }

    /// Returns the wanted number of rounds with the least steal time, and reports the disturbed ones.
    pub fn finish(mut self, name: &str) -> Vec<T> {
        self.results.sort_by(|a, b| a.0.total_cmp(&b.0));
        for (rank, (steal, _)) in
            self.results.iter().enumerate().filter(|(_, (steal, _))| *steal > STEAL_SHARE_MAX)
        {
            let action = if rank < self.wanted { "unreliable, because it includes" } else { "discarded" };
            eprintln!("{name}: {action} a round with {:.0}% steal time", steal * 100.0);
        }
        self.results.into_iter().take(self.wanted).map(|(_, result)| result).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disturbed_rounds_are_repeated_a_limited_number_of_times() {
        let kept = |steal: &[f64]| {
            let mut rounds = Rounds::start(2).unwrap();
            while rounds.needs_more() {
                rounds.results.push((steal[rounds.results.len()], rounds.results.len()));
            }
            rounds.finish("test")
        };
        assert_eq!(kept(&[0.0, 0.3, 0.01]), [0, 2]);
        assert_eq!(kept(&[0.4, 0.1, 0.3, 0.2]), [1, 3]);
        assert_eq!(Ticks::parse("cpu  1 2 4 8 16 32 64 128 0 0\ncpu0 1"), Some(Ticks { busy: 103, stolen: 128 }));
    }
}
