//! Backup and restore of a cluster.
//!
//! A backup is a directory of RDB files, which Redis can load, and a [manifest](Manifest) that is written last. [`create()`]
//! reads each hash slot from a read quorum of replicas, merges their data, and writes the files. [`restore()`] writes the keys
//! from such a directory, or from any `dump.rdb`, into a cluster. A [`Folder`] is a location in a file system or an object store.
//!
//! The cluster is read through the trait [`Cluster`], and written through [`KeyValue`](annulus_redis::store::KeyValue).
#![forbid(unsafe_code)]

mod cluster;
mod create;
mod cut;
mod encryption;
mod error;
mod file;
mod fill;
mod folder;
mod follow;
mod holders;
mod keep;
mod large;
mod manifest;
mod merge;
mod note;
mod pace;
mod present;
mod progress;
mod reader;
mod restore;
mod stores;
mod under_way;

pub use cluster::{Cluster, MemberStatus, Pages, SnapshotStep};
pub use create::{Options, create};
pub use cut::Cut;
pub use encryption::{Identity, Recipient};
pub use error::Error;
pub use folder::Folder;
pub use keep::Keep;
pub use manifest::{DataFile, Manifest, backups, name_at, verify};
pub use note::{Note, noted, write_note};
pub use progress::{Phase, Progress, Report};
pub use restore::{RestoreOptions, restore, wait_for_all};
/// Root certificates of the public CAs. They are embedded because the node image has no CA bundle.
pub use webpki_root_certs::TLS_SERVER_ROOT_CERTS as PUBLIC_AUTHORITIES;
