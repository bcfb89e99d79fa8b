//! PFADD, PFCOUNT, PFMERGE: estimate the number of distinct elements without storing them.

use super::numbers::overwrite_keeping_ttl;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::hyperloglog::{self, Registers};
use bytes::Bytes;

/// `PFADD key [element …]`
pub(crate) async fn pfadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (existed, mut registers) = hyperloglog::read(store, &arguments[1]).await?;
    let changed = arguments[2..].iter().fold(!existed, |changed, element| registers.add(element) || changed);
    if changed {
        overwrite_keeping_ttl(store, &arguments[1], registers.encode()).await?;
    }
    Ok(Reply::Integer(i64::from(changed)))
}

/// `PFCOUNT key [key …]`: for several keys, estimates the cardinality of their union.
pub(crate) async fn pfcount(store: &Store<'_>, keys: &[Bytes]) -> Result<Reply, CommandError> {
    // `None` decodes as empty registers.
    let mut merged = Registers::decode(None)?;
    for key in keys {
        let (_existed, registers) = hyperloglog::read(store, key).await?;
        merged.merge(&registers);
    }
    Ok(Reply::Integer(merged.count()))
}

/// `PFMERGE destination [source …]`
pub(crate) async fn pfmerge(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut merged = Registers::decode(None)?;
    // The destination is one of the inputs.
    for key in &arguments[1..] {
        let (_existed, registers) = hyperloglog::read(store, key).await?;
        merged.merge(&registers);
    }
    overwrite_keeping_ttl(store, &arguments[1], merged.encode()).await?;
    Ok(Reply::OK)
}
