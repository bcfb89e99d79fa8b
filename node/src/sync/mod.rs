//! Moves data to the nodes that the ring assigns it to, and keeps replicas in sync.
//!
//! Apart from client requests and hints, data moves between nodes in only one way: a node [pulls](Puller) the data that it lacks
//! in some partitions from a peer. New replicas pull from the old ones ([`Filling`]), and replicas pull from each other
//! ([`AntiEntropy`]). A node with leftover data of a partition that it does not replicate asks the replicas to pull it
//! ([`Unlisted`]). Backups read the data that a node [exports](export()).

mod entropy;
mod export;
mod fill;
mod for_peers;
mod hinted;
mod limiter;
mod packed;
mod page;
mod pull;
mod snapshot;
mod span;
mod unlisted;

pub use entropy::{AntiEntropy, AntiEntropyView};
pub use export::{Exporting, export};
pub use fill::{Filling, FillingView, Move};
pub(crate) use for_peers::addressed;
pub use for_peers::{compare, pull, take};
pub use hinted::Delivery;
pub(crate) use page::wait_until_stored;
pub use page::{fetch_page, page};
pub use pull::{PullError, Pulled, Puller};
pub use snapshot::Snapshots;
pub use unlisted::Unlisted;
pub(crate) use unlisted::left;
