//! Decides how far a standby can advance in an archive, and when it looks for the next segment.

use super::bucket::Archive;
use super::bundle::Bundle;
use super::segment::Segment;
use super::settings::INTERVALS;
use crate::Error;
use crate::manifest::rfc3339;
use crate::source::RestoreOptions;
use futures::future::ready;
use futures::{StreamExt, stream};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time without a segment after which a standby looks for another source.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// Time after which a standby checks whether the next segment is missing although later ones exist.
const LATENESS_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The segment that a cluster has reached. An archive that starts anew reuses the numbers, but not the times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    pub(super) number: u64,
    /// Zero if an earlier release has written the checkpoint.
    pub(super) time_ms: u64,
    /// The standby's recovery point in whole seconds, or zero.
    pub(super) reached_ms: u64,
}

#[derive(Default)]
pub(super) struct NextGoal {
    /// The newest segment to which the standby can advance.
    pub(super) goal: Option<Segment>,
    /// Why it cannot apply the segment after that.
    pub(super) obstacle: Option<String>,
}

/// Predicts the arrival of the next segment, so that an idle standby sends few requests.
pub(super) struct Pace {
    /// When the last segment was found.
    found_at: Instant,
    /// The shortest interval between two segments so far.
    interval: Option<Duration>,
    /// Number of consecutive polls that have found a segment.
    hits: u32,
}

impl Position {
    pub(super) fn is_at(self, segment: &Segment) -> bool {
        if self.time_ms == 0 { self.may_be_in_series_of(segment) } else { self.time_ms == segment.time_ms }
    }

    fn precedes(self, next: &Segment) -> bool {
        let is_known = self.time_ms != 0 && next.previous_ms != 0;
        if is_known { self.time_ms == next.previous_ms } else { self.may_be_in_series_of(next) }
    }

    /// Whether this position may be in the same gap-free series as `segment`: the last gap before `segment` is not
    /// later than the position. Earlier releases record nothing that allows a more precise check.
    fn may_be_in_series_of(self, segment: &Segment) -> bool {
        let reached_ms = self.time_ms.max(self.reached_ms);
        reached_ms == 0 || segment.gap_ms / 1000 <= reached_ms / 1000
    }
}

impl Archive {
    /// Verifies the segments after `position`, and returns how far a standby can advance. Verifying first keeps
    /// the standby promotable, because it never starts on a goal that it cannot reach. If `lists` is false, this
    /// method does not list the archive, and reads only the next segment.
    pub(super) async fn next_goal(
        &self,
        mut position: Position,
        lists: bool,
        options: &RestoreOptions,
    ) -> Result<NextGoal, Error> {
        let first = position.number + 1;
        let mut goal = None;
        let mut segments = if lists {
            let newest = self.segments().await?.map_or(0, |numbers| *numbers.end());
            if newest < position.number {
                let obstacle = format!("{} lacks the segment that this cluster was restored to", self.root.path());
                return Ok(NextGoal { goal, obstacle: Some(obstacle) });
            }
            self.verify_segments(first..=newest).map(|(_, verified)| verified).left_stream()
        } else {
            let verified = match Bundle::<Segment>::find(&self.segment_file(first)).await {
                Ok(None) => return Ok(NextGoal::default()),
                Ok(Some(found)) => found.verify().await,
                Err(error) => Err(error),
            };
            stream::once(ready(verified)).right_stream()
        };
        while let Some(next) = segments.next().await {
            let obstacle = match next {
                Ok(next) if options.until_ms.is_some_and(|until_ms| !next.is_before(until_ms)) => break,
                Ok(next) if next.gap > position.number => {
                    format!("the archive has a gap at {}", rfc3339(next.gap_ms))
                }
                Ok(next) if !position.precedes(&next) => format!("{} has been restarted", self.root.path()),
                Ok(next) => {
                    match next.check_key(options.identity.as_ref()) {
                        Ok(()) => {}
                        Err(_) if options.follow && goal.is_some() => break,
                        Err(error) => return Err(error),
                    }
                    position = Position { number: next.number, time_ms: next.time_ms, ..position };
                    goal = Some(next);
                    continue;
                }
                Err(error @ Error::Corrupt { .. }) => error.to_string(),
                Err(error) => return Err(error),
            };
            return Ok(NextGoal { goal, obstacle: Some(obstacle) });
        }
        Ok(NextGoal { goal, obstacle: None })
    }
}

impl Pace {
    pub(super) fn new() -> Self {
        Self { found_at: Instant::now(), interval: None, hits: 0 }
    }

    /// Waits until the next poll is due, and returns whether it should list the archive. Returns `None` after a long silence.
    pub(super) async fn wait(&self) -> Option<bool> {
        if self.hits > 0 {
            // After two segments in a row, the standby may be far behind.
            return Some(self.hits > 1);
        }
        // Aim slightly early, so that the polls drift towards the arrivals.
        let interval = self.interval.unwrap_or_default();
        let waited = self.found_at.elapsed();
        let early = (interval * 49 / 50).saturating_sub(waited);
        let late = waited.saturating_sub(interval);
        let retry = (interval / 10).max(late / 4).clamp(*INTERVALS.start(), POLL_INTERVAL_MAX);
        sleep(if early.is_zero() { retry } else { early }).await;
        (waited < SILENCE_MAX).then_some(late > interval + LATENESS_MAX)
    }

    /// Records the result of a poll from `position`.
    pub(super) fn record(&mut self, position: Position, goal: Option<&Segment>) {
        let Some(goal) = goal else {
            self.hits = 0;
            return;
        };
        let interval_ms = goal.time_ms.saturating_sub(position.time_ms) / (goal.number - position.number).max(1);
        let interval = Duration::from_millis(interval_ms).clamp(*INTERVALS.start(), *INTERVALS.end());
        self.interval = Some(self.interval.map_or(interval, |shortest| shortest.min(interval)));
        self.found_at = Instant::now();
        self.hits = self.hits.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::super::bundle::BundleWriter;
    use super::*;
    use crate::Location;
    use bytes::Bytes;

    #[tokio::test]
    async fn standby_stops_before_a_segment_with_a_corrupt_chunk() {
        let archive = Archive::new(&Location::in_memory(), uuid::Uuid::nil());
        for (number, bytes) in [(1, 1), (2, 1), (3, 3 << 20), (4, 1)] {
            let mut writer = BundleWriter::new(archive.segment_file(number), None);
            writer.add(&vec![0; bytes], &[]).await.unwrap();
            writer.commit(|_| Segment { number, ..Segment::default() }).await.unwrap();
        }
        let (position, options) = (Position { number: 1, ..Position::default() }, RestoreOptions::default());
        let next = async || archive.next_goal(position, true, &options).await.unwrap();
        assert_eq!(next().await.goal.unwrap().number, 4);
        let directory = archive.segment_file(3).parent().unwrap();
        let chunk = directory.files().await.unwrap().into_iter().find(|name| name.contains('.')).unwrap();
        directory.child(&chunk).write(Bytes::from_static(b"corrupt")).await.unwrap();
        let NextGoal { goal, obstacle } = next().await;
        assert_eq!(goal.unwrap().number, 2);
        assert!(obstacle.unwrap().contains(&chunk));
    }

    #[test]
    fn segment_of_another_archive_continues_no_position() {
        for (why, (time_ms, reached_ms), (previous_ms, gap_ms), expected) in [
            ("the same archive", (5500, 5000), (5500, 1000), true),
            ("rewritten since the standby has read it", (5500, 5000), (7000, 1000), false),
            ("an archiver of an earlier release", (5500, 5000), (0, 1000), true),
            ("which has restarted", (5500, 5000), (0, 6000), false),
            ("a checkpoint of an earlier release", (0, 5000), (5500, 5200), true),
            ("and a new archive", (0, 5000), (9000, 6000), false),
        ] {
            let next = Segment { previous_ms, gap_ms, ..Segment::default() };
            assert_eq!(Position { number: 1, time_ms, reached_ms }.precedes(&next), expected, "{why}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_standby_polls_about_twice_for_each_segment_and_finds_it_soon() {
        const INTERVAL_MS: u64 = 5000;
        const SEGMENTS_IN_A_DAY: u64 = 17_280;
        let (started, mut pace, mut position) = (Instant::now(), Pace::new(), Position::default());
        let (mut polls, mut lag_ms_max) = (0, 0);
        while position.number < SEGMENTS_IN_A_DAY {
            let lists = pace.wait().await.unwrap();
            polls += if lists { 3 } else { 1 };
            let (number, now_ms) = (position.number + 1, started.elapsed().as_millis() as u64);
            // A round takes up to 200 ms.
            let next = Segment { number, time_ms: number * INTERVAL_MS, ..Segment::default() };
            let found = (now_ms >= next.time_ms + number * 73 % 200).then_some(&next);
            pace.record(position, found);
            if found.is_some() {
                position = Position { number, time_ms: next.time_ms, ..position };
                lag_ms_max = lag_ms_max.max(now_ms - next.time_ms);
            }
        }
        assert!(polls < SEGMENTS_IN_A_DAY * 5 / 2 && lag_ms_max < 1500, "{polls} polls, {lag_ms_max} ms");
    }
}
