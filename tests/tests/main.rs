//! Rings of real processes, what was released, and what is written down. One program, so that they are linked once and run side by side.

mod architecture;
mod atomic;
mod backup;
mod dev;
mod follow;
mod from_redis;
mod full_disk;
mod functions;
mod late;
mod memory;
mod messages;
mod reference;
#[path = "../released/mod.rs"]
mod released;
mod restart;
mod sidecar;
mod waiting;
