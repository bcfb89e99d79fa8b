//! Checks that a binary's command line stays compatible with all releases. The interface is described as one line of text for each
//! subcommand, flag, value and environment variable, and `list.rs` compares those lines with the ones recorded in `interface/`.
//!
//! Each binary includes this file in its own tests, to inspect its `clap` definition. Parsing `--help` would miss the hidden flags.

#[path = "list.rs"]
mod list;

use clap::{Arg, Command};
use std::collections::BTreeSet;

/// Checks that the subcommands, flags, values and environment variables of all releases are still accepted.
pub fn check_compatibility(mut program: Command) {
    program.build();
    let mut lines = BTreeSet::new();
    describe(&mut lines, program.get_name(), &program);
    list::check_compatibility(program.get_name(), &lines);
}

/// Adds the lines for a command and its subcommands. `invocation` is the program name, followed by any subcommand names.
fn describe(lines: &mut BTreeSet<String>, invocation: &str, command: &Command) {
    lines.insert(invocation.to_owned());
    command.get_arguments().for_each(|argument| describe_argument(lines, invocation, argument));
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in std::iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            describe(lines, &format!("{invocation} {name}"), subcommand);
        }
    }
}

fn describe_argument(lines: &mut BTreeSet<String>, invocation: &str, argument: &Arg) {
    let placeholder = if argument.get_action().takes_values() { " VALUE" } else { "" };
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
    let mut names: Vec<String> = long.map(|name| format!("--{name}")).collect();
    names.extend(argument.get_short().map(|letter| format!("-{letter}")));
    if names.is_empty() {
        names.push(format!("<{}>", argument.get_id()));
    }
    lines.extend(names.iter().map(|name| format!("{invocation} {name}{placeholder}")));
    lines.extend(argument.get_env().map(|variable| format!("{invocation} ${}", variable.display())));
    let values = if placeholder.is_empty() { Vec::new() } else { argument.get_possible_values() };
    for value in &values {
        lines.extend(value.get_name_and_aliases().map(|value| format!("{invocation} {} {value}", names[0])));
    }
    if argument.is_required_set() {
        lines.insert(format!("{invocation} needs {}", names[0]));
    }
}
