//! Interleaved sequences: the order of the owners in a new ring, and the order in which members take partitions from others.

use super::optimize::Random;

/// Arranges `counts[i]` occurrences (*turns*) of each item i on a circle of Σ counts positions, as evenly as possible.
///
/// With k items, turn j of item i is due at the fraction `(j + i/k) / counts[i]` of the circle, and turns are sorted by that
/// fraction. Items with equal counts keep the same order all the way round. An item with one more turn overtakes each of the
/// others once, at positions as far apart as the phases i/k. Two turns of an item are therefore never much closer than k
/// positions.
pub(super) fn sequence(counts: &[usize]) -> Vec<usize> {
    let k = counts.len();
    let mut turns: Vec<(usize, usize)> =
        counts.iter().enumerate().flat_map(|(item, &count)| (0..count).map(move |turn| (item, turn))).collect();
    let due = |(item, turn): (usize, usize)| ((turn * k + item) as u64, counts[item] as u64);
    turns.sort_by(|&a, &b| {
        let ((a_num, a_den), (b_num, b_den)) = (due(a), due(b));
        (a_num * b_den).cmp(&(b_num * a_den)).then(a.0.cmp(&b.0))
    });
    turns.into_iter().map(|(item, _)| item).collect()
}

/// Like [`sequence`], but varies the order while keeping two turns of an item `distance` positions apart where possible.
///
/// In a fixed order, the same few members would always be neighbours. One member would then be the fallback for all partitions of
/// a failed neighbour, and could take over none of them when that neighbour leaves. Each position is therefore filled at random
/// from the items that are nearly due and have no turn nearby.
pub(super) fn shuffled(counts: &[usize], distance: usize, random: &mut Random) -> Vec<usize> {
    let positions: usize = counts.iter().sum();
    // Cap the distance at the spacing that the most frequent item can achieve. Rounding may bring a few turns closer.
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
        let apart = |item: usize| {
            let before = order[position - distance.min(position)..].contains(&item);
            let after = (position + distance).saturating_sub(positions);
            !before && !order[..after.min(position)].contains(&item)
        };
        let unfinished: Vec<usize> = (0..counts.len()).filter(|&item| assigned[item] < counts[item]).collect();
        let mut fitting: Vec<usize> = unfinished.iter().copied().filter(|&item| apart(item)).collect();
        if fitting.is_empty() {
            fitting = unfinished;
        }
        let is_overdue = |&item: &usize| lateness(item) > slack(item);
        let is_soon = |&item: &usize| lateness(item) >= -slack(item);
        let latest =
            |items: &[usize]| items.iter().copied().max_by_key(|&item| (lateness(item), std::cmp::Reverse(item)));
        let overdue: Vec<usize> = fitting.iter().copied().filter(is_overdue).collect();
        let soon: Vec<usize> = fitting.iter().copied().filter(is_soon).collect();
        let item = match (latest(&overdue), soon.len()) {
            (Some(item), _) => item,
            (None, 0) => latest(&fitting).unwrap_or_default(),
            (None, drawn) => soon[random.below(drawn)],
        };
        assigned[item] += 1;
        order.push(item);
    }
    order
}
