//! The background tasks of a replica.

mod checkpointer;
mod key_log;
mod live_data;

pub use checkpointer::{run_checkpointer, save_counters};
pub use key_log::run_key_log_trimmer;
pub use live_data::run_live_data_reporter;
