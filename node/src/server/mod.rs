//! The front ends other than RESP: gRPC and HTTP.

mod auth;
pub mod grpc;
pub mod http;
mod limited_connection;
pub mod metrics;

pub use metrics::Metrics;
