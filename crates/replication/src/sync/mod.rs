//! Moves data to the nodes that the ring assigns it to, and keeps replicas in sync.
//!
//! Apart from client requests and hints, data moves between nodes in only one way: a node [pulls](Puller) the data that it lacks
//! from a peer. New replicas pull from the old ones ([`PartitionCopier`]), and replicas pull from each other ([`AntiEntropy`]). If
//! a node still has data of a partition that it does not replicate, it asks the replicas to pull that data ([`Handover`]).
//!
//! This module also delivers hints ([`HintedHandoff`]), serves client scans one page of keys at a time ([`serve_page`]), and streams
//! a node's data to backups ([`serve_export`]).
//!
//! Among the submodules, `fill` copies partitions to new replicas, `limiter` limits the rate of copying, `packed` encodes a page of
//! data as one buffer, and `span` defines the ranges of Merkle tree leaves that two nodes compare.

mod anti_entropy;
mod archive;
mod export;
mod fill;
mod handlers;
mod handover;
mod hinted;
mod limiter;
mod local_hashes;
mod packed;
mod page;
mod pull;
mod snapshot;
mod span;
mod takers;

pub use anti_entropy::{AntiEntropy, AntiEntropyStats};
pub use archive::unpack_objects;
pub use export::{ExportReader, serve_export};
pub use fill::{CopyProgress, Move, PartitionCopier};
pub use handlers::{ring_for_request, serve_compare, serve_pull, serve_take};
pub use handover::{Handover, Leftovers};
pub use hinted::HintedHandoff;
pub use page::serve_page;
pub(crate) use page::wait_until_stored;
pub(crate) use page::{PageError, fetch_page, read_page};
pub use pull::{PullError, Pulled, Puller};
pub use snapshot::Snapshots;
