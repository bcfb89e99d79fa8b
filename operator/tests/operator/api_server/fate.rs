//! Fault injection between the operator and the API server. This client middleware counts writes, crashes the operator after a
//! given write, and fails requests before or after they are executed.

use super::stage::NAME;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use kube::client::{Body, ClientBuilder, DynBody};
use kube::{Client, Config};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::sync::watch;
use tower::{BoxError, Layer, Service};

/// The faults to inject into one operator's requests.
#[derive(Clone)]
pub struct Fate(Arc<Inner>);

struct Inner {
    /// Number of completed writes.
    writes: AtomicU64,
    /// Number of reads of the `KeyValueCluster`.
    rounds: AtomicU64,
    /// The operator crashes after this number of writes, without seeing the last response.
    dies_after: u64,
    dead: watch::Sender<bool>,
    /// The random source for failures, and the fraction of requests that fail.
    failures: Option<(Mutex<StdRng>, f64)>,
}

impl Fate {
    /// Injects no faults.
    pub fn kind() -> Self {
        Self::new(u64::MAX, None)
    }

    /// Crashes the operator right after the given write, counting from one.
    pub fn dies_after(writes: u64) -> Self {
        Self::new(writes, None)
    }

    /// Fails the fraction `share` of requests: they are rejected with 409, 429, 500 or 503, or are executed but lose their
    /// response. Watches fail too, so the operator often sees changes late.
    pub fn unreliable(seed: u64, share: f64) -> Self {
        Self::new(u64::MAX, Some((Mutex::new(StdRng::seed_from_u64(seed)), share)))
    }

    fn new(dies_after: u64, failures: Option<(Mutex<StdRng>, f64)>) -> Self {
        let (writes, rounds) = (AtomicU64::new(0), AtomicU64::new(0));
        Self(Arc::new(Inner { writes, rounds, dies_after, dead: watch::Sender::new(false), failures }))
    }

    /// Returns a client with these faults injected.
    pub async fn client(&self) -> Client {
        let config = Config::infer().await.unwrap();
        ClientBuilder::try_from(config).unwrap().with_layer(self).build()
    }

    /// Returns the number of writes so far.
    pub fn writes(&self) -> u64 {
        self.0.writes.load(Ordering::SeqCst)
    }

    /// Returns the number of reconciliations so far. Each starts by reading the `KeyValueCluster`.
    pub fn rounds(&self) -> u64 {
        self.0.rounds.load(Ordering::SeqCst)
    }

    /// Waits until the operator has crashed.
    pub async fn died(&self) {
        let _ = self.0.dead.subscribe().wait_for(|dead| *dead).await;
    }

    fn is_dead(&self) -> bool {
        *self.0.dead.borrow()
    }

    fn wrote(&self) {
        if self.0.writes.fetch_add(1, Ordering::SeqCst) + 1 >= self.0.dies_after {
            self.0.dead.send_replace(true);
        }
    }

    /// Decides whether a request fails. Returns the status code, and whether the request is executed anyway.
    fn failure(&self, write: bool) -> Option<(StatusCode, bool)> {
        let (rng, share) = self.0.failures.as_ref()?;
        let mut rng = rng.lock().unwrap();
        if !rng.random_bool(*share) {
            return None;
        }
        let refusals = [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::INTERNAL_SERVER_ERROR,
            StatusCode::SERVICE_UNAVAILABLE,
            StatusCode::CONFLICT,
        ];
        let refusal = refusals[rng.random_range(0..if write { 4 } else { 3 })];
        let lost = write && rng.random_bool(0.3);
        Some(if lost { (StatusCode::GATEWAY_TIMEOUT, true) } else { (refusal, false) })
    }
}

impl<S> Layer<S> for Fate {
    type Service = Watched<S>;

    fn layer(&self, inner: S) -> Self::Service {
        Watched { inner, fate: self.clone() }
    }
}

/// The middleware that injects the faults of a `Fate`.
pub struct Watched<S> {
    inner: S,
    fate: Fate,
}

type Answer = Response<Box<DynBody>>;

impl<S> Service<Request<Body>> for Watched<S>
where
    S: Service<Request<Body>, Response = Answer, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = Answer;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Answer, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.fate.is_dead() {
            return Box::pin(std::future::pending());
        }
        let write = *request.method() != Method::GET;
        if !write && request.uri().path().ends_with(&format!("/keyvalueclusters/{NAME}")) {
            self.fate.0.rounds.fetch_add(1, Ordering::SeqCst);
        }
        let failure = self.fate.failure(write);
        if let Some((code, false)) = failure {
            return Box::pin(async move { Ok(refusal(code)) });
        }
        let (answer, fate) = (self.inner.call(request), self.fate.clone());
        Box::pin(async move {
            let answer = answer.await?;
            if write {
                fate.wrote();
            }
            if fate.is_dead() {
                std::future::pending::<()>().await;
            }
            Ok(failure.map_or(answer, |(code, _)| refusal(code)))
        })
    }
}

fn refusal(code: StatusCode) -> Answer {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code.as_u16(),
        "reason": code.canonical_reason().unwrap_or_default().replace(' ', ""), "message": "made to fail",
    });
    let body = Full::new(bytes::Bytes::from(status.to_string())).map_err(|never| match never {});
    let mut answer: Answer = Response::new(Box::new(body));
    *answer.status_mut() = code;
    answer
}
