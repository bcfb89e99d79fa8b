//! Drives each kind of collection across its thresholds, with elements from one byte to the limit. After every step, one small element
//! is added, read and removed. `ANNULUS_RUNS` sets the number of seeds, and `ANNULUS_SEED` the first.

use super::model::{ELEMENT_BYTES_MAX, Kind, Model};
use crate::backup::{ONE_NODE, connect, run_tool};
use crate::follow::BackgroundTool;
use crate::from_redis::CopyProcess;
use crate::point_in_time::catch_up;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::{Ring, seeds};
use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use redis::Connection;

const KINDS: [Kind; 5] = [Kind::List, Kind::Set, Kind::Hash, Kind::SortedSet, Kind::Stream];
/// The sizes at which a page is split, an element gets its own page, and a root leaves the head.
const THRESHOLDS: [usize; 5] = [2 << 10, 4 << 10, 8 << 10, 16 << 10, 256 << 10];

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Adds this many elements of this size.
    Add(usize, usize),
    /// Adds this many elements of up to 100 bytes.
    AddSmall(usize),
    /// Adds this many elements whose sizes are near the [`THRESHOLDS`].
    AddMixed(usize),
    /// Removes this many random elements.
    Remove(usize),
    /// Removes the first half.
    Trim,
}

/// More than 16 MiB in 64 elements, and more than 32 MiB in a few.
const QUICK: [Phase; 5] = [
    Phase::Add(66, 270_000),
    Phase::Add(5, ELEMENT_BYTES_MAX),
    Phase::AddMixed(10),
    Phase::Remove(5),
    Phase::Trim,
];
/// Also more elements than the compact encodings hold.
const FULL: [Phase; 8] = [
    Phase::Add(70, 270_000),
    Phase::Add(34, 1_000_000),
    Phase::Add(3, 4 << 20),
    Phase::Add(5, ELEMENT_BYTES_MAX),
    Phase::AddSmall(520),
    Phase::AddMixed(60),
    Phase::Remove(30),
    Phase::Trim,
];

struct History<'a> {
    model: Model,
    server: &'a mut Connection,
    random: StdRng,
}

impl History<'_> {
    /// Runs the phases in random order, and returns the final state.
    fn run(server: &mut Connection, kind: Kind, seed: u64, phases: &[Phase]) -> Result<Model> {
        let mut history = History { model: Model::new(kind), server, random: StdRng::seed_from_u64(seed) };
        let mut phases = phases.to_vec();
        phases.shuffle(&mut history.random);
        history.shrink_to_largest().with_context(|| format!("{kind:?}, seed {seed}"))?;
        for phase in phases {
            history.run_phase(phase).with_context(|| format!("{kind:?}, seed {seed}, {phase:?}"))?;
        }
        Ok(history.model)
    }

    /// Leaves one element of the maximum size in a collection that was large, and then removes it.
    fn shrink_to_largest(&mut self) -> Result<()> {
        self.add(ELEMENT_BYTES_MAX)?;
        for bytes in 1..=66 {
            let element = self.model.generate(&mut self.random, bytes);
            self.model.add(self.server, &mut self.random, element)?;
        }
        let largest = self.model.largest().context("no element")?;
        while self.model.len() > largest + 1 {
            self.model.remove(self.server, self.model.len() - 1)?;
        }
        self.model.trim(self.server, largest)?;
        self.probe()?;
        self.model.check_all(self.server)?;
        self.model.remove(self.server, 0)
    }

    fn run_phase(&mut self, phase: Phase) -> Result<()> {
        match phase {
            Phase::Add(count, bytes) => (0..count).try_for_each(|_| self.add(bytes))?,
            Phase::AddSmall(count) => (0..count).try_for_each(|number| self.add(1 + number % 100))?,
            Phase::AddMixed(count) => {
                for _ in 0..count {
                    let threshold = THRESHOLDS.choose(&mut self.random).context("no threshold")?;
                    let bytes = threshold - 32 + self.random.random_range(0..64);
                    self.add(bytes)?;
                }
            }
            Phase::Remove(count) => {
                for _ in 0..count.min(self.model.len()) {
                    self.model.remove(self.server, self.random.random_range(0..self.model.len()))?;
                    self.probe()?;
                }
            }
            Phase::Trim => {
                self.model.trim(self.server, self.model.len() / 2)?;
                self.probe()?;
            }
        }
        self.model.check_all(self.server)
    }

    fn add(&mut self, bytes: usize) -> Result<()> {
        let (element, len) = (self.model.generate(&mut self.random, bytes), self.model.len());
        self.model
            .add(self.server, &mut self.random, element)
            .with_context(|| format!("adding to {len} elements"))?;
        self.probe()
    }

    /// Adds, reads and removes one small element.
    fn probe(&mut self) -> Result<()> {
        let (element, len) = (self.model.generate(&mut self.random, 8), self.model.len());
        let mut probe = || {
            let index = self.model.add(self.server, &mut self.random, element.clone())?;
            self.model.read(self.server, index)?;
            self.model.remove(self.server, index)
        };
        probe().with_context(|| format!("a small element among {len}"))
    }
}

#[test]
fn small_commands_work_in_every_state() -> Result<()> {
    for seed in seeds(1) {
        let ring = Ring::start(&ONE_NODE)?;
        let mut server = connect(&ring, 0)?;
        KINDS.into_iter().try_for_each(|kind| History::run(&mut server, kind, seed, &QUICK).map(drop))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-long"]
fn collections_survive_backup_archive_and_copy() -> Result<()> {
    for seed in seeds(1) {
        let ring = Ring::start(&["--nodes", "3", "--partitions", "16", "--key-log"])?;
        let (directory, mut server) = (tempfile::tempdir()?, connect(&ring, 0)?);
        let [backups, archive] =
            ["backups", "archive"].map(|name| format!("file://{}/{name}", directory.path().display()));
        let mut models = Vec::new();
        let mut run = |kinds: &[Kind]| {
            kinds
                .iter()
                .try_for_each(|&kind| History::run(&mut server, kind, seed, &FULL).map(|model| models.push(model)))
        };
        // Some keys are in the archive's base, and the others in its segments.
        run(&KINDS[..2])?;
        let archiver = BackgroundTool::start_with_env(&ring, &["archive", "--to", &archive], &[])?;
        run(&KINDS[2..])?;
        catch_up(&archiver)?;
        drop(archiver);
        ensure!(run_tool(&ring, &["backup", "--to", &backups])?.status.success(), "the backup failed");
        drop(ring);
        for url in [backups, archive] {
            let target = Ring::start(&ONE_NODE)?;
            ensure!(run_tool(&target, &["restore", "--from", &url])?.status.success(), "restoring {url} failed");
            check_restored(&target, &models).with_context(|| format!("seed {seed}, {url}"))?;
        }
        let (source, target) = (RedisServer::start(&[])?, Ring::start(&ONE_NODE)?);
        models.iter().try_for_each(|model| model.write_all(&mut source.connect()?))?;
        ensure!(CopyProcess::start(&source.url(), &target, &["--once"])?.wait()?.success(), "the copy failed");
        check_restored(&target, &models).with_context(|| format!("seed {seed}, copy"))?;
    }
    Ok(())
}

fn check_restored(ring: &Ring, models: &[Model]) -> Result<()> {
    let mut server = connect(ring, 0)?;
    for model in models {
        let mut history = History { model: model.clone(), server: &mut server, random: StdRng::seed_from_u64(0) };
        history.probe().and_then(|()| model.check_all(&mut server)).context(model.key.clone())?;
    }
    Ok(())
}
