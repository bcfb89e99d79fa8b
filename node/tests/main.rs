//! Tests of nodes and their components on real disks and sockets. All modules form one test binary, so that it is linked
//! only once and their tests run in parallel.
//!
//! `counting` tests a node's counts of its stored objects and hints. `front_ends` tests the servers that clients connect to.

mod counting;
mod front_ends;
mod multi_node;
mod storage;
