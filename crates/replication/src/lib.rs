//! The replicated store of an Annulus node. It depends on no front end: the programs of transactions are opaque to it.
//!
//! The [`coordinator`] executes plain reads and writes, and [`transactions`] atomic ones. Both reach a key's replicas through
//! [`quorum`]: the local one is the [`replica`], and the others are [`peers`], connected with [`net`] and [`tls`]. A replica keeps its
//! data in [`storage`], and takes its time from [`clock`].
//!
//! [`ring_state`] holds the current ring, which assigns partitions to nodes. [`sync`] moves data to the assigned nodes, and repairs
//! replicas. [`timing`] has the times on which safety depends. [`tasks`] runs the background tasks.

pub mod clock;
pub mod coordinator;
pub mod invariant;
pub mod net;
pub mod peers;
pub mod quorum;
pub mod replica;
pub mod ring_state;
pub mod storage;
pub mod sync;
pub mod tasks;
pub mod ticker;
pub mod timing;
pub mod tls;
pub mod transactions;
