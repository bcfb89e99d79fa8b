//! Tests quorum counting with the cases in `quorum_cases.txt`, and with random runs against a brute-force model.
//!
//! A *list* is a preference list: the ring members that replicate a partition. While a partition moves, it has an old and a new list,
//! and a write needs a quorum in each.

use dynamo::preference::MemberIndex;
use dynamo::quorum::{Outcome, Progress, ReadQuorum, WriteQuorum, copy_sources_needed};
use dynamo::ring::Quorums;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// While the replication factor n changes, lists can have a length other than n. For any n, r and w:
///
/// * A list of length n uses r and w unchanged.
/// * On a list of any length, both quorums are between 1 and that length.
/// * If r + w > n, the read and write quorums overlap on a list of any length.
/// * If r + w > n, raising (n, r, w) to (n + 2, r + 1, w + 1) leaves the quorums unchanged on lists of length n and n + 2.
#[test]
fn quorums_scale_to_lists_of_other_lengths() {
    let triples = (1..=9u8).flat_map(|n| (1..=n).flat_map(move |r| (1..=n).map(move |w| (n, r, w))));
    for (n, r, w) in triples {
        let quorums = Quorums { n, r, w, sloppy: true };
        assert_eq!(quorums.for_list(usize::from(n)), (usize::from(r), usize::from(w)));
        let raised = Quorums { n: n + 2, r: r + 1, w: w + 1, sloppy: true };
        for members in 1..=11 {
            let (reading, writing) = quorums.for_list(members);
            assert!((1..=members).contains(&reading) && (1..=members).contains(&writing));
            assert!(r + w <= n || reading + writing > members, "no overlap: {quorums:?}, {members} members");
        }
        let lengths = [usize::from(n), usize::from(n) + 2];
        assert!(
            r + w <= n
                || lengths.map(|members| quorums.for_list(members))
                    == lengths.map(|members| raised.for_list(members))
        );
    }
}

/// Makes hints count towards a write quorum.
const SLOPPY: bool = true;

/// The lists of a write, each with its write quorum w.
type Lists = Vec<(Vec<MemberIndex>, usize)>;

/// The quorum that the current case of `quorum_cases.txt` has created. The top of that file describes the syntax of cases.
enum CaseQuorum {
    NotStarted,
    Write(WriteQuorum),
    Read(ReadQuorum),
}

impl CaseQuorum {
    fn progress(&self) -> String {
        let progress = match self {
            Self::NotStarted => return String::from("no case"),
            Self::Write(quorum) => quorum.progress(),
            Self::Read(quorum) => quorum.progress(),
        };
        match progress {
            Progress::Waiting => String::from("waiting"),
            Progress::Done => String::from("done"),
            Progress::Failed { list, got, need } => format!("failed: list {list} has {got} of {need}"),
        }
    }

    /// Executes one line of a case, and returns the result as text.
    fn execute(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let returned = match (&mut *self, words.as_slice()) {
            (_, ["write", mode @ ("sloppy" | "strict"), rest @ ..]) => {
                *self = Self::Write(WriteQuorum::new(&parse_lists(rest), *mode == "sloppy"));
                return self.progress();
            }
            (_, ["read", list @ .., "r", r]) => {
                *self = Self::Read(ReadQuorum::new(&parse_members(list), parse_number(r)));
                return self.progress();
            }
            (Self::Write(quorum), ["lists", rest @ ..]) => {
                *quorum = quorum.replace_lists(&parse_lists(rest));
                quorum.progress()
            }
            (Self::Write(quorum), ["stored", index]) => quorum.add_result(parse_member(index), Outcome::Stored),
            (Self::Write(quorum), ["hint", target, "at", fallback]) => {
                quorum.add_result(parse_member(target), Outcome::StoredByFallback(parse_member(fallback)))
            }
            (Self::Write(quorum), ["failed", index]) => quorum.add_result(parse_member(index), Outcome::Failed),
            (Self::Write(quorum), ["bind", index, "to", holder]) => {
                quorum.require_lease_holder(parse_member(index), holder.parse().ok().map(MemberIndex));
                quorum.progress()
            }
            (Self::Write(quorum), ["release", index]) => {
                quorum.ignore_lease_holders(parse_member(index));
                quorum.progress()
            }
            (Self::Write(quorum), ["holders"]) => {
                return String::from(if quorum.is_blocked_by_leases() { "awaited" } else { "not awaited" });
            }
            (Self::Write(quorum), ["missing"]) => return format_members(&quorum.members_without_copy_or_hint()),
            (Self::Write(quorum), ["acknowledged"]) => return format_members(&quorum.acknowledged()),
            (Self::Read(quorum), ["answer", index]) => quorum.add_response(parse_member(index)),
            (Self::Read(quorum), ["failed", index]) => quorum.add_failure(parse_member(index)),
            (Self::Read(quorum), ["missing"]) => return format_members(&quorum.missing()),
            _ => return format!("not understood: {line}"),
        };
        let current = match self {
            Self::Write(quorum) => quorum.progress(),
            Self::Read(quorum) => quorum.progress(),
            Self::NotStarted => returned,
        };
        assert_eq!(returned, current, "adding a result must return the current progress");
        self.progress()
    }
}

fn parse_lists(words: &[&str]) -> Lists {
    let lists = words.split(|word| *word == "/").filter(|list| !list.is_empty());
    lists
        .map(|list| match list {
            [list @ .., "w", w] => (parse_members(list), parse_number(w)),
            _ => panic!("a list without w: {list:?}"),
        })
        .collect()
}

fn parse_members(words: &[&str]) -> Vec<MemberIndex> {
    words.iter().map(|word| parse_member(word)).collect()
}

fn parse_member(word: &str) -> MemberIndex {
    MemberIndex(parse_number(word) as u16)
}

fn parse_number(word: &str) -> usize {
    word.parse().unwrap_or_else(|_| panic!("not a number: {word}"))
}

fn format_members(members: &[MemberIndex]) -> String {
    members.iter().map(MemberIndex::to_string).collect::<Vec<_>>().join(" ")
}

#[test]
fn incomplete_write_reports_the_list_furthest_from_quorum() {
    let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(MemberIndex);
    let (w, sloppy) = (2, false);
    let mut quorum = WriteQuorum::new(&[(vec![a, b, c], w), (vec![c, d, e], w)], sloppy);
    // The progress is (copies stored, copies needed).
    assert_eq!(quorum.worst_progress(), (0, 2));
    for member in [a, b] {
        quorum.add_result(member, Outcome::Stored);
    }
    assert_eq!(quorum.worst_progress(), (0, 2));
    quorum.add_result(c, Outcome::Stored);
    assert_eq!(quorum.worst_progress(), (1, 2));
}

/// `copy_sources_needed` returns how many replicas a new replica must copy from. The result must be the smallest k for which any k
/// surviving replicas together have every surviving write. Sets of replicas are bit masks. Those in `gone` have lost their data.
#[test]
fn copy_sources_are_the_minimum_that_covers_every_write() {
    let subsets = |replicas: u32, size: u32| (0..1_u32 << replicas).filter(move |set| set.count_ones() == size);
    for replicas in 1..=6_u32 {
        for (w, gone) in (1..=replicas).flat_map(|w| (0..1 << replicas).map(move |gone: u32| (w, gone))) {
            let surviving_sets: Vec<u32> = (0..1 << replicas).filter(|set| set & gone == 0).collect();
            // Each write is represented by the set of surviving replicas that have it.
            let writes: Vec<u32> = subsets(replicas, w).map(|set| set & !gone).filter(|&set| set != 0).collect();
            let has_all_writes = |sources: &u32| writes.iter().all(|write| write & sources != 0);
            let enough = |size| surviving_sets.iter().filter(|set| set.count_ones() == size).all(has_all_writes);
            let least = (0..=replicas - gone.count_ones()).find(|&size| enough(size)).unwrap();
            let computed = copy_sources_needed(replicas as usize, w as usize, gone.count_ones() as usize);
            assert_eq!(computed, least as usize, "{replicas} replicas, w = {w}, gone {gone:b}");
        }
    }
}

#[test]
fn cases_in_the_text_file_pass() {
    let mut case = CaseQuorum::NotStarted;
    let (mut cases, mut failures, mut description) = (0, Vec::new(), "");
    for (line_number, line) in (1..).zip(include_str!("quorum_cases.txt").lines()) {
        if let Some(comment) = line.strip_prefix('#') {
            (case, description) = (CaseQuorum::NotStarted, comment.trim());
            continue;
        }
        let Some((event, expected)) = line.split_once("->") else {
            assert!(line.trim().is_empty(), "line {line_number} has no expected result: {line}");
            continue;
        };
        cases += usize::from(matches!(case, CaseQuorum::NotStarted));
        let actual = case.execute(event);
        if actual != expected.trim() {
            failures.push(format!(
                "line {line_number}: {} -> {actual}, expected {} ({description})",
                event.trim(),
                expected.trim()
            ));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(cases >= 25, "only {cases} cases were found");
}

/// Few members, so that lists overlap and fallbacks are often list members too.
fn any_member() -> impl Strategy<Value = MemberIndex> + Clone {
    (0u16..8).prop_map(MemberIndex)
}

fn any_lists() -> impl Strategy<Value = Lists> {
    prop::collection::vec((prop::collection::vec(any_member(), 0..5), 0usize..5), 0..3)
}

fn any_result() -> impl Strategy<Value = (MemberIndex, Outcome)> {
    let outcome = prop_oneof![
        2 => Just(Outcome::Stored),
        4 => any_member().prop_map(Outcome::StoredByFallback),
        2 => Just(Outcome::Failed),
    ];
    (any_member(), outcome)
}

fn add_results(quorum: &mut WriteQuorum, results: &[(MemberIndex, Outcome)]) -> Progress {
    for (member, outcome) in results {
        quorum.add_result(*member, *outcome);
    }
    quorum.progress()
}

/// The results of a write, as sets.
struct Model {
    stored: BTreeSet<MemberIndex>,
    failed: BTreeSet<MemberIndex>,
    /// The hints as (member, fallback). Empty unless the quorum is sloppy.
    hints: BTreeSet<(MemberIndex, MemberIndex)>,
    /// Members for which a fallback has stored a hint, even if the quorum is not sloppy.
    hinted: BTreeSet<MemberIndex>,
}

impl Model {
    fn of(results: &[(MemberIndex, Outcome)], sloppy: bool) -> Self {
        let members_with =
            |wanted| results.iter().filter(move |(_, outcome)| *outcome == wanted).map(|(member, _)| *member);
        let hint = |(target, outcome): &(MemberIndex, Outcome)| match outcome {
            Outcome::StoredByFallback(fallback) if sloppy => Some((*target, *fallback)),
            _ => None,
        };
        let hinted = results.iter().filter(|(_, outcome)| matches!(outcome, Outcome::StoredByFallback(_)));
        Self {
            stored: members_with(Outcome::Stored).collect(),
            failed: members_with(Outcome::Failed).collect(),
            hints: results.iter().filter_map(hint).collect(),
            hinted: hinted.map(|(target, _)| *target).collect(),
        }
    }

    /// Returns the number of list members that are in `with_copy`, plus the most hints that can count for the remaining members.
    fn copies_max(&self, list: &BTreeSet<MemberIndex>, with_copy: &BTreeSet<MemberIndex>) -> usize {
        let without_copy: Vec<MemberIndex> = list.difference(with_copy).copied().collect();
        list.intersection(with_copy).count() + self.hints_max(list, &without_copy, &mut BTreeSet::new())
    }

    /// Returns the most hints that can count, by trying every assignment of fallbacks to the members in `without_copy`. A fallback
    /// counts at most once, and only if it is not in the list.
    fn hints_max(
        &self,
        list: &BTreeSet<MemberIndex>,
        without_copy: &[MemberIndex],
        used_fallbacks: &mut BTreeSet<MemberIndex>,
    ) -> usize {
        let Some((member, rest)) = without_copy.split_first() else { return 0 };
        let mut copies_max = self.hints_max(list, rest, used_fallbacks);
        for (_, fallback) in self.hints.iter().filter(|(target, _)| target == member) {
            if !list.contains(fallback) && used_fallbacks.insert(*fallback) {
                copies_max = copies_max.max(1 + self.hints_max(list, rest, used_fallbacks));
                used_fallbacks.remove(fallback);
            }
        }
        copies_max
    }

    /// Counts the copies towards the quorum. Hints count only if fewer than `need` members are reachable. A member is unreachable if
    /// it has failed or needed a hint, and has not stored the write.
    fn count_copies(&self, list: &BTreeSet<MemberIndex>, with_copy: &BTreeSet<MemberIndex>, need: usize) -> usize {
        let is_hinted = |member: &MemberIndex| self.hinted.contains(member);
        let is_down = |member: &MemberIndex| self.failed.contains(member) || is_hinted(member);
        let reachable = list.iter().filter(|member| self.stored.contains(member) || !is_down(member));
        if reachable.count() < need {
            self.copies_max(list, with_copy)
        } else {
            list.intersection(with_copy).count()
        }
    }

    fn progress(&self, lists: &Lists) -> Progress {
        let mut waiting = false;
        for (at, (list, w)) in lists.iter().enumerate() {
            let list: BTreeSet<MemberIndex> = list.iter().copied().collect();
            let need = (*w).min(list.len()).max(1);
            let got = self.count_copies(&list, &self.stored, need);
            let not_failed: BTreeSet<MemberIndex> = list
                .iter()
                .filter(|member| self.stored.contains(member) || !self.failed.contains(member))
                .copied()
                .collect();
            // The write has failed if it would lack a quorum even with a copy on every member that has not failed.
            if self.count_copies(&list, &not_failed, need) < need {
                return Progress::Failed { list: at, got, need };
            }
            waiting |= got < need;
        }
        match (lists.is_empty(), waiting) {
            (true, _) => Progress::Failed { list: 0, got: 0, need: 1 },
            (false, true) => Progress::Waiting,
            (false, false) => Progress::Done,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn write_progress_matches_brute_force_model(
        lists in any_lists(), sloppy in any::<bool>(), results in prop::collection::vec(any_result(), 0..14)
    ) {
        let mut quorum = WriteQuorum::new(&lists, sloppy);
        for end in 0..=results.len() {
            let expected = Model::of(&results[..end], sloppy).progress(&lists);
            prop_assert_eq!(quorum.progress(), expected);
            if let Some((member, outcome)) = results.get(end) {
                quorum.add_result(*member, *outcome);
            }
        }
    }

    #[test]
    fn the_order_of_results_does_not_matter(
        lists in any_lists(),
        (results, shuffled) in prop::collection::vec(any_result(), 0..14)
            .prop_flat_map(|results| (Just(results.clone()), Just(results).prop_shuffle()))
    ) {
        let (mut one, mut other) = (WriteQuorum::new(&lists, SLOPPY), WriteQuorum::new(&lists, SLOPPY));
        prop_assert_eq!(add_results(&mut one, &results), add_results(&mut other, &shuffled));
    }

    #[test]
    fn replacing_lists_is_equivalent_to_starting_with_them(
        old in any_lists(), new in any_lists(), results in prop::collection::vec(any_result(), 0..10), at in 0usize..10
    ) {
        let (before, after) = results.split_at(at.min(results.len()));
        let mut changed = WriteQuorum::new(&old, SLOPPY);
        add_results(&mut changed, before);
        changed = changed.replace_lists(&new);
        let mut fresh = WriteQuorum::new(&new, SLOPPY);
        prop_assert_eq!(add_results(&mut changed, after), add_results(&mut fresh, &results));
        prop_assert_eq!(changed, fresh);
    }

    /// The durability guarantee: for every list, an acknowledged write is on w distinct nodes, as a copy or a hint.
    #[test]
    fn acknowledged_write_is_on_enough_distinct_disks(lists in any_lists(), results in prop::collection::vec(any_result(), 0..14)) {
        let mut quorum = WriteQuorum::new(&lists, SLOPPY);
        let done = add_results(&mut quorum, &results) == Progress::Done;
        let model = Model::of(&results, SLOPPY);
        let missing: BTreeSet<_> = quorum.members_without_copy_or_hint().into_iter().collect();
        let acknowledged: BTreeSet<_> = quorum.acknowledged().into_iter().collect();
        for (list, w) in &lists {
            let list: BTreeSet<MemberIndex> = list.iter().copied().collect();
            let with_copy = list.intersection(&model.stored).copied();
            let hints = model.hints.iter().filter(|(target, _)| list.contains(target)).map(|(_, fallback)| *fallback);
            let disks: BTreeSet<MemberIndex> = with_copy.chain(hints).collect();
            prop_assert!(!done || disks.len() >= (*w).min(list.len()).max(1));
            for member in list {
                prop_assert!(missing.contains(&member) != acknowledged.contains(&member));
                prop_assert_eq!(quorum.has(member), acknowledged.contains(&member));
                prop_assert!(!model.stored.contains(&member) || acknowledged.contains(&member));
            }
        }
        if let [(list, _)] = lists.as_slice() {
            let list: BTreeSet<MemberIndex> = list.iter().copied().collect();
            prop_assert_eq!(acknowledged.len(), model.copies_max(&list, &model.stored));
        }
    }

    #[test]
    fn read_progress_matches_set_model(
        list in prop::collection::vec(any_member(), 0..5), r in 0usize..5,
        results in prop::collection::vec((any_member(), any::<bool>()), 0..10)
    ) {
        let mut quorum = ReadQuorum::new(&list, r);
        let list: BTreeSet<MemberIndex> = list.into_iter().collect();
        let need = r.min(list.len()).max(1);
        prop_assert_eq!(quorum.needed(), need);
        let (mut responded, mut failed) = (BTreeSet::new(), BTreeSet::new());
        for (member, responds) in results {
            let (set, progress) = match responds {
                true => (&mut responded, quorum.add_response(member)),
                false => (&mut failed, quorum.add_failure(member)),
            };
            set.extend(list.get(&member).copied());
            let lost = failed.difference(&responded).count();
            let expected = if responded.len() >= need {
                Progress::Done
            } else if list.len() - lost >= need {
                Progress::Waiting
            } else {
                Progress::Failed { list: 0, got: responded.len(), need }
            };
            prop_assert_eq!(progress, expected);
            let silent: BTreeSet<_> = list.difference(&responded).copied().collect();
            prop_assert_eq!(quorum.missing().into_iter().collect::<BTreeSet<_>>(), silent);
        }
    }
}
