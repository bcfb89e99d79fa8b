//! The CRDTs in which old data levels store counters, sets and hashes.
//!
//! * `cells` holds the sets and hashes of data level 1, the level of clusters created by version 0.2.0 or earlier. A *cell* is
//!   one member or field. `update` applies writes to these sets and hashes.
//! * `tally` holds the counters of data levels 1 to 3, the levels of clusters created by version 0.4.0 or earlier.
//!
//! Raising the data level does not rewrite existing keys, so these formats must stay readable at every level: see
//! `docs/upgrade.md`. In addition, the internal sets that track loaded scripts are written as cells at every level.

pub(super) mod cells;
pub(super) mod tally;
mod update;
