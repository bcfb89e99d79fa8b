//! Plays random histories of loss, recreation, restore, promotion and damage. Each restore must give the keys that the user expects,
//! or refuse.

use super::world::{Keys, Restored, Stored, World, id};
use crate::choice::Purpose;
use crate::{Lineage, RestoreOptions};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

#[derive(Clone, Debug)]
enum Event {
    /// Clients set and delete keys, and the archiver runs a round.
    Round(Vec<(u8, bool)>),
    Backup,
    Gap,
    Pause,
    LoseVolumes,
    ConfirmLoss,
    RestartArchiver,
    /// The cluster is lost, and recreated empty.
    Recreate,
    /// The cluster is lost, and restored to its newest point or to an earlier one.
    Restore(Option<Index>),
    /// The cluster is lost, and the manifest of its own restore is applied again.
    Reapply,
    /// A standby replaces the cluster.
    Promote,
    /// A replaced primary archives and backs up writes that its successor lacks.
    ReplacedPrimaryRuns,
    /// A file of the archive is deleted (`None`), or overwritten.
    Damage(Index, Option<&'static str>),
}

fn event() -> impl Strategy<Value = Event> {
    let content = prop::sample::select(vec![None, Some(""), Some("corrupt")]);
    prop_oneof![
        24 => prop::collection::vec((0..12_u8, prop::bool::weighted(0.2)), 0..4).prop_map(Event::Round),
        3 => Just(Event::Backup),
        6 => prop::sample::select(vec![
            Event::Gap, Event::Pause, Event::LoseVolumes, Event::ConfirmLoss, Event::RestartArchiver, Event::ReplacedPrimaryRuns,
        ]),
        2 => prop::sample::select(vec![Event::Recreate, Event::Reapply, Event::Promote]),
        1 => any::<Option<Index>>().prop_map(Event::Restore),
        1 => (any::<Index>(), content).prop_map(|(file, content)| Event::Damage(file, content)),
    ]
}

/// The world, and what its user knows.
struct Story {
    world: World,
    /// The cluster that serves the clients.
    serving: usize,
    replaced: Option<usize>,
    /// The path and the time in the serving cluster's manifest.
    manifest: Option<(String, Option<u64>)>,
    /// The points that clusters have stored while they served clients.
    served: Vec<Stored>,
    /// Whether a cluster has been recreated empty since the user has last chosen a history.
    has_rivals: bool,
    /// Whether anything has happened that justifies a refusal.
    may_refuse: bool,
    is_damaged: bool,
}

impl Story {
    async fn play(&mut self, event: Event) {
        let (world, serving) = (&mut self.world, self.serving);
        let known = world.points.len();
        self.may_refuse |= matches!(event, Event::LoseVolumes | Event::Recreate | Event::Damage(..));
        match event {
            Event::Round(writes) => {
                writes.into_iter().for_each(|(key, is_deletion)| world.write(serving, key, is_deletion));
                world.round(serving).await;
            }
            Event::Backup => world.back_up(serving).await,
            Event::Gap => world.clusters[serving].has_missed_changes = true,
            Event::Pause => world.now_ms += 400_000,
            Event::LoseVolumes => world.lose_volumes(serving),
            Event::ConfirmLoss => world.clusters[serving].options.lost_ms = None,
            Event::RestartArchiver => world.restart_archiver(serving).await,
            Event::ReplacedPrimaryRuns => {
                let Some(replaced) = self.replaced else { return };
                world.write(replaced, 99, false);
                world.round(replaced).await;
                return world.back_up(replaced).await;
            }
            Event::Damage(file, content) => self.damage(file, content).await,
            Event::Recreate => {
                world.now_ms += 120_000;
                self.serving = world.create(Keys::new(), Some(Lineage::default()));
                (self.manifest, self.has_rivals) = (None, !self.served.is_empty());
            }
            Event::Restore(point) => self.restore_by_hand(point).await,
            Event::Reapply => self.reapply().await,
            Event::Promote => {
                if let Some(restored) = self.restore(&format!("_archive/{}", id(serving)), None).await {
                    self.replace(restored, None);
                    self.world.record_promotion(serving, self.serving).await;
                    self.replaced = Some(serving);
                }
            }
        }
        self.served.extend_from_slice(&self.world.points[known..]);
    }

    async fn damage(&mut self, file: Index, content: Option<&'static str>) {
        let (archive, last) = (self.world.archive(self.serving), self.world.clusters[self.serving].newest.number);
        // Nothing shows that the newest segment has been deleted.
        let segments = (1..last + u64::from(content.is_some())).map(|number| archive.segment_file(number));
        let bases = self.world.clusters[self.serving].newest.base.map(|base| archive.part_file(base, 0));
        let files: Vec<_> = segments.chain(bases).collect();
        let Some(file) = (!files.is_empty()).then(|| file.get(&files)) else { return };
        self.is_damaged = true;
        match content {
            None => file.remove().await.unwrap(),
            Some(content) => file.write(Bytes::from_static(content.as_bytes())).await.unwrap(),
        }
    }

    /// The user names the history, and accepts that newer data is discarded.
    async fn restore_by_hand(&mut self, point: Option<Index>) {
        let points: Vec<&Stored> = self.served.iter().filter(|point| point.backup.is_none()).collect();
        let Some(&newest) = points.last() else { return };
        let point = point.map(|index| *index.get(&points));
        let (path, until_ms) =
            (format!("_archive/{}", id(point.unwrap_or(newest).cluster)), point.map(|point| point.time_ms + 1));
        if let Some(restored) = self.restore(&path, until_ms).await {
            self.replace(restored, Some((path, until_ms)));
        }
    }

    async fn reapply(&mut self) {
        let Some((path, until_ms)) = self.manifest.clone() else { return };
        if let Some(restored) = self.restore(&path, until_ms).await {
            let lost = self.served.iter().find(|point| point.cluster == self.serving);
            // Damage can erase all traces of a cluster's origin, and a replaced primary may have newer data than its successor.
            assert!(lost.is_none() || self.may_refuse || self.replaced.is_some(), "{lost:?} was discarded");
            self.replace(restored, Some((path, until_ms)));
        }
    }

    fn replace(&mut self, restored: Restored, manifest: Option<(String, Option<u64>)>) {
        self.serving = self.world.create(restored.keys, Some(restored.lineage));
        self.manifest = manifest;
    }

    /// Returns `None` if the restore is refused. Otherwise, checks that it gives exactly the keys of the point that it reports.
    async fn restore(&self, path: &str, until_ms: Option<u64>) -> Option<Restored> {
        self.try_restore(path, until_ms).await.ok()
    }

    async fn try_restore(&self, path: &str, until_ms: Option<u64>) -> Result<Restored, String> {
        let options = RestoreOptions { until_ms, ..RestoreOptions::default() };
        let restored = self.world.restore(path, Purpose::NewCluster, &options).await;
        let restored = restored.map_err(|error| error.to_string())?.ok().unwrap();
        let point = self.world.points.iter().find(|point| point.time_ms == restored.time_ms).unwrap();
        assert_eq!((restored.cluster, &restored.keys), (point.cluster, &point.keys));
        Ok(restored)
    }

    /// A restore of the directory gives the newest point of the cluster that has served clients last.
    async fn check_newest(&mut self) {
        let Some(last) = self.served.last() else { return };
        let is_restored = self.world.clusters[last.cluster].options.lineage.as_ref().unwrap().parent.is_some();
        let has_rivals = self.has_rivals && !is_restored && self.served[0].cluster != last.cluster;
        match self.try_restore("", None).await {
            Ok(restored) => {
                assert!(!has_rivals, "a recreated cluster has hidden its predecessor");
                let is_newest = restored.time_ms == last.time_ms;
                // The warning names a backup from after a loss, or a failover.
                assert!(is_newest || restored.warning.is_some(), "{} instead of {last:?}", restored.time_ms);
                let lost_ms =
                    self.world.clusters[restored.cluster].newest.loss.map_or(u64::MAX, |loss| loss.at_ms);
                let is_before = |point: &Stored| point.cluster == restored.cluster && point.time_ms < lost_ms;
                let is_unconfirmed = restored.time_ms >= lost_ms && last.backup.is_none();
                let has_alternative = !self.is_damaged && self.served.iter().any(is_before);
                assert!(
                    !is_unconfirmed || restored.warning.is_some() && !has_alternative,
                    "a loss went unnoticed"
                );
            }
            Err(why) => {
                let is_justified = self.may_refuse || why.contains("holds no keys") || self.replaced.is_some();
                assert!(is_justified || why.contains("restored before"), "{why}");
            }
        }
    }

    /// A restore to a time gives the last point of the cluster that served clients then.
    async fn check_times(&self) {
        for point in self.served.iter().filter(|point| point.backup.is_none()) {
            match self.try_restore("", Some(point.time_ms + 1)).await {
                // A replaced primary may be all that remains of that time.
                Ok(Restored { warning: Some(warning), .. }) if warning.contains("failover") => {
                    assert!(self.may_refuse)
                }
                Ok(restored) => assert_eq!(restored.time_ms, point.time_ms),
                Err(why) => {
                    assert!(self.may_refuse || self.replaced.is_some() || why.contains("restored before"), "{why}")
                }
            }
        }
    }

    /// Whatever has happened, the archiver soon has a recovery point again.
    async fn check_healing(&mut self) {
        self.world.restart_archiver(self.serving).await;
        self.world.clusters[self.serving].options.lost_ms = None;
        for _ in 0..2 {
            self.world.round(self.serving).await;
        }
        let restored = self.try_restore(&format!("_archive/{}", id(self.serving)), None).await.unwrap();
        assert_eq!(restored.keys, self.world.clusters[self.serving].keys);
    }
}

fn check(events: Vec<Event>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new();
        let serving = world.create(Keys::new(), Some(Lineage::default()));
        let mut story = Story {
            world,
            serving,
            replaced: None,
            manifest: None,
            served: Vec::new(),
            has_rivals: false,
            may_refuse: false,
            is_damaged: false,
        };
        for event in events {
            story.play(event).await;
            story.check_newest().await;
        }
        story.check_times().await;
        story.check_healing().await;
    });
}

#[test]
fn parent_is_not_restored_in_place_of_a_cluster_whose_segments_are_all_damaged() {
    // An `Index` has no constructor. This returns one that selects the given position.
    let index = |position, length| {
        let mut runner = TestRunner::deterministic();
        let indexes = std::iter::repeat_with(|| any::<Index>().new_tree(&mut runner).unwrap().current());
        indexes.take(1000).find(|index| index.index(length) == position).unwrap()
    };
    let round = || Event::Round(Vec::new());
    check(vec![
        round(),
        round(),
        Event::Restore(None),
        round(),
        Event::Damage(index(0, 1), Some("")),
        round(),
        Event::Damage(index(1, 3), Some("")),
        Event::Restore(Some(index(0, 2))),
    ]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn each_restore_gives_the_expected_keys_or_refuses(events in prop::collection::vec(event(), 1..50)) {
        check(events);
    }
}
