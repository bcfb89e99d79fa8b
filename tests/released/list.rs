//! The lists in `interface/` record the public interface of all releases. Lines may be added, but never removed.
//!
//! A line `ITEM needs INPUT` records a required input. Such a line may be removed, but none may be added for an item that is already
//! listed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Checks that everything on a list is still offered. With `WRITE_RELEASED` set, adds the new entries to the list instead.
pub fn check_compatibility(name: &str, offered: &BTreeSet<String>) {
    let path = directory().join(name).with_extension("txt");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let (comments, listed): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.starts_with('#'));
    let (needed, released): (BTreeSet<&str>, BTreeSet<&str>) =
        listed.iter().partition(|line| dependent_item(line).is_some());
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
         their replacements. If one must go, turn its line into a comment with the reason, and explain it in docs/upgrade.md.",
        path.display()
    );
    let is_listed = |item: &str| released.iter().any(|line| line.split(' ').next() == Some(item) || *line == item);
    let new: Vec<&String> = offered
        .iter()
        .filter(|line| !needed.contains(line.as_str()) && dependent_item(line).is_some_and(is_listed))
        .collect();
    assert!(new.is_empty(), "these inputs are newly required, which breaks existing users: {new:#?}");
}

/// Returns `ITEM` if the line has the form `ITEM needs INPUT`.
fn dependent_item(line: &str) -> Option<&str> {
    line.split_once(" needs ").map(|(item, _)| item)
}

/// Returns the directory of the lists, from whichever package this file is compiled in.
fn directory() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut directories = package.ancestors().map(|directory| directory.join("tests/released/interface"));
    directories.find(|directory| directory.exists()).expect("tests/released/interface is missing")
}
