//! Tests of nodes and their components on real disks and sockets. They form one binary, so that they are linked once and run in
//! parallel.

mod counting;
mod front_ends;
mod multi_node;
mod storage;
