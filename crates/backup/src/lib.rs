//! Backup and restore of a cluster.
//!
//! A backup is a directory of RDB files, which Redis can load, and a [manifest](Manifest) that is written last. The directory is in
//! a file system or an object store: see [`Location`]. [`create()`] reads each hash slot from a read quorum of replicas, merges
//! their data, and writes the files. [`restore()`] writes the keys from a backup, or from any `dump.rdb`, into a cluster.
//!
//! A continuous [`archive`] stores every change within seconds, and can be restored to any point in time.
//!
//! A backup reads the cluster through the trait [`Cluster`], and a restore writes to it through
//! [`KeyValue`](annulus_redis::store::KeyValue).
#![forbid(unsafe_code)]

pub mod archive;
mod catalog;
mod choice;
mod cleanup;
mod cluster;
mod create;
// Takes one snapshot on each node, such that together they contain no partial transaction.
mod cut;
// Reassembles large collections, which are stored as several keys.
mod deferred;
mod encryption;
mod error;
mod existing_keys;
mod export;
mod fence;
mod file;
mod history;
mod lineage;
mod loader;
mod location;
mod manifest;
// The record, stored in a cluster, of the latest restore into it.
mod marker;
mod merge;
mod progress;
mod promotion;
mod rate_limiter;
mod rdb_restore;
mod reader;
mod replicas;
mod restore;
mod retention;
mod retry;
mod selection;
mod skipped;
mod snapshots;
mod sorter;
// Finds the source that a restore reads.
mod source;
// Opens the object store for a URL.
mod stores;
mod undo;

pub use cluster::{Cluster, MemberStatus, Pages, SnapshotStep, StepReply};
pub use create::{Options, create};
pub use encryption::{Identity, Recipient};
pub use error::Error;
pub use export::export;
pub use file::DataFile;
pub use lineage::Lineage;
pub use location::Location;
pub use manifest::{Manifest, backups, default_name, verify};
pub use marker::{ReplayState, RestoreMarker, read_marker, write_marker};
pub use progress::{ArchiveReport, BaseReport, DatabasePlan, Phase, Progress, Report};
pub use restore::{restore, wait_for_all_members};
pub use retention::Retention;
pub use skipped::{LOGGED_KEYS_MAX, Skipped};
pub use snapshots::Cut;
pub use source::RestoreOptions;
/// Root certificates of the public CAs. They are embedded because the node image has no CA bundle.
pub use webpki_root_certs::TLS_SERVER_ROOT_CERTS as PUBLIC_ROOT_CERTIFICATES;
