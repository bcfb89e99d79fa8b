//! Parses `RUST_LOG`. A log target is a module path, so aliases keep existing filters working when a module moves.

use tracing_subscriber::filter::{ParseError, Targets};

/// Prefixes of the targets in earlier versions, each with the prefix that it also selects. Later entries also apply to those.
const ALIASES: &[(&str, &str)] = &[
    ("annulus_node", "annulus_replication"),
    ("annulus_node::", "annulus_node::subcommands::"),
    ("annulus_node::tombstones", "annulus_node::reclamation"),
    ("annulus_replication::coordinator", "annulus_replication::transactions"),
    ("annulus_replication::coordinator::slot", "annulus_replication::transactions"),
    ("annulus_replication::replica::checkpoint", "annulus_replication::replica::maintenance::checkpointer"),
    ("annulus_replication::replica::key_log", "annulus_replication::replica::maintenance::key_log"),
    ("annulus_replication::replica::index", "annulus_replication::replica::data::reindex"),
];

/// Parses a filter such as `info,annulus_node::peers=debug`. A target that the filter names overrides an alias for that target.
///
/// # Errors
/// Fails if the filter is malformed.
pub fn parse(filter: &str) -> Result<Targets, ParseError> {
    let mut targets: Targets = filter.parse()?;
    for (old, new) in ALIASES {
        let aliases = targets
            .iter()
            .filter_map(|(target, level)| Some((format!("{new}{}", target.strip_prefix(old)?), level)));
        let aliases: Vec<_> =
            aliases.filter(|(alias, _)| targets.iter().all(|(target, _)| target != alias)).collect();
        targets = targets.with_targets(aliases);
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn filters_select_modules_that_have_moved() {
        for (filter, target, is_enabled) in [
            ("annulus_node=debug", "annulus_node::node", true),
            ("annulus_node=debug", "annulus_replication::sync::fill", true),
            ("info,annulus_node::peers=debug", "annulus_replication::peers::client", true),
            ("info,annulus_node::peers=debug", "annulus_replication::sync", false),
            ("debug,annulus_node::peers=off", "annulus_replication::peers", false),
            ("annulus_node=debug,annulus_replication=info", "annulus_replication::peers", false),
            ("annulus_node::tombstones=debug", "annulus_node::reclamation::evict", true),
            ("annulus_node::dev=debug", "annulus_node::subcommands::dev::supervisor", true),
            ("annulus_node::coordinator::slot=debug", "annulus_replication::transactions::undecided", true),
            ("annulus_replication::coordinator=debug", "annulus_replication::transactions::undecided", true),
        ] {
            assert_eq!(
                parse(filter).unwrap().would_enable(target, &Level::DEBUG),
                is_enabled,
                "{filter}: {target}"
            );
        }
    }
}
