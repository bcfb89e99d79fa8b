//! SORT and SORT_RO.

use super::concurrent_reads::ConcurrencyLimit;
use super::sorted_sets;
use crate::catalogue::sort_options::SortOptions;
use crate::catalogue::table::Access;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::string;
use crate::types::{hash, list, set, sorted_set};
use bytes::Bytes;
use dynamo::object::Kind;
use std::cmp::Ordering;

const NOT_NUMBERS: CommandError = CommandError::Fixed("ERR One or more scores can't be converted into double");

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern …] [ASC | DESC] [ALPHA] [STORE destination]`
///
/// `access` is `Read` for `SORT_RO`, which rejects `STORE`.
pub(crate) async fn sort(store: &Store<'_>, arguments: &[Bytes], access: Access) -> Result<Reply, CommandError> {
    let options = SortOptions::parse(&arguments[2..])?;
    if access == Access::Read && options.destination.is_some() {
        return Err(CommandError::Syntax);
    }
    let found = store.read(&arguments[1]).await?;
    let elements = sorted_elements(store, &arguments[1], &found, &options).await?;
    let range = limit_range(options.limit, elements.len());
    let elements = &elements[range];
    let bytes_max = store.limits().connection_reply_bytes_max;
    // The result has a row for each element, and a column for each GET pattern.
    let mut columns = Vec::new();
    let mut bytes = 0;
    for pattern in &options.get {
        let column = look_up(store, pattern, elements).await?;
        bytes += column.iter().flatten().map(Bytes::len).sum::<usize>();
        CommandError::check_elements(bytes, (columns.len() + 1) * column.len() * size_of::<Reply>(), bytes_max)?;
        columns.push(column);
    }
    let row = |index: usize| match columns.is_empty() {
        true => vec![Some(elements[index].clone())],
        false => columns.iter().map(|column| column[index].clone()).collect(),
    };
    let values = (0..elements.len()).flat_map(row);
    let Some(destination) = options.destination else {
        return Ok(Reply::Array(values.map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()));
    };
    let list: Vec<Bytes> = values.map(Option::unwrap_or_default).collect();
    list::write(store, destination, &list).await?;
    Ok(Reply::count(list.len()))
}

/// Returns all elements of the list, set or sorted set at `key`, in the requested order. `found` is the result of reading `key`.
async fn sorted_elements(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
    options: &SortOptions<'_>,
) -> Result<Vec<Bytes>, CommandError> {
    // `visible` is `None` if the key is missing, deleted or expired.
    let kind = found.visible().map(|visible| visible.kind);
    let mut elements: Vec<Bytes> = match kind {
        Some(Kind::Set) => set::members(store, key, found).await?,
        Some(Kind::SortedSet) => sorted_set::members_with_scores(store, key, found)
            .await?
            .into_iter()
            .map(|(member, _)| member)
            .collect(),
        _ => list::elements(store, key, found).await?,
    };
    // A BY pattern without `*` disables sorting. A set has no order of its own, so it is sorted alphabetically anyway.
    let by_disables_sorting = options.by.is_some_and(|pattern| !pattern.contains(&b'*'));
    if by_disables_sorting && kind != Some(Kind::Set) {
        if options.descending {
            elements.reverse();
        }
        return Ok(elements);
    }
    let weights = match options.by.filter(|_| !by_disables_sorting) {
        Some(pattern) => look_up(store, pattern, &elements).await?,
        None => elements.iter().cloned().map(Some).collect(),
    };
    let order = |ordering: Ordering| if options.descending { ordering.reverse() } else { ordering };
    if options.alphabetic || by_disables_sorting {
        let mut weighted: Vec<_> = weights.into_iter().zip(elements).collect();
        weighted.sort_by(|a, b| order(a.0.cmp(&b.0)));
        return Ok(weighted.into_iter().map(|(_, element)| element).collect());
    }
    let number = |weight: Option<Bytes>| match weight {
        Some(weight) if !weight.is_empty() => sorted_sets::parse_float(&weight),
        _ => Some(0.0),
    };
    let weights: Vec<f64> = weights.into_iter().map(number).collect::<Option<_>>().ok_or(NOT_NUMBERS)?;
    let mut weighted: Vec<_> = weights.into_iter().zip(elements).collect();
    weighted.sort_by(|a, b| order(a.0.total_cmp(&b.0).then_with(|| a.1.cmp(&b.1))));
    Ok(weighted.into_iter().map(|(_, element)| element).collect())
}

fn limit_range(limit: Option<(i64, i64)>, length: usize) -> std::ops::Range<usize> {
    let Some((offset, count)) = limit else { return 0..length };
    let start = usize::try_from(offset).unwrap_or(0).min(length);
    // A negative count means all remaining elements.
    start..usize::try_from(count).map_or(length, |count| start.saturating_add(count).min(length))
}

/// Resolves a BY or GET pattern for each element. `#` yields the element itself. `PREFIX*SUFFIX` yields the string at the key
/// formed by substituting the element for `*`, and `PREFIX*SUFFIX->FIELD` yields a field of the hash at that key.
async fn look_up(
    store: &Store<'_>,
    pattern: &Bytes,
    elements: &[Bytes],
) -> Result<Vec<Option<Bytes>>, CommandError> {
    if pattern == "#" {
        return Ok(elements.iter().cloned().map(Some).collect());
    }
    let Some(star) = pattern.iter().position(|&byte| byte == b'*') else { return Ok(vec![None; elements.len()]) };
    let prefix = &pattern[..star];
    let suffix = &pattern[star + 1..];
    let arrow = suffix.windows(2).position(|bytes| bytes == b"->").filter(|position| position + 2 < suffix.len());
    let (suffix, field) =
        arrow.map_or((suffix, None), |position| (&suffix[..position], Some(&suffix[position + 2..])));
    let key = |element: &Bytes| Bytes::from([prefix, element, suffix].concat());
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut values = Vec::with_capacity(elements.len());
    let mut bytes = 0;
    let mut concurrency = ConcurrencyLimit::new(store);
    while values.len() < elements.len() {
        // Read `concurrency.keys` keys at a time. `observe` adapts that number to the size of the values.
        let keys: Vec<Bytes> = elements[values.len()..].iter().take(concurrency.keys).map(key).collect();
        for (key, found) in keys.iter().zip(store.read_all(keys.clone()).await) {
            let found = found?;
            concurrency.observe(&found);
            let value = match (field, found.visible().map(|visible| visible.kind)) {
                (Some(field), Some(Kind::Hash)) => {
                    hash::values(store, key, &found, &[Bytes::copy_from_slice(field)]).await?.pop().flatten()
                }
                (None, Some(Kind::String | Kind::ChunkedString)) => string::load(store, key, &found).await?,
                _ => None,
            };
            bytes += value.as_ref().map_or(0, Bytes::len);
            values.push(value);
        }
        if bytes > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
    }
    Ok(values)
}
