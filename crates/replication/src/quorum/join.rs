//! Awaits the many large futures of a group of writes.

use futures::future::{FutureExt, join_all};
use std::pin::Pin;

/// Like [`join_all`], for futures that are usually ready. The futures that are ready at their first poll reuse one
/// allocation, which stays in the CPU cache.
pub(crate) async fn join_mostly_ready<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut outputs = Vec::with_capacity(futures.size_hint().1.unwrap_or(0));
    let mut waiting = Vec::new();
    let mut spare = None::<Pin<Box<F>>>;
    for (index, future) in futures.enumerate() {
        match &mut spare {
            Some(spare) => spare.set(future),
            None => spare = Some(Box::pin(future)),
        }
        match spare.as_mut().and_then(FutureExt::now_or_never) {
            Some(output) => outputs.push(output),
            None => waiting.extend(spare.take().map(|future| future.map(move |output| (index, output)))),
        }
    }
    for (index, output) in join_all(waiting).await {
        outputs.insert(index, output);
    }
    outputs
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Duration, Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn futures_wait_concurrently_and_keep_their_order() {
        let (delays, started) = ([3, 0, 0, 2, 1, 0], Instant::now());
        let wait = async |seconds| {
            if seconds > 0 {
                sleep(Duration::from_secs(seconds)).await;
            }
            seconds
        };
        assert_eq!(join_mostly_ready(delays.into_iter().map(wait)).await, delays);
        assert_eq!(started.elapsed().as_secs(), 3);
    }
}
