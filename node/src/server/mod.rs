//! The gRPC and HTTP front ends, and the adapter for the connections of the Redis front end.

mod auth;
pub mod grpc;
pub mod http;
mod limited_connection;
pub mod metrics;
pub(crate) mod resp;

pub use metrics::Metrics;
