//! Reports the amount of live data to the storage engine, so that the engine can reclaim the rest.

use crate::replica::Replica;
use crate::storage::{LiveData, LiveDataReport};
use dynamo::token::Token;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Reports live data to the engine, and the size of the volume to the hint store, for as long as the node runs. The node
/// rejects or delays new data when fewer than `reserve_bytes` are free.
pub async fn run_live_data_reporter(replica: Arc<Replica>, reserve_bytes: u64) {
    let live_data_in = |tokens: RangeInclusive<u64>| {
        let [first, last] = [tokens.start(), tokens.end()].map(|&token| usize::from(Token(token).slot()));
        let sum = replica.summary.counters.of_slots(first..last + 1);
        // The engine prefixes each key with its token, the position on the ring, so count those bytes too.
        LiveData { items: sum.items, bytes: sum.bytes + sum.items * size_of::<Token>() as u64 }
    };
    loop {
        if let Ok(disk) = replica.engine().disk() {
            // The file system may be larger than the volume, whose size is known only in cache mode.
            let eviction = replica.ring.with_current(|installed| installed.view.ring().policy.eviction).flatten();
            let volume_bytes = eviction.and_then(|eviction| eviction.volume_bytes).unwrap_or(u64::MAX);
            replica.hints.set_volume_bytes(disk.bytes_total.min(volume_bytes));
        }
        let (items, bytes) = replica.hints.usage();
        replica.engine().report_live_data(&LiveDataReport {
            data: &live_data_in,
            hints: LiveData { items, bytes },
            reserve_bytes,
        });
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
