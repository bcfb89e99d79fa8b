//! Tests the choice of a source against backup directories in memory.

mod choice;
mod histories;
mod world;
