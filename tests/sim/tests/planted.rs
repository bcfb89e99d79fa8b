//! Checks that `planted.toml` still fits the sources, without building the copy.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use annulus_sim::fault_injection::BUGS;
use annulus_sim::planted::edited_files;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// Returns the names that follow each `call("` in the text.
fn names<'a>(text: &'a str, call: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(call).skip(1).filter_map(|rest| Some(rest.strip_prefix("(\"")?.split_once('"')?.0))
}

#[test]
fn edits_match_and_plant_exactly_the_listed_bugs() {
    let edited = edited_files(Path::new("../..")).unwrap();
    let simulator = [include_str!("../src/shared.rs"), include_str!("../src/operator.rs")];
    let planted = edited.values().flat_map(|text| names(text, "planted"));
    let planted =
        BTreeSet::from_iter(planted.chain(simulator.into_iter().flat_map(|text| names(text, "is_enabled"))));
    let with_tests = include_str!("../planted.txt").lines().filter(|line| !line.starts_with('#'));
    let listed = BTreeSet::from_iter(
        BUGS.iter().map(|bug| bug.name).chain(with_tests.filter_map(|line| Some(line.split_once(' ')?.0))),
    );
    assert_eq!(Vec::from_iter(planted.symmetric_difference(&listed)), Vec::<&&str>::new());
}

#[test]
fn production_code_mentions_no_planted_bug() {
    let arguments = [
        "-rniE",
        "planted|fault_injection|deliberate bug",
        "--include=*.rs",
        "--include=*.toml",
        "--exclude-dir=tests",
    ];
    let found = Command::new("grep")
        .args(arguments)
        .args(["crates", "node", "operator"])
        .current_dir("../..")
        .output()
        .unwrap();
    assert_eq!(found.status.code(), Some(1), "{}", String::from_utf8_lossy(&found.stdout));
}
