//! The API server client: request timeouts, the time of the last response, and readable error messages.
//!
//! A connection can fail silently, for example when a router drops its state. Without a timeout, a request would hang while TCP
//! retransmits for about 15 minutes.

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Body as HttpBody;
use kube::client::{Body, ClientBuilder};
use kube::core::NamespaceResourceScope;
use kube::{Client, Config, Resource};
use serde::de::DeserializeOwned;
use std::error::Error;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tower::layer::layer_fn;
use tower::{BoxError, Service};

/// A namespaced Kubernetes resource type that can be deserialized.
pub(crate) trait NamespacedResource:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned + Clone + Debug
{
}

impl<T> NamespacedResource for T where
    T: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned + Clone + Debug
{
}

/// A request timed out. If it was a write, it may still have been applied.
#[derive(Debug, thiserror::Error)]
#[error("the API server did not respond within {} s", .0.as_secs_f64())]
struct RequestTimeout(Duration);

/// The time of the last successful response from the API server. Clones share the value.
#[derive(Clone, Debug)]
pub struct LastResponseTime(Arc<Mutex<Instant>>);

impl Default for LastResponseTime {
    /// Starts at the current time.
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl LastResponseTime {
    fn record(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Returns the time since the last successful response.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// Waits until there has been no successful response for `duration`.
    pub async fn wait_for_silence(&self, duration: Duration) {
        while let Some(remaining) = duration.checked_sub(self.age()).filter(|remaining| !remaining.is_zero()) {
            tokio::time::sleep(remaining).await;
        }
    }
}

/// Returns a client whose requests fail after `timeout`. For a watch, the timeout covers only the response headers; kube's
/// watcher detects a stalled stream.
///
/// # Errors
/// Fails if the configuration is invalid.
pub fn client(
    config: Config,
    timeout: Duration,
    last_response_time: &LastResponseTime,
) -> Result<Client, kube::Error> {
    let last_response_time = last_response_time.clone();
    let timeout_layer =
        layer_fn(move |inner| TimeoutService { inner, timeout, last_response_time: last_response_time.clone() });
    Ok(ClientBuilder::try_from(config)?.with_layer(&timeout_layer).build())
}

/// Middleware that applies a timeout to each request.
struct TimeoutService<S> {
    inner: S,
    timeout: Duration,
    last_response_time: LastResponseTime,
}

impl<S, B> Service<Request<Body>> for TimeoutService<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
    S::Error: Into<BoxError>,
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Either<Full<Bytes>, B>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let pending = self.inner.call(request);
        let timeout = self.timeout;
        let last_response_time = self.last_response_time.clone();
        let exchange = async move {
            let (head, body) = pending.await.map_err(Into::<BoxError>::into)?.into_parts();
            let body = match is_watch {
                true => Either::Right(body),
                // Read the whole body here, so that the timeout covers it too.
                false => Either::Left(Full::new(body.collect().await.map_err(Into::<BoxError>::into)?.to_bytes())),
            };
            Ok::<_, BoxError>(Response::from_parts(head, body))
        };
        Box::pin(async move {
            let response =
                tokio::time::timeout(timeout, exchange).await.map_err(|_| RequestTimeout(timeout))??;
            // Only successes count, because an error may come from a proxy instead of the API server.
            if response.status().is_success() {
                last_response_time.record();
            }
            Ok(response)
        })
    }
}

/// Returns a readable message for an error. If the API server returned the error, that is the message of its `Status` object.
/// Otherwise it is the error's root cause.
#[must_use]
pub fn describe_error(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return match status.message.is_empty() {
            true => format!("the API server returned {} {}", status.code, status.reason),
            false => status.message.clone(),
        };
    }
    // The last error in the chain is the root cause, such as "connection refused".
    let mut cause = error.to_string();
    let mut source = error.source();
    while let Some(next) = source {
        cause = next.to_string();
        source = next.source();
    }
    cause
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use k8s_openapi::api::core::v1::Pod;
    use kube::Api;
    use kube::core::Status;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn request_on_an_unresponsive_connection_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // Accepts connections, but never responds.
        tokio::spawn(async move {
            let mut accepted = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                accepted.push(stream);
            }
        });
        let last_response_time = LastResponseTime::default();
        let client =
            client(Config::new(url.parse().unwrap()), Duration::from_millis(50), &last_response_time).unwrap();
        let pods: Api<Pod> = Api::namespaced(client, "default");
        let error = pods.get("demo-0").await.unwrap_err();
        assert_eq!(describe_error(&error), "the API server did not respond within 0.05 s");
        assert!(last_response_time.age() >= Duration::from_millis(50));
        last_response_time.wait_for_silence(Duration::from_millis(60)).await;
        assert!(last_response_time.age() >= Duration::from_millis(60));
    }

    #[test]
    fn describe_error_extracts_the_message_from_a_status() {
        let status = Status::failure("pods \"demo-0\" is forbidden", "Forbidden").with_code(403);
        assert_eq!(describe_error(&kube::Error::Api(status.boxed())), "pods \"demo-0\" is forbidden");
        let without_message = Status::failure("", "Timeout").with_code(504);
        assert_eq!(
            describe_error(&kube::Error::Api(without_message.boxed())),
            "the API server returned 504 Timeout"
        );
    }
}
