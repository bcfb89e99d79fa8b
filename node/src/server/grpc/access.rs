//! Authentication and authorization of gRPC requests.
//!
//! Each request carries its credentials in the metadata `authorization: Basic base64(user:password)`. A request is allowed if its
//! user may execute the equivalent RESP command.

use super::connection::Client;
use super::status::Failure;
use crate::server::auth;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::{Acl, User};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

/// Authenticates each request before its message is read.
#[derive(Clone)]
pub(super) struct Authentication {
    acl: Arc<Acl>,
    metrics: Arc<FrontEndMetrics>,
}

impl Authentication {
    pub(super) fn new(acl: Arc<Acl>, metrics: Arc<FrontEndMetrics>) -> Self {
        Self { acl, metrics }
    }
}

impl Interceptor for Authentication {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let authorization = request.metadata().get("authorization").map(|value| value.as_bytes());
        let client = request.extensions().get::<Client>();
        let remote_address = client.and_then(|client| client.address);
        let login = auth::authenticate(&self.acl, &self.metrics.audit, "grpc", remote_address, authorization);
        let login = login.ok_or_else(|| {
            Failure::refused(
                Code::Unauthenticated,
                "invalid username or password, or too many failed attempts from this address; send the metadata \
                 'authorization: Basic base64(user:password)'",
            )
        })?;
        if let Some(client) = client {
            // Mark the connection as authenticated, so that the connection limiter never closes it in favor of a new one.
            client.permit.log_in();
        }
        login.commands.fetch_add(1, Relaxed);
        request.extensions_mut().insert(Caller(login.user));
        Ok(request)
    }
}

/// The user of a request.
#[derive(Clone)]
pub(super) struct Caller(Arc<User>);

impl Caller {
    /// Returns the user that [`Authentication`] has attached to the request.
    pub(super) fn from_request<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get::<Self>().cloned();
        caller.ok_or_else(|| Status::unauthenticated("the request has no user"))
    }

    pub(super) fn name(&self) -> &str {
        self.0.name()
    }

    /// Checks that the user may execute this RESP command.
    pub(super) fn authorize(&self, command: &[Bytes]) -> Result<(), Failure> {
        self.0.authorize(command).map_err(|message| Failure::refused(Code::PermissionDenied, message))
    }
}
