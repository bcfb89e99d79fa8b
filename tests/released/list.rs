//! The lists in `interface/` record the public interface of all releases. Lines may be added, but never removed.
//!
//! A line `THING needs OTHER` records a required input. Such a line may be removed, but none may be added for a thing that is
//! already listed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Checks that everything on a list is still offered. With `WRITE_RELEASED` set, adds the new entries to the list instead.
pub fn keep(name: &str, offered: &BTreeSet<String>) {
    let path = folder().join(name).with_extension("txt");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let (comments, listed): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.starts_with('#'));
    let (needed, released): (BTreeSet<&str>, BTreeSet<&str>) =
        listed.iter().partition(|line| need(line).is_some());
    if std::env::var_os("WRITE_RELEASED").is_some() {
        let all: BTreeSet<&str> = released.into_iter().chain(offered.iter().map(String::as_str)).collect();
        let lines: Vec<&str> = comments.into_iter().chain(all).collect();
        return std::fs::write(&path, lines.join("\n") + "\n").expect("the list can be written");
    }
    assert!(!released.is_empty(), "{} is empty", path.display());
    let gone: Vec<&&str> = released.iter().filter(|line| !offered.contains(**line)).collect();
    assert!(
        gone.is_empty(),
        "{} lists what a release offers, and this is gone: {gone:#?}\nPrograms of users rely on it; accept it still, and \
         say what replaces it. What cannot be kept becomes a comment there, with why, and is explained in docs/upgrade.md.",
        path.display()
    );
    let is_listed =
        |thing: &str| released.iter().any(|line| line.split(' ').next() == Some(thing) || *line == thing);
    let new: Vec<&String> = offered
        .iter()
        .filter(|line| !needed.contains(line.as_str()) && need(line).is_some_and(is_listed))
        .collect();
    assert!(new.is_empty(), "programs of users that worked with a release do not give this: {new:#?}");
}

/// Returns `THING` if the line has the form `THING needs OTHER`.
fn need(line: &str) -> Option<&str> {
    line.split_once(" needs ").map(|(thing, _)| thing)
}

/// Returns the directory of the lists, from whichever package this file is compiled in.
fn folder() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut folders = package.ancestors().map(|folder| folder.join("tests/released/interface"));
    folders.find(|folder| folder.exists()).expect("the checkout has tests/released/interface")
}
