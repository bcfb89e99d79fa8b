//! Checks that no node receives the name of a command that its release lacks.

use super::program::RunOptions;
use super::snapshot_store::SnapshotStore;
use crate::catalogue::table::{COMMANDS, Id, Spec};
use crate::commands::legacy::check_level;
use crate::store::Snapshot;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, WriteContext};
use dynamo::ring::DATA_LEVEL_5;
use std::collections::HashMap;
use std::sync::Arc;

/// Commands that need no data level, because neither a transaction nor a script sends them to another node.
const NEVER_FORWARDED: &[Id] = &[Id::Hotkeys];

const RELEASED: &str = include_str!("../../../../tests/released/interface/nodes.txt");
const RELEASED_AT_LEVEL_6: &str = include_str!("../../../../tests/released/interface/nodes-level-6.txt");
const UPGRADE_GUIDE: &str = include_str!("../../../../docs/upgrade.md");

/// Returns the highest data level at which a ring may have nodes of an earlier release.
fn released_level_max() -> u32 {
    let releases = UPGRADE_GUIDE.lines().filter(|line| line.ends_with("| yes |"));
    releases.map(|row| row.split('|').nth(3).unwrap().trim().parse().unwrap()).max().unwrap()
}

/// Returns each command that an earlier release lacks, with the highest data level at which such a release runs.
fn newer_commands() -> impl Iterator<Item = (&'static Spec, u32)> {
    COMMANDS.iter().filter_map(|spec| {
        let is_in = |list: &str| list.lines().any(|line| line.strip_prefix("command ") == Some(spec.name));
        if is_in(RELEASED) {
            None
        } else if is_in(RELEASED_AT_LEVEL_6) {
            Some((spec, DATA_LEVEL_5))
        } else {
            Some((spec, released_level_max()))
        }
    })
}

fn store_at(level: u32) -> SnapshotStore {
    let actor = Actor { incarnation: 0, birth: 0 };
    let write_context = WriteContext { actor, timestamp: Hlc(0), now_ms: 0, level };
    let snapshot = Snapshot { objects: Arc::new(HashMap::<Bytes, Object>::new()), slot: None, write_context };
    SnapshotStore::new(Arc::default(), /* memory */ None, &snapshot, RunOptions::default())
}

#[test]
fn command_is_rejected_while_an_older_node_may_lead() {
    for (spec, level) in newer_commands().filter(|(spec, _)| !NEVER_FORWARDED.contains(&spec.id)) {
        let arguments = vec![Bytes::from("1"); usize::try_from(spec.arity.abs()).unwrap()];
        assert!(
            check_level(&store_at(level), spec, &arguments).is_err(),
            "at data level {level}, an older leader would reply \"unknown command\" to `{}`: make `check_level` require a higher \
             level, or list the command in NEVER_FORWARDED",
            spec.name
        );
    }
}

#[test]
fn permissions_for_an_older_node_omit_the_command() {
    for (spec, level) in newer_commands() {
        let mut user = User::without_permissions(String::from("app"));
        let rule = format!("+{}", spec.name);
        user.apply(&rule).unwrap();
        assert!(
            user.to_acl_line_at(level).split(' ').all(|word| word != rule),
            "at data level {level}, an older leader would reject a user with the rule `{rule}`: omit it in `to_acl_line_at`"
        );
    }
}
