//! Tests that run Annulus nodes as real processes, and checks of the source structure, the documentation and compatibility with
//! earlier releases. All modules form one test binary, so that they are linked once and run in parallel.

mod architecture;
mod atomic; // Transactions and scripts across hash slots.
mod backup;
mod backup_memory;
mod causality; // The order of writes in the recovery points of an archive.
mod dev; // The `annulus-node dev` command, which runs a local ring.
mod exec; // `EXEC`s that are large, contended or abandoned, or that list or flush a database.
mod expiry;
mod follow; // A standby cluster, which continuously restores another cluster's backups.
mod from_redis; // Migration from a Redis server.
mod full_disk;
mod functions;
mod histories; // Backup directories with the data of several clusters, or with damage.
mod import_cycles;
mod large_elements; // Collections whose elements are near the size limit.
mod large_objects; // Keys with many large siblings.
mod large_values; // Bitmaps, Bloom filters, HyperLogLogs and JSON documents at the size limits.
mod late; // Requests that a node receives while paused, and executes when it resumes.
mod long_transactions;
mod memory;
mod messages; // Pub/sub and cache invalidation messages.
mod open_files;
mod pipelines;
mod point_in_time; // The continuous archive.
mod rdb_files; // Imports of the files that Redis writes.
mod reference; // The pages in `docs/reference`, and links in the documentation.
#[path = "../released/mod.rs"]
mod released; // Compatibility with earlier releases.
mod restart;
mod resumption; // How `make test-all` resumes.
mod selection; // The make targets of ignored tests.
mod sidecar;
mod skipped_keys; // Restores of keys that cannot be stored.
mod standby; // Backups that a standby must not or cannot apply.
mod tenants;
mod threads; // Programs that cannot start threads for a while.
mod to_redis; // Migration to a Redis server.
mod undo; // Restores of selected keys into a running ring.
mod version;
mod waiting; // Clients in blocking commands.
