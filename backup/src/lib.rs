//! Backups of a cluster, and their way back.
//!
//! A backup is a folder of RDB files, which any Redis reads, and a [manifest](Manifest) that is written last. [`create()`] reads
//! each hash slot from as many holders as a read asks, merges what they say, and writes; [`restore()`] puts the keys of such a
//! folder, or of any `dump.rdb`, into a cluster. Where files are is a [`Folder`]: of a file system, or an object store's.
//!
//! The cluster is behind the trait [`Cluster`] and, to be written, behind [`KeyValue`](annulus_redis::store::KeyValue).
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
/// Authorities of public certificates: images of nodes have no files of them.
pub use webpki_root_certs::TLS_SERVER_ROOT_CERTS as PUBLIC_AUTHORITIES;
