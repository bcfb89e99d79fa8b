//! The `BF.*` commands, for Bloom filters.

use super::sorted_sets::parse_nearest_float;
use crate::catalogue::table::Id;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Protocol, Reply};
use crate::types::bloom::{Filter, TOO_LARGE};
use crate::types::encoding::bloom::{Header, SubFilter};
use bytes::Bytes;

const NOT_FOUND: CommandError = CommandError::Fixed("ERR not found");
const EXISTS: CommandError = CommandError::Fixed("ERR item exists");
/// Maximum length of the data in a reply of `BF.SCANDUMP`.
pub(crate) const DUMP_BYTES_MAX: usize = 1 << 20;

/// The parameters of a new filter.
struct Options {
    capacity: u64,
    error_rate: f64,
    expansion: Option<u32>,
    is_scaling: bool,
    may_create: bool,
}

impl Options {
    /// The defaults of Redis.
    const DEFAULT: Self =
        Self { capacity: 100, error_rate: 0.01, expansion: None, is_scaling: true, may_create: true };
    const DEFAULT_EXPANSION: u32 = 2;

    /// Parses options. Only `BF.INSERT` accepts `CAPACITY`, `ERROR` and `NOCREATE`. `BF.RESERVE` takes the
    /// capacity and the error rate as positional arguments.
    fn parse(mut self, words: &[Bytes], command: Id) -> Result<Self, CommandError> {
        let is_insert = command == Id::BfInsert;
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::Syntax);
            match word.to_ascii_lowercase().as_slice() {
                b"capacity" if is_insert => self.capacity = parse_capacity(value()?)?,
                b"error" if is_insert => self.error_rate = parse_error_rate(value()?)?,
                b"nocreate" if is_insert => self.may_create = false,
                b"nonscaling" => self.is_scaling = false,
                b"expansion" => {
                    let expansion = integer(value()?).and_then(|expansion| u32::try_from(expansion).ok());
                    self.expansion = Some(expansion.ok_or(CommandError::Fixed("ERR bad expansion"))?);
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(self)
    }

    fn header(&self) -> Result<Header, CommandError> {
        let expansion = if self.is_scaling { self.expansion.unwrap_or(Self::DEFAULT_EXPANSION) } else { 0 };
        Header::new(self.capacity, self.error_rate, expansion).ok_or(TOO_LARGE)
    }
}

fn parse_capacity(text: &Bytes) -> Result<u64, CommandError> {
    match integer(text).ok_or(CommandError::Fixed("ERR bad capacity"))? {
        capacity @ 1.. => Ok(capacity.unsigned_abs()),
        _ => Err(CommandError::Fixed("ERR (capacity should be larger than 0)")),
    }
}

fn parse_error_rate(text: &Bytes) -> Result<f64, CommandError> {
    let rate = parse_nearest_float(text).ok_or(CommandError::Fixed("ERR bad error rate"))?;
    if rate > 0.0 && rate < 1.0 { Ok(rate) } else { Err(CommandError::Fixed("ERR (0 < error rate range < 1)")) }
}

/// Returns a Boolean in RESP3, and an integer in RESP2. The type is chosen here, because a script that uses RESP2
/// must receive an integer too.
fn boolean(store: &Store<'_>, value: bool) -> Reply {
    if store.scope.protocol == Protocol::Resp3 { Reply::Boolean(value) } else { Reply::Integer(value.into()) }
}

/// `BF.RESERVE key error_rate capacity [EXPANSION expansion] [NONSCALING]`
pub(crate) async fn reserve(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let error_rate = parse_error_rate(&arguments[2])?;
    let capacity = parse_capacity(&arguments[3])?;
    let options = Options { capacity, error_rate, ..Options::DEFAULT }.parse(&arguments[4..], Id::BfReserve)?;
    if !options.is_scaling && options.expansion > Some(0) {
        return Err(CommandError::Fixed("ERR Nonscaling filters cannot expand"));
    }
    create(store, &arguments[1], options.header()?).await
}

async fn create(store: &Store<'_>, key: &Bytes, header: Header) -> Result<Reply, CommandError> {
    if Filter::open(store, key).await?.is_some() {
        return Err(EXISTS);
    }
    Filter::new(store, key, header).save().await.map(|()| Reply::OK)
}

/// `BF.ADD key item`
pub(crate) async fn add(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    add_items(store, &arguments[1], &arguments[2..], Options::DEFAULT).await?.swap_remove(0)
}

/// `BF.MADD key item [item …]`
pub(crate) async fn madd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    add_items(store, &arguments[1], &arguments[2..], Options::DEFAULT).await.map(to_array)
}

/// `BF.INSERT key [CAPACITY capacity] [ERROR rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item [item …]`
pub(crate) async fn insert(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let first = first_inserted_item(arguments).ok_or_else(|| CommandError::Arity(String::from("bf.insert")))?;
    let options = Options::DEFAULT.parse(&arguments[2..first - 1], Id::BfInsert)?;
    add_items(store, &arguments[1], &arguments[first..], options).await.map(to_array)
}

/// Returns the index of the first item of a `BF.INSERT`.
pub(crate) fn first_inserted_item(arguments: &[Bytes]) -> Option<usize> {
    (3..arguments.len()).find(|index| arguments[index - 1].eq_ignore_ascii_case(b"items"))
}

/// The result for each item.
type Results = Vec<Result<Reply, CommandError>>;

fn to_array(results: Results) -> Reply {
    Reply::Array(results.into_iter().map(|result| result.unwrap_or_else(Reply::from)).collect())
}

async fn add_items(
    store: &Store<'_>,
    key: &Bytes,
    items: &[Bytes],
    options: Options,
) -> Result<Results, CommandError> {
    let mut filter = match Filter::open(store, key).await? {
        Some(filter) => filter,
        None if options.may_create => Filter::new(store, key, options.header()?),
        None => return Err(NOT_FOUND),
    };
    let results = filter.add(items).await?;
    filter.save().await?;
    Ok(results.into_iter().map(|result| result.map(|is_new| boolean(store, is_new))).collect())
}

/// `BF.EXISTS key item` and `BF.MEXISTS key item [item …]`. Returns a reply for each item.
pub(crate) async fn exists(store: &Store<'_>, arguments: &[Bytes]) -> Result<Vec<Reply>, CommandError> {
    let found = match Filter::open(store, &arguments[1]).await? {
        Some(mut filter) => filter.contains(&arguments[2..]).await?,
        None => vec![false; arguments.len() - 2],
    };
    Ok(found.into_iter().map(|exists| boolean(store, exists)).collect())
}

/// `BF.CARD key`
pub(crate) async fn card(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(Filter::open(store, key).await?.map_or(0, |filter| filter.header.items)))
}

/// `BF.INFO key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]`
pub(crate) async fn info(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let header = Filter::open(store, &arguments[1]).await?.ok_or(NOT_FOUND)?.header;
    let capacity = header.sub_filters.iter().map(|sub_filter| sub_filter.capacity).fold(0, u64::saturating_add);
    let expansion = if header.is_scaling() { Reply::number(header.expansion.into()) } else { Reply::Null };
    let fields = [
        ("capacity", "Capacity", Reply::number(capacity)),
        ("size", "Size", Reply::count(header.encode().len() + header.bytes())),
        ("filters", "Number of filters", Reply::count(header.sub_filters.len())),
        ("items", "Number of items inserted", Reply::number(header.items)),
        ("expansion", "Expansion rate", expansion),
    ];
    let wanted = match &arguments[2..] {
        [] => return Ok(Reply::Map(fields.map(|(_, title, value)| (Reply::Status(title), value)).into())),
        [wanted] => fields.into_iter().find(|(option, ..)| wanted.eq_ignore_ascii_case(option.as_bytes())),
        _ => return Err(CommandError::Arity(String::from("bf.info"))),
    };
    let (_, title, value) = wanted.ok_or(CommandError::Fixed("ERR Invalid information value"))?;
    Ok(match store.scope.protocol {
        Protocol::Resp2 => Reply::Array(vec![value]),
        Protocol::Resp3 => Reply::Map(vec![(Reply::Status(title), value)]),
    })
}

/// `BF.DEBUG key`
pub(crate) async fn debug(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let header = Filter::open(store, key).await?.ok_or(NOT_FOUND)?.header;
    let lines = header.sub_filters.iter().map(|SubFilter { bytes, bits, hashes, capacity, items, error_rate, .. }| {
        format!("bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{items} ratio:{error_rate}")
    });
    Ok(Reply::Array([format!("size:{}", header.items)].into_iter().chain(lines).map(Reply::Text).collect()))
}

/// Parses the iterator of a dump. It is 0 before the header has been returned. After that, it is 1 plus the number
/// of bytes of the bit array that have been returned.
fn parse_iterator(text: &Bytes) -> Result<usize, CommandError> {
    let iterator = integer(text).and_then(|iterator| usize::try_from(iterator).ok());
    iterator.ok_or(CommandError::Fixed("ERR Second argument must be numeric"))
}

/// `BF.SCANDUMP key iterator`
pub(crate) async fn scandump(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut filter = Filter::open(store, &arguments[1]).await?.ok_or(NOT_FOUND)?;
    let reply = |iterator, data| Ok(Reply::Array(vec![Reply::count(iterator), Reply::Bulk(data)]));
    let Some(start) = parse_iterator(&arguments[2])?.checked_sub(1) else {
        return reply(1, filter.header.encode());
    };
    // Redis does not load data that spans two sub-filters.
    let end =
        (1..=filter.header.sub_filters.len()).map(|next| filter.header.offset_of(next)).find(|&end| end > start);
    let Some(end) = end.map(|end| end.min(start + DUMP_BYTES_MAX)) else { return reply(0, Bytes::new()) };
    reply(end + 1, filter.read(start..end).await?)
}

/// `BF.LOADCHUNK key iterator data`
pub(crate) async fn loadchunk(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let iterator = parse_iterator(&arguments[2])?;
    let data = &arguments[3];
    if iterator == 1 {
        return create(store, key, Header::decode(data).ok_or(CommandError::Fixed("ERR received bad data"))?)
            .await;
    }
    let mut filter = Filter::open(store, key).await?.ok_or(NOT_FOUND)?;
    let start = iterator.checked_sub(1 + data.len()).filter(|start| start + data.len() <= filter.header.bytes());
    filter.write(start.ok_or(CommandError::Fixed("ERR invalid offset"))?, data).await?;
    filter.save().await.map(|()| Reply::OK)
}
