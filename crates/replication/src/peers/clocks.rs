//! Reads the wall clocks of the peers, to report clock skew and to decide by majority whether a key has expired.

use super::Peers;
use annulus_proto::v1::{ReadClock, reply, request::Operation};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Interval between measurements of the skew.
const SKEW_INTERVAL: Duration = Duration::from_secs(30);

/// Delay before the first measurement, in which the node connects to its peers.
const FIRST_SKEW_DELAY: Duration = Duration::from_secs(2);

/// One reading of a peer's wall clock.
pub struct ClockReading {
    /// The peer.
    pub incarnation: Uuid,
    /// In milliseconds since 1970.
    pub wall_ms: u64,
    /// How far this node's clock is at least ahead of the peer's. Negative if it is behind.
    ahead_ms: i64,
}

/// The latest measurement of this node's clock skew.
#[derive(Default)]
pub struct ClockSkew(Mutex<i64>);

impl Peers {
    /// Returns the clocks of the peers that respond in time.
    pub async fn read_clocks(&self) -> Vec<ClockReading> {
        let peers = self.all().into_iter().filter(|peer| peer.is_up() && peer.hello().supports_read_clock);
        let readings = peers.map(|peer| async move {
            let (sent_ms, no_key, no_placement_epoch) = (self.replica.now_ms(), Bytes::new(), 0);
            let request = peer.request(no_key, no_placement_epoch, Operation::ReadClock(ReadClock {}));
            let reply = tokio::time::timeout(self.limits.replica_timeout, request).await;
            let Ok(Ok(reply::Result::WallClockMs(wall_ms))) = reply else { return None };
            // The peer read its clock at some time during the request. Assume the time that gives the least skew, so that a slow
            // network is not reported as skew.
            let own_ms = wall_ms.max(sent_ms).min(self.replica.now_ms());
            let ahead_ms = own_ms.wrapping_sub(wall_ms).cast_signed();
            Some(ClockReading { incarnation: peer.incarnation(), wall_ms, ahead_ms })
        });
        join_all(readings).await.into_iter().flatten().collect()
    }
}

impl ClockSkew {
    /// Measures the skew periodically, until the future is dropped.
    pub async fn run(self: Arc<Self>, peers: Arc<Peers>) {
        for delay in std::iter::once(FIRST_SKEW_DELAY).chain(std::iter::repeat(SKEW_INTERVAL)) {
            tokio::time::sleep(delay).await;
            let readings = peers.read_clocks().await;
            *self.0.lock() = ahead_of_median_ms(readings.iter().map(|reading| reading.ahead_ms).collect());
        }
    }

    /// Returns how many milliseconds this node's clock is ahead of the median of all reachable members. Negative if it is behind.
    #[must_use]
    pub fn ahead_ms(&self) -> i64 {
        *self.0.lock()
    }
}

/// Compares with the median, so that one wrong clock is reported only by its own node. Of two middle clocks, uses the more distant.
fn ahead_of_median_ms(mut ahead_of_peers_ms: Vec<i64>) -> i64 {
    let ahead_of_own_clock_ms = 0;
    ahead_of_peers_ms.push(ahead_of_own_clock_ms);
    ahead_of_peers_ms.sort_unstable();
    let count = ahead_of_peers_ms.len();
    let (lower, upper) = (ahead_of_peers_ms[(count - 1) / 2], ahead_of_peers_ms[count / 2]);
    if lower.unsigned_abs() > upper.unsigned_abs() { lower } else { upper }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_with_the_wrong_clock_reports_skew() {
        assert_eq!(ahead_of_median_ms(vec![900, 902]), 900);
        assert_eq!(ahead_of_median_ms(vec![-900, 2]), 0);
        assert_eq!(ahead_of_median_ms(vec![-900]), -900, "of two nodes, either may be wrong");
        assert_eq!(ahead_of_median_ms(Vec::new()), 0);
    }
}
