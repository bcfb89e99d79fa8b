//! Checks the current public interface against the lists in `interface/`, which record the interface of all releases.
//!
//! Most lines name an item, such as a command or a flag. Such lines may be added, but never removed.
//!
//! A line `ITEM needs INPUT` is a *requirement*, such as a mandatory flag of a command. A requirement may be removed, but a released
//! item must not get a new one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Checks the list `name` against `offered`, the lines that describe the current interface. If the environment variable
/// `WRITE_RELEASED` is set, updates the list instead.
pub fn check_compatibility(name: &str, offered: &BTreeSet<String>) {
    let path = directory().join(name).with_extension("txt");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let (comments, listed): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.starts_with('#'));
    let (requirements, released): (BTreeSet<&str>, BTreeSet<&str>) =
        listed.iter().partition(|line| item_of_requirement(line).is_some());
    if std::env::var_os("WRITE_RELEASED").is_some() {
        let all: BTreeSet<&str> = released.into_iter().chain(offered.iter().map(String::as_str)).collect();
        let lines: Vec<&str> = comments.into_iter().chain(all).collect();
        return std::fs::write(&path, lines.join("\n") + "\n").expect("failed to write the list");
    }
    assert!(!released.is_empty(), "{} is empty", path.display());
    let removed: Vec<&&str> = released.iter().filter(|line| !offered.contains(**line)).collect();
    assert!(
        removed.is_empty(),
        "{} lists released items that no longer exist: {removed:#?}\nUsers rely on them. Keep accepting them, and document \
         their replacements. If one must go, turn its line into a comment with the reason, and explain it in CHANGELOG.md.",
        path.display()
    );
    // An item is either a whole line (`kubectl-annulus backup`), or the first word of a line that also gives a type (`spec.auth object`).
    let is_released =
        |item: &str| released.iter().any(|line| line.split(' ').next() == Some(item) || *line == item);
    let new_requirements: Vec<&String> = offered
        .iter()
        .filter(|line| !requirements.contains(line.as_str()) && item_of_requirement(line).is_some_and(is_released))
        .collect();
    assert!(
        new_requirements.is_empty(),
        "these inputs are newly required, which breaks existing users: {new_requirements:#?}"
    );
}

/// Returns `ITEM` if the line has the form `ITEM needs INPUT`.
fn item_of_requirement(line: &str) -> Option<&str> {
    line.split_once(" needs ").map(|(item, _)| item)
}

/// Returns the directory of the lists, which is found by searching upwards, because several packages include this file.
fn directory() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut directories = package.ancestors().map(|directory| directory.join("tests/released/interface"));
    directories.find(|directory| directory.exists()).expect("tests/released/interface is missing")
}
