//! Generated gRPC code.
#![allow(missing_docs, clippy::all, clippy::too_many_lines, unused_qualifications)]

/// The part of etcd's API that the load generator uses.
pub mod etcd {
    tonic::include_proto!("etcdserverpb");
}
