//! Checks that no node receives the name of a command that the previous release lacks.

use crate::catalogue::table::COMMANDS;

const RELEASED: &str = include_str!("../../../../tests/released/interface/nodes.txt");

/// An older leader would reply "unknown command", and would reject a user whose rules name the command.
#[test]
fn previous_release_knows_every_command() {
    let is_released = |name: &str| RELEASED.lines().any(|line| line.strip_prefix("command ") == Some(name));
    let newer = Vec::from_iter(COMMANDS.iter().map(|spec| spec.name).filter(|name| !is_released(name)));
    assert!(newer.is_empty(), "keep {newer:?} from nodes of the previous release, and then exempt them here");
}
