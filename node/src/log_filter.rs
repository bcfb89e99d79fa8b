//! Parses `RUST_LOG`. A log target is a module path, so aliases keep existing filters working when a module moves.

use tracing_subscriber::filter::{ParseError, Targets};

/// Prefixes of the targets in version 0.7.0, each with the prefix that it also selects.
const ALIASES: &[(&str, &str)] = &[
    ("annulus_node", "annulus_replication"),
    ("annulus_node::", "annulus_node::subcommands::"),
    ("annulus_node::tombstones", "annulus_node::reclamation"),
];

/// Parses a filter such as `info,annulus_node::peers=debug`. A target that the filter names overrides an alias for that target.
///
/// # Errors
/// Fails if the filter is malformed.
pub fn parse(filter: &str) -> Result<Targets, ParseError> {
    let named: Targets = filter.parse()?;
    let aliases = named.iter().flat_map(|(target, level)| {
        ALIASES.iter().filter_map(move |(old, new)| Some((format!("{new}{}", target.strip_prefix(old)?), level)))
    });
    let aliases = aliases.filter(|(alias, _)| named.iter().all(|(target, _)| target != alias));
    Ok(named.clone().with_targets(aliases))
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
        ] {
            assert_eq!(
                parse(filter).unwrap().would_enable(target, &Level::DEBUG),
                is_enabled,
                "{filter}: {target}"
            );
        }
    }
}
