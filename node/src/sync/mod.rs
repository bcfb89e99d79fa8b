//! Getting data to where the ring says it belongs, and keeping replicas equal.
//!
//! There is one way in which data gets from node to node besides requests of clients: a node [pulls](Puller) what a peer has
//! of some partitions and it has not. New holders pull from the old ones ([`Filling`]), holders from each other
//! ([`AntiEntropy`]), and holders from a node that has what no list names it for, when that asks them to ([`Unlisted`]).
//! Only hints are delivered otherwise. Backups read what a node [exports](export()).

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
