//! Injects faults between the operator and the API server. This client middleware counts writes, crashes the operator after a
//! given write, rejects requests, and delays or loses responses.

use super::fixture::NAME as CLUSTER_NAME;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use kube::client::{Body, ClientBuilder, DynBody};
use kube::{Client, Config};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tower::{BoxError, Layer, Service};

/// A value of `crash_after` that is never reached.
const NEVER: u64 = u64::MAX;

/// The faults to inject into one operator's requests.
#[derive(Clone)]
pub struct Faults(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// Number of completed writes.
    writes: AtomicU64,
    /// Number of reconciliations, counted by the read of the `KeyValueCluster` that starts each one.
    reconciles: AtomicU64,
    /// The operator crashes after this number of writes, without seeing the last response. To simulate the crash, the middleware
    /// stops answering requests.
    crash_after: u64,
    crashed: watch::Sender<bool>,
    /// A resource, such as `services`. The responses to its writes are withheld.
    paused_resource: watch::Sender<Option<&'static str>>,
    /// The paths of the requests that have created an object.
    created: Mutex<Vec<String>>,
    /// The random source for failures, and the fraction of requests that fail.
    failures: Option<(Mutex<StdRng>, f64)>,
}

impl Faults {
    /// Injects no faults.
    pub fn none() -> Self {
        Self::new(NEVER, None)
    }

    /// Crashes the operator right after the given write, counting from one.
    pub fn crash_after(writes: u64) -> Self {
        Self::new(writes, None)
    }

    /// Fails the given fraction of requests. Most are rejected with 409, 429, 500 or 503. Some writes are executed, but answered
    /// with 504 as if the response was lost. Watches fail too, so the operator often sees changes late.
    pub fn unreliable(seed: u64, fraction: f64) -> Self {
        Self::new(NEVER, Some((Mutex::new(StdRng::seed_from_u64(seed)), fraction)))
    }

    fn new(crash_after: u64, failures: Option<(Mutex<StdRng>, f64)>) -> Self {
        Self(Arc::new(Inner { crash_after, failures, ..Inner::default() }))
    }

    /// Withholds the responses to writes of a resource until [`Self::resume`], and waits for such a write.
    pub async fn pause_after_writing(&self, resource: &'static str) {
        self.0.paused_resource.send_replace(Some(resource));
        while self.0.paused_resource.receiver_count() == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn resume(&self) {
        self.0.paused_resource.send_replace(None);
    }

    /// Returns how many objects of a resource the operator has created.
    pub fn created(&self, resource: &str) -> usize {
        self.0.created.lock().unwrap().iter().filter(|path| path.contains(resource)).count()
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
    pub fn reconciles(&self) -> u64 {
        self.0.reconciles.load(Ordering::SeqCst)
    }

    /// Waits until the operator has crashed.
    pub async fn crashed(&self) {
        let _ = self.0.crashed.subscribe().wait_for(|crashed| *crashed).await;
    }

    fn has_crashed(&self) -> bool {
        *self.0.crashed.borrow()
    }

    fn record_write(&self) {
        if self.0.writes.fetch_add(1, Ordering::SeqCst) + 1 >= self.0.crash_after {
            self.0.crashed.send_replace(true);
        }
    }

    /// Decides whether a request fails. Returns the status code, and whether the request is executed anyway.
    fn choose_failure(&self, is_write: bool) -> Option<(StatusCode, bool)> {
        let (rng, fraction) = self.0.failures.as_ref()?;
        let mut rng = rng.lock().unwrap();
        if !rng.random_bool(*fraction) {
            return None;
        }
        let codes = [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::INTERNAL_SERVER_ERROR,
            StatusCode::SERVICE_UNAVAILABLE,
            StatusCode::CONFLICT,
        ];
        // Only a write can get the last code, `CONFLICT`.
        let rejection = codes[rng.random_range(0..if is_write { 4 } else { 3 })];
        let is_response_lost = is_write && rng.random_bool(0.3);
        Some(if is_response_lost { (StatusCode::GATEWAY_TIMEOUT, true) } else { (rejection, false) })
    }
}

impl<S> Layer<S> for Faults {
    type Service = FaultInjector<S>;

    fn layer(&self, inner: S) -> Self::Service {
        FaultInjector { inner, faults: self.clone() }
    }
}

/// The middleware that injects the faults of a `Faults`.
pub struct FaultInjector<S> {
    inner: S,
    faults: Faults,
}

type HttpResponse = Response<Box<DynBody>>;

impl<S> Service<Request<Body>> for FaultInjector<S>
where
    S: Service<Request<Body>, Response = HttpResponse, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = HttpResponse;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<HttpResponse, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.faults.has_crashed() {
            return Box::pin(std::future::pending());
        }
        let is_write = *request.method() != Method::GET;
        if !is_write && request.uri().path().ends_with(&format!("/keyvalueclusters/{CLUSTER_NAME}")) {
            self.faults.0.reconciles.fetch_add(1, Ordering::SeqCst);
        }
        let failure = self.faults.choose_failure(is_write);
        // Reject the request without executing it.
        if let Some((code, false)) = failure {
            return Box::pin(async move { Ok(error_response(code)) });
        }
        let path = request.uri().path().to_owned();
        let (response, faults) = (self.inner.call(request), self.faults.clone());
        Box::pin(async move {
            let response = response.await?;
            if is_write {
                faults.record_write();
            }
            if is_write && faults.0.paused_resource.borrow().is_some_and(|resource| path.contains(resource)) {
                let _ = faults.0.paused_resource.subscribe().wait_for(Option::is_none).await;
            }
            if response.status() == StatusCode::CREATED {
                faults.0.created.lock().unwrap().push(path);
            }
            if faults.has_crashed() {
                std::future::pending::<()>().await;
            }
            Ok(failure.map_or(response, |(code, _)| error_response(code)))
        })
    }
}

fn error_response(code: StatusCode) -> HttpResponse {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code.as_u16(),
        "reason": code.canonical_reason().unwrap_or_default().replace(' ', ""), "message": "injected failure",
    });
    let body = Full::new(bytes::Bytes::from(status.to_string())).map_err(|never| match never {});
    let mut response: HttpResponse = Response::new(Box::new(body));
    *response.status_mut() = code;
    response
}
