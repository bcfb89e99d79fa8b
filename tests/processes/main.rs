//! Tests of rings of real processes, of compatibility with releases, and of the documentation. They form one binary, so that they
//! are linked once and run in parallel.

mod architecture;
mod atomic;
mod backup;
mod dev;
mod follow;
mod from_redis;
mod full_disk;
mod functions;
mod import_cycles;
mod late;
mod memory;
mod messages;
mod reference;
#[path = "../released/mod.rs"]
mod released;
mod restart;
mod sidecar;
mod version;
mod waiting;
