//! Serves the progress of a backup or restore at `/progress`.
//!
//! `/progress?stallSeconds=N` is a liveness probe: its status is 503 once the counters have not changed for N seconds. The kubelet
//! can then end a stalled pod that the operator cannot reach.

use annulus_backup::Progress;
use annulus_node::server::http::serve_routes;
use annulus_replication::net;
use axum::http::{StatusCode, Uri};
use axum::routing::get;
use axum::{Json, Router};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of connections for probes and the operator.
const CONNECTIONS_MAX: usize = 16;

/// Listens on an address, and serves it until the process exits.
pub async fn start(address: SocketAddr, progress: Progress) -> std::io::Result<()> {
    let (_, incoming) = net::tcp_incoming(address).await?;
    tokio::spawn(serve_routes(incoming, routes(progress), CONNECTIONS_MAX, CancellationToken::new()));
    Ok(())
}

fn routes(progress: Progress) -> Router {
    let detector = Arc::new(Mutex::new(StallDetector { counters: [0; 4], changed_at: Instant::now() }));
    let respond = move |uri: Uri| async move {
        let report = progress.published_report();
        let counters = [report.keys, report.bytes, report.kept, report.skipped.count];
        let status = detector.lock().unwrap_or_else(PoisonError::into_inner).check(counters, &uri, Instant::now());
        (status, Json(report))
    };
    Router::new().route("/progress", get(respond))
}

struct StallDetector {
    counters: [u64; 4],
    changed_at: Instant,
}

impl StallDetector {
    /// Records the counters, and returns the status of the response.
    fn check(&mut self, counters: [u64; 4], uri: &Uri, now: Instant) -> StatusCode {
        if counters != self.counters {
            *self = Self { counters, changed_at: now };
        }
        let limit = uri.query().and_then(|query| query.strip_prefix("stallSeconds=")?.parse::<u64>().ok());
        match limit.is_some_and(|limit| (now - self.changed_at).as_secs() >= limit) {
            true => StatusCode::SERVICE_UNAVAILABLE,
            false => StatusCode::OK,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn probe_fails_only_while_the_counters_are_stalled() {
        let start = Instant::now();
        let mut detector = StallDetector { counters: [0; 4], changed_at: start };
        let probe = "/progress?stallSeconds=10";
        for (second, keys, uri, expected) in [
            (9, 0, probe, 200),
            (50, 1, probe, 200),
            (60, 1, probe, 503),
            (61, 1, "/progress", 200),
            (62, 2, probe, 200),
        ] {
            let status =
                detector.check([keys, 0, 0, 0], &Uri::from_static(uri), start + Duration::from_secs(second));
            assert_eq!(status.as_u16(), expected, "at {second} s");
        }
    }
}
