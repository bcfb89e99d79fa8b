//! Tests the algorithms of the `dynamo` crate against their definitions and against simple reference models. The tests form one
//! binary, so that they are linked once and run in parallel.

mod anti_entropy;
mod claim;
mod detector;
mod fuzz;
mod moves;
mod object_changes;
mod object_codec;
mod object_history;
mod object_laws;
mod object_scenarios;
mod old_objects;
mod preference;
mod protocol;
mod quorum;
mod slow_nodes;
mod token;
mod transaction;
