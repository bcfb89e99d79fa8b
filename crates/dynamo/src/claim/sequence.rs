//! Interleaves items, such as ring members or zones, so that the occurrences of each item are spread evenly. This determines the
//! order of the partition owners in a new ring, and the order in which members take over partitions in a rebalance.

use super::optimize::Random;

/// Arranges items on a circle, as evenly as possible. Item i occurs `counts[i]` times, and each occurrence is called a *turn*.
/// Returns the item at each position.
///
/// With k items, turn j of item i is due at the fraction `(j + i/k) / counts[i]` of the circle, and turns are sorted by that
/// fraction. Items with equal counts keep the same order all the way round. An item with one extra turn overtakes each of the
/// others once, and the offsets i/k make it overtake them at different points of the circle. If the counts differ by at most one, two
/// turns of an item are therefore never much closer than k positions.
pub(super) fn sequence(counts: &[usize]) -> Vec<usize> {
    let k = counts.len();
    let mut turns: Vec<(usize, usize)> =
        counts.iter().enumerate().flat_map(|(item, &count)| (0..count).map(move |turn| (item, turn))).collect();
    // Returns k times the fraction at which a turn is due, as a numerator and a denominator.
    let due = |(item, turn): (usize, usize)| ((turn * k + item) as u64, counts[item] as u64);
    turns.sort_by(|&a, &b| {
        let ((a_num, a_den), (b_num, b_den)) = (due(a), due(b));
        (a_num * b_den).cmp(&(b_num * a_den)).then(a.0.cmp(&b.0))
    });
    turns.into_iter().map(|(item, _)| item).collect()
}

/// Like [`sequence`], but varies the order. Where possible, at least `distance` other turns lie between two turns of an item.
///
/// In a fixed order, each member would always have the same neighbours. If a member failed, a single node would be the fallback for
/// all its partitions. If a member left, its neighbours could not take over its partitions, because they would then own partitions
/// that are too close together.
///
/// Each position is therefore filled at random from the items that are nearly due and have no turn nearby.
pub(super) fn shuffled(counts: &[usize], distance: usize, random: &mut Random) -> Vec<usize> {
    let positions: usize = counts.iter().sum();
    // Keep the distance below the average spacing of the most frequent item. Adding `count_max / 8` rounds that spacing up if
    // its fractional part is at least about 7/8, in which case a few turns end up closer than `distance`.
    let count_max = counts.iter().copied().max().unwrap_or_default().max(1);
    let distance = distance.min(counts.len().min((positions + count_max / 8) / count_max).saturating_sub(1));
    let mut assigned = vec![0; counts.len()];
    let mut order: Vec<usize> = Vec::with_capacity(positions);
    while order.len() < positions {
        let position = order.len();
        // How late an item's next turn is, in half positions; negative if it is early.
        let lateness =
            |item: usize| (2 * position) as i64 - ((2 * assigned[item] + 1) * positions / counts[item]) as i64;
        // How late or early a turn may be, in the same unit.
        let slack = |item: usize| 3 * (positions / counts[item]).saturating_sub(distance) as i64;
        // Whether the item has no turn within `distance` of this position. Near the end, the circle wraps around to the start.
        let is_apart = |item: usize| {
            let is_just_before = order[position - distance.min(position)..].contains(&item);
            let wrapped = (position + distance).saturating_sub(positions);
            !is_just_before && !order[..wrapped.min(position)].contains(&item)
        };
        let unfinished: Vec<usize> = (0..counts.len()).filter(|&item| assigned[item] < counts[item]).collect();
        let mut candidates: Vec<usize> = unfinished.iter().copied().filter(|&item| is_apart(item)).collect();
        if candidates.is_empty() {
            candidates = unfinished;
        }
        let is_overdue = |&item: &usize| lateness(item) > slack(item);
        let is_nearly_due = |&item: &usize| lateness(item) >= -slack(item);
        let most_overdue =
            |items: &[usize]| items.iter().copied().max_by_key(|&item| (lateness(item), std::cmp::Reverse(item)));
        let overdue: Vec<usize> = candidates.iter().copied().filter(is_overdue).collect();
        let nearly_due: Vec<usize> = candidates.iter().copied().filter(is_nearly_due).collect();
        let item = match (most_overdue(&overdue), nearly_due.len()) {
            (Some(item), _) => item,
            (None, 0) => most_overdue(&candidates).unwrap_or_default(),
            (None, count) => nearly_due[random.below(count)],
        };
        assigned[item] += 1;
        order.push(item);
    }
    order
}
