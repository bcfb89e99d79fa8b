//! Decides whether a round finds every acknowledged write. This module does no I/O.
//!
//! A member is *current* if it takes part in the cut, no hints are pending for it, and its log is unbroken since
//! its cursor. Every acknowledged write is on a quorum of members: w, or a majority for a transaction. **A round
//! is complete if the number of members that are not current is below the smallest quorum.** Every quorum then
//! includes a current member. Moving partitions need no further rule, because a write reaches a quorum of both the
//! old and the new preference list.
//!
//! If a member loses its log, a write from that log may reach the other replicas up to one write lifetime later.
//! The member therefore counts as not current until a round that starts after that time has committed. If the
//! members with lost logs are by themselves as many as the smallest quorum, the archive has a *gap*.
//!
//! The rollback of even a single volume also causes a gap. No log lists the keys that the rollback has reverted,
//! and the other replicas may be rolled back too before they have repaired those keys.

use super::logs::{Cursor, LogStatus, Mark};
use super::settings::{WRITE_LIFETIME, millis};
use crate::snapshots::Members;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Ring};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The responses to a poll.
pub(super) type Statuses = BTreeMap<MemberIndex, LogStatus>;

/// The state that a round passes to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Coverage {
    /// Epoch of the round's ring.
    pub(super) epoch: u64,
    /// The smallest write quorum in that ring. Zero before the first round, which therefore declares a gap.
    quorum: usize,
    /// The cursors, by incarnation.
    cursors: BTreeMap<Uuid, Cursor>,
}

/// Whether a round may commit.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Complete,
    /// Writes may be missing from all remaining logs, so only a new base can find them.
    Gap,
    /// A later round may succeed, once some of these members are current.
    Incomplete(BTreeSet<Uuid>),
}

/// What is known at the start of a round.
#[derive(Clone, Copy)]
pub(super) struct Poll<'a> {
    pub(super) previous: &'a Coverage,
    pub(super) ring: &'a Ring,
    pub(super) statuses: &'a Statuses,
}

impl Coverage {
    /// Returns a member's cursor. A member without one has joined since the last round, so its log starts with its first write.
    pub(super) fn cursor(&self, member: Uuid) -> Cursor {
        self.cursors.get(&member).copied().unwrap_or(Cursor { position: Some(0), ..Cursor::default() })
    }
}

impl Poll<'_> {
    /// Judges a round in which `participants` take part. They must have responded to the poll.
    pub(super) fn verdict(self, participants: &Members) -> Verdict {
        let absent = self.members().filter(|member| !participants.contains(&member.index));
        let mut not_current: BTreeSet<Uuid> =
            absent.map(|member| member.incarnation).filter(|&id| !self.is_drained(id)).collect();
        let lost = self.lost();
        let quorum = smallest_quorum(self.ring).min(self.previous.quorum);
        if lost.len() >= quorum || self.statuses.values().any(|status| status.is_rolled_back) {
            // An absent member gets no cursor after the gap. If too many are absent, the next round would declare
            // another gap, so wait for them instead.
            let has_cursors = not_current.len() < smallest_quorum(self.ring);
            return if has_cursors { Verdict::Gap } else { Verdict::Incomplete(not_current) };
        }
        not_current.extend(lost);
        not_current.extend(self.statuses.values().flat_map(|status| &status.member.hint_targets));
        if not_current.len() < quorum { Verdict::Complete } else { Verdict::Incomplete(not_current) }
    }

    /// Whether all replicas of some key may be lost. That is the case if at least one member has vanished, and the
    /// vanished and the absent members together are at least as many as the replicas of a key.
    pub(super) fn may_have_lost_keys(self) -> bool {
        let absent = self.members().filter(|member| !self.statuses.contains_key(&member.index));
        let vanished = self.vanished().len();
        vanished > 0 && vanished + absent.count() >= usize::from(self.ring.quorums.n)
    }

    /// Returns the position from which a participant's log is read.
    pub(super) fn start_of(self, member: MemberIndex) -> u64 {
        let first = self.statuses.get(&member).map_or(0, |status| status.first);
        self.ring.member(member).and_then(|member| self.valid_position(member)).unwrap_or(first)
    }

    /// Returns the state after a complete round, whose poll started at `started_ms` and whose cut ended at
    /// `cut_ms`. For each participant, `seen` has a mark in its log from after its snapshot.
    pub(super) fn after_round(self, seen: &BTreeMap<MemberIndex, Mark>, started_ms: u64, cut_ms: u64) -> Coverage {
        let is_recent = |lost_at_ms: &u64| started_ms < lost_at_ms + millis(WRITE_LIFETIME);
        let mut cursors = BTreeMap::new();
        for id in self.vanished() {
            let previous = self.previous.cursor(id);
            // A cursor that still has a position is from before the member vanished.
            let lost_at_ms = previous.lost_at_ms.filter(|_| previous.position.is_none()).or(Some(cut_ms));
            if lost_at_ms.as_ref().is_some_and(is_recent) {
                cursors.insert(id, Cursor { lost_at_ms, ..Cursor::default() });
            }
        }
        for member in self.members() {
            let previous = self.previous.cursor(member.incarnation);
            let cursor = match self.statuses.get(&member.index).zip(seen.get(&member.index)) {
                None => Cursor { is_drained: self.is_drained(member.incarnation), ..previous },
                Some((status, &seen)) => {
                    let lost_at_ms = self
                        .valid_position(member)
                        .map_or(Some(cut_ms), |_| previous.lost_at_ms)
                        .filter(is_recent);
                    let is_drained = self.ring.is_released(member.index)
                        && status.member.hint_targets.is_empty()
                        && lost_at_ms.is_none();
                    Cursor { position: Some(status.end.position), seen, lost_at_ms, is_drained }
                }
            };
            cursors.insert(member.incarnation, cursor);
        }
        self.coverage(cursors)
    }

    /// Returns the state after a gap. Earlier writes no longer matter, because the next base copies them.
    pub(super) fn after_gap(self) -> Coverage {
        let cursor = |member: &Member| {
            let end = self.statuses.get(&member.index).map(|status| status.end);
            let position = end.map(|end| end.position);
            let seen = end.unwrap_or_default();
            (member.incarnation, Cursor { position, seen, ..Cursor::default() })
        };
        self.coverage(self.members().map(cursor).collect())
    }

    fn coverage(self, cursors: BTreeMap<Uuid, Cursor>) -> Coverage {
        Coverage { epoch: self.ring.epoch, quorum: smallest_quorum(self.ring), cursors }
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.ring.members.iter().filter(|member| !member.gone)
    }

    /// Returns a member's cursor if its log is known to be unbroken from there.
    fn valid_position(self, member: &Member) -> Option<u64> {
        let status = self.statuses.get(&member.index)?;
        let position = self.previous.cursor(member.incarnation).position?;
        (status.first..=status.end.position).contains(&position).then_some(position)
    }

    /// Whether all of a member's writes are archived, and no later ring has allowed the member to store new
    /// writes.
    fn is_drained(self, id: Uuid) -> bool {
        self.previous.cursor(id).is_drained && self.statuses.values().all(|status| !status.writers.contains(&id))
    }

    /// Returns the former members whose logs were not read to the end. Some may have joined after the last round.
    fn vanished(self) -> BTreeSet<Uuid> {
        let writers = self.statuses.values().flat_map(|status| &status.writers);
        let mut known: BTreeSet<Uuid> = self.previous.cursors.keys().chain(writers).copied().collect();
        known.retain(|&id| self.members().all(|member| member.incarnation != id) && !self.is_drained(id));
        known
    }

    /// Returns the members that have lost part of their logs.
    fn lost(self) -> BTreeSet<Uuid> {
        let has_lost = |member: &&Member| {
            self.previous.cursor(member.incarnation).lost_at_ms.is_some()
                || self.statuses.contains_key(&member.index) && self.valid_position(member).is_none()
        };
        self.members().filter(has_lost).map(|member| member.incarnation).chain(self.vanished()).collect()
    }
}

fn smallest_quorum(ring: &Ring) -> usize {
    let lists = ring.partitions.iter().flat_map(|placement| {
        placement.pending.iter().map(|pending| &pending.list).chain([&placement.preference])
    });
    lists.map(|list| ring.quorums.min_for_list(list.len()).1).min().unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::ring::{MemberState, Placement};

    /// Plays rounds that are four seconds apart, and returns their verdicts: complete (`C`), gap (`G`) or incomplete (`I`).
    ///
    /// Each round has a letter for each member: current (`.`), absent (`a`), awaiting hints (`h`), log dropped (`d`), released (`r`),
    /// rolled back (`b`), not in the ring (`-`), or in the ring only between two rounds (`w`).
    fn play(rounds: &str) -> String {
        let mut previous = Coverage::default();
        let round = |(number, letters): (u64, &str)| {
            let with =
                |wanted: &'static str| (0..).zip(letters.chars()).filter(|(_, letter)| wanted.contains(*letter));
            let id = |(index, _): (u16, char)| Uuid::from_u128(index.into());
            let member = |each: (u16, char)| {
                let state = if each.1 == 'r' { MemberState::Leaving } else { MemberState::Active };
                Member { index: MemberIndex(each.0), incarnation: id(each), state, ..Member::default() }
            };
            let partitions =
                vec![Placement { preference: (0..3).map(MemberIndex).collect(), pending: None, epoch: 1 }];
            let ring = Ring { members: with(".ahdrb").map(member).collect(), partitions, ..Ring::default() };
            let status = |(index, letter)| {
                let member =
                    crate::MemberStatus { hint_targets: with("h").map(id).collect(), ..Default::default() };
                let first = if letter == 'd' { number } else { 0 };
                (
                    MemberIndex(index),
                    LogStatus {
                        member,
                        first,
                        end: Mark { run: 1, position: number },
                        is_rolled_back: letter == 'b',
                        writers: with("w").map(id).collect(),
                    },
                )
            };
            let statuses: Statuses = with(".hdrb").map(status).collect();
            let (poll, participants) = (
                Poll { previous: &previous, ring: &ring, statuses: &statuses },
                statuses.keys().copied().collect(),
            );
            let seen = statuses.iter().map(|(&member, status)| (member, status.end)).collect();
            let (letter, next) = match poll.verdict(&participants) {
                Verdict::Complete => ('C', poll.after_round(&seen, number * 4000, number * 4000)),
                Verdict::Gap => ('G', poll.after_gap()),
                Verdict::Incomplete(_) => return 'I',
            };
            previous = next;
            letter
        };
        (1..).zip(rounds.split(' ')).map(round).collect()
    }

    #[test]
    fn round_commits_only_if_fewer_members_than_a_quorum_are_not_current() {
        for (why, rounds, expected) in [
            ("one member may be absent", "... a.. .a. aa. ...", "GCCIC"),
            ("hints", "... h.. ha. hh.", "GCII"),
            ("a dropped log counts for a write lifetime", "... d.. .a. ... .a.", "GCICC"),
            ("and until a round commits after that", "... d.. ... .a. .a.", "GCCII"),
            ("so does a lost member", ".... ...- a..- ...- a..-", "GCICC"),
            ("one volume is rolled back", "... baa b.. ...", "GIGC"),
            ("two dropped logs", "... dd. a..", "GGC"),
            ("two in quick succession", "... d.. .d.", "GCG"),
            ("two far apart", "... d.. ... ... .d.", "GCCCC"),
            ("a member that has missed the gap", "aa. a.. .a. ...", "IGIC"),
            ("new members", "...-- a....", "GC"),
            ("drained members leave", "..... ...rr ...aa a..--", "GCCC"),
            ("members leave before they are drained", "..... ...--", "GG"),
            ("members come and go unseen", "...-- ...ww", "GG"),
            ("drained members return unseen", "..... ...rr ...ww", "GCG"),
        ] {
            assert_eq!(play(rounds), expected, "{why}");
        }
    }
}
