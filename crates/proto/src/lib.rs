//! The gRPC contracts of Annulus: types generated from `proto/annulus/v1/*.proto`, and their conversion to and from
//! the types of the `dynamo` crate.
#![forbid(unsafe_code)]

mod convert;
pub mod previous;

// `report` and `removal_report` extract the parts of a node's status that decide rebalancing and the node's removal, respectively.
pub use convert::{FieldError, removal_report, report, uuid_bytes, uuid_from};
/// The Protocol Buffers library that encodes the messages.
pub use prost;

/// Messages, clients and servers of the package `annulus.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic, unused_qualifications)]
pub mod v1 {
    tonic::include_proto!("annulus.v1");
}

/// The number of the protocol that this release speaks with nodes and with the operator. Each release that changes it adds one.
pub const PROTOCOL: u32 = 2;

/// Descriptors of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
