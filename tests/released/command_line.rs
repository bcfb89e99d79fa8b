//! Lists the command-line interface of a binary. Included in each binary's own tests, because some flags are hidden.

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

fn describe(lines: &mut BTreeSet<String>, path: &str, command: &Command) {
    lines.insert(path.to_owned());
    command.get_arguments().for_each(|argument| describe_argument(lines, path, argument));
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in std::iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            describe(lines, &format!("{path} {name}"), subcommand);
        }
    }
}

fn describe_argument(lines: &mut BTreeSet<String>, path: &str, argument: &Arg) {
    let value = if argument.get_action().takes_values() { " VALUE" } else { "" };
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
    let mut names: Vec<String> = long.map(|name| format!("--{name}")).collect();
    names.extend(argument.get_short().map(|letter| format!("-{letter}")));
    if names.is_empty() {
        names.push(format!("<{}>", argument.get_id()));
    }
    lines.extend(names.iter().map(|name| format!("{path} {name}{value}")));
    lines.extend(argument.get_env().map(|variable| format!("{path} ${}", variable.display())));
    let values = if value.is_empty() { Vec::new() } else { argument.get_possible_values() };
    for value in &values {
        lines.extend(value.get_name_and_aliases().map(|value| format!("{path} {} {value}", names[0])));
    }
    if argument.is_required_set() {
        lines.insert(format!("{path} needs {}", names[0]));
    }
}
