//! Checks that `tests/runner/ignored.sh` can find each ignored test, so that none is left out of every make target by mistake.

use anyhow::{Context, ensure};
use std::collections::BTreeSet;
use std::process::Command;

/// The reasons of the ignored functions that are not meant to run as tests.
const NOT_TESTS: [&str; 3] =
    ["prints measurements", "writes a fixture once", "run by other tests as a child process"];

fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn each_ignored_test_names_its_make_target_and_has_a_unique_name() -> anyhow::Result<()> {
    let makefile = std::fs::read_to_string("../Makefile")?;
    let search = ["-rh", "--include=*.rs", "--exclude-dir=target", r"^ *#\[ignore", ".."];
    let attributes = output_of(Command::new("grep").args(search))?;
    let mut targets = Vec::new();
    for attribute in attributes.lines().filter(|line| !NOT_TESTS.iter().any(|reason| line.contains(reason))) {
        let target = attribute.split_once(": make ").and_then(|(_, rest)| rest.strip_suffix("\"]"));
        let target = target.with_context(|| format!("{attribute} does not end with `: make TARGET`"))?;
        ensure!(makefile.contains(&format!("\n{target}: ##")), "{attribute} names an unknown target");
        targets.push(target);
    }
    let selected = output_of(Command::new("runner/ignored.sh").args(BTreeSet::from_iter(&targets)))?;
    let mut names = BTreeSet::new();
    for name in selected.lines() {
        ensure!(names.insert(name), "two ignored tests are named {name}");
    }
    assert_eq!(names.len(), targets.len(), "ignored.sh misses some tests");
    Ok(())
}
