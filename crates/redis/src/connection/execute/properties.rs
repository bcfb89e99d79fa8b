//! Records how each command is planned, ordered and divided. Most of these properties follow from a command's group or access, so
//! a new command would otherwise get them unnoticed.

use super::batches::is_divisible;
use super::plan::plan;
use crate::catalogue::table::COMMANDS;
use crate::config::PipelineOrder;
use crate::connection::order::KeyScheduler;
use crate::connection::sequence::{can_run_in_program, is_ordered, is_transaction};
use crate::state::command::{Command, KeyFootprint};
use std::fmt::Write;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/connection/execute/properties.txt");
const HEADER: &str = "\
# Each command with the fewest arguments `1` that name a key: its plan, its access, and what it waits for on its connection. Then:
#   transaction  it is not a plain write
#   ordered      it waits for all earlier commands of its connection
#   mergeable    it may share a program with the ordered commands around it
#   batchable    it may share a transaction with pipelined commands on the same key
#   remote       a replica may execute it for a node that is not one
#   divisible    it is split into several transactions if it is too large for one
";

fn describe(command: &Command) -> String {
    let Command { spec, plan, arguments, .. } = command;
    let waits_for = match KeyScheduler::default().footprint(spec, arguments) {
        KeyFootprint::Empty => "nothing",
        KeyFootprint::One(_) | KeyFootprint::Many(_) => "keys",
        KeyFootprint::Declared(_) => "declared",
        KeyFootprint::Channel(_) => "channel",
        KeyFootprint::All => "all",
    };
    let flags = [
        ("transaction", is_transaction(command)),
        ("ordered", is_ordered(command, PipelineOrder::Connection)),
        ("mergeable", can_run_in_program(command)),
        ("batchable", spec.is_batchable()),
        ("remote", spec.is_single_key_read()),
        ("divisible", is_divisible(spec.id)),
    ];
    let flags =
        flags.iter().filter(|(_, applies)| *applies).fold(String::new(), |all, (flag, _)| all + " " + flag);
    format!("{} {plan:?} {:?} {waits_for}{flags}", spec.name, spec.access)
}

#[test]
fn commands_have_their_recorded_properties() {
    let mut actual = String::from(HEADER);
    for spec in COMMANDS {
        let with_arguments = |count| Command::parse(&(spec.name.to_owned() + &" 1".repeat(count)));
        let fewest = usize::try_from(spec.arity.unsigned_abs()).unwrap() - 1;
        let has_key = |command: &Command| spec.keys_of(&command.arguments).next().is_some();
        let mut command =
            (fewest..fewest + 3).map(with_arguments).find(has_key).unwrap_or_else(|| with_arguments(fewest));
        command.plan = plan(spec, &command.arguments);
        writeln!(actual, "{}", describe(&command)).unwrap();
    }
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        std::fs::write(FILE, &actual).unwrap();
    }
    let recorded = std::fs::read_to_string(FILE).unwrap();
    let changed = Vec::from_iter(actual.lines().filter(|line| !recorded.lines().any(|known| known == *line)));
    assert!(actual == recorded, "if these properties are intended, run `make reference`: {changed:#?}");
}
