//! The subcommands of `annulus-node`. They are part of the binary, not of the library.

#[cfg(feature = "backup")]
pub mod backup;
pub mod convert_rdb;
#[cfg(feature = "backup")]
pub mod copy;
pub mod dev;
#[cfg(feature = "backup")]
mod progress_server;
pub mod serve;
pub mod sidecar;
