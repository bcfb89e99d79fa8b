//! Deterministic simulation of whole Annulus clusters.
//!
//! A seed determines everything: the cluster, the clients' requests, network delays and losses, crashes, power losses, clocks and
//! scaling. The nodes run the production code in one thread, on simulated sockets and disks. The same seed reproduces a run
//! bit for bit. This crate's `README.md` describes the main modules.

pub mod anti_entropy;
pub mod archive;
pub mod check;
pub mod client;
pub mod clock_steps;
pub mod copies;
pub mod disk;
pub mod expiry;
pub mod fault_injection;
pub mod freshness;
pub mod history;
pub mod host;
pub mod links;
pub mod marks;
pub mod metadata_size;
pub mod nemesis;
pub mod network;
pub mod operator;
pub mod oracle;
pub mod planted;
pub mod refusals;
pub mod resp;
pub mod scenario;
pub mod scheduler;
pub mod scripted;
pub mod shared;
pub mod shown;
pub mod sockets;
pub mod subscribers;
pub mod trace;
pub mod transactions;
pub mod updates;
pub mod world;
