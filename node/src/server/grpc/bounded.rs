//! Requests and replies of gRPC in the memory that all clients share, by the rules that RESP has: each connection may hold a
//! part of what is free, and whoever holds nothing one reply.
//!
//! A request counts from its first byte until its reply is begun, and each part of a reply until the socket has taken it:
//! HTTP/2 keeps what a slow client has yet to take. A read for whose reply there is no room waits; what does not fit is
//! refused, and nothing is written. A connection that does not read its replies is closed when others need the memory.

use super::connection::Client;
use super::service;
use annulus_proto::v1::key_value_server::KeyValueServer;
use annulus_redis::clients::memory::{Account, Held, Memory};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

const FULL: &str = "clients hold all memory there is for them; nothing was written, try again later";
/// Methods whose replies are small.
const WRITES: [&str; 2] = ["Put", "Delete"];
/// While a read is under way its reply may be here as often as this: its own replica's and another's.
const COPIES: usize = 2;
/// A read that has memory for its reply is not refused for a request of up to this size, in bytes.
const READ_REQUEST_BYTES: usize = 4 << 10;
/// How often a read that waits for room looks whether there is any.
const LOOK_PAUSE: Duration = Duration::from_millis(5);

/// `annulus.v1.KeyValue`, whose requests and replies are counted.
#[derive(Clone)]
pub(super) struct Bounded {
    inner: KeyValueServer<service::Service>,
    memory: Arc<Memory>,
    /// How long a read waits for room.
    wait_max: Duration,
}

impl Bounded {
    pub(super) fn new(inner: KeyValueServer<service::Service>, memory: Arc<Memory>, wait_max: Duration) -> Self {
        Self { inner, memory, wait_max }
    }
}

impl NamedService for Bounded {
    const NAME: &'static str = KeyValueServer::<service::Service>::NAME;
}

impl Service<http::Request<Body>> for Bounded {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut inner = self.inner.clone();
        let account = request.extensions().get::<Client>().map(|client| client.account.clone());
        let account = account.unwrap_or_else(|| Arc::new(Account::new(self.memory.clone())));
        let wait_max = self.wait_max;
        Box::pin(async move {
            let writes = request.uri().path().rsplit('/').next().is_some_and(|method| WRITES.contains(&method));
            let held = if writes { Some(Held::new(&account, 0)) } else { room(&account, wait_max).await };
            let Some(held) = held.map(Arc::new) else {
                return Ok(Status::resource_exhausted(FULL).into_http());
            };
            let admitted_bytes = if writes { 0 } else { READ_REQUEST_BYTES };
            let mut request = request.map(|body| Body::new(Received { body, held: held.clone(), admitted_bytes }));
            // What answers it adds what it gathers.
            request.extensions_mut().insert(held.clone());
            Ok(inner.call(request).await?.map(|body| Body::new(Sent { body, held })))
        })
    }
}

/// Room for the reply that a read will probably have.
async fn room(account: &Arc<Account>, wait_max: Duration) -> Option<Held> {
    let since = Instant::now();
    loop {
        let expected = account.memory().expected_bytes() * COPIES;
        if account.has_room(expected) {
            return Some(Held::new(account, expected));
        }
        if since.elapsed() >= wait_max {
            return None;
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// The message of a request.
struct Received {
    body: Body,
    held: Arc<Held>,
    /// How much more of it is accepted without a check.
    admitted_bytes: usize,
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            if data.len() > self.admitted_bytes && !self.held.account().has_room_for_request(data.len()) {
                return Poll::Ready(Some(Err(Status::resource_exhausted(FULL))));
            }
            self.admitted_bytes = self.admitted_bytes.saturating_sub(data.len());
            self.held.add(data.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A reply. From its first part on only what the client has yet to take is held.
struct Sent {
    body: Body,
    held: Arc<Held>,
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let counted = |data: Bytes| {
            let account = self.held.account();
            account.memory().replied(data.len());
            let held = Held::new(account, data.len());
            self.held.clear();
            account.change_unread(0, data.len());
            Bytes::from_owner(Untaken { data, held })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Part of a reply that the client has yet to take.
struct Untaken {
    data: Bytes,
    held: Held,
}

impl Drop for Untaken {
    fn drop(&mut self) {
        self.held.account().change_unread(self.data.len(), 0);
    }
}

impl AsRef<[u8]> for Untaken {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
