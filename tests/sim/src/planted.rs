//! Plants the deliberate bugs of `planted.toml` in a copy of the repository, so that the production code contains none.

use anyhow::{Context, ensure};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Whether this program was built from the copy.
pub const IS_PLANTED: bool = false;

/// Appended to each edited Rust file.
const SWITCH: &str = r#"
fn planted(bug: &str) -> bool {
    static BUG: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| std::env::var("ANNULUS_PLANTED").ok());
    BUG.as_deref() == Some(bug)
}
"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    file: PathBuf,
    find: String,
    replace: String,
}

/// Returns the text of each file that `planted.toml` edits, after the edits.
///
/// # Errors
/// Fails unless each edit matches exactly once, and overlaps no other.
pub fn edited_files(repository: &Path) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let list = fs::read_to_string(repository.join("tests/sim/planted.toml")).context("reading planted.toml")?;
    let edits =
        toml::from_str::<BTreeMap<String, Vec<Edit>>>(&list)?.remove("edit").context("there are no edits")?;
    let edit_file = |file: &PathBuf| {
        let text =
            apply(&fs::read_to_string(repository.join(file))?, edits.iter().filter(|edit| edit.file == *file))?;
        anyhow::Ok(if file.extension().is_some_and(|extension| extension == "rs") { text + SWITCH } else { text })
    };
    let files = BTreeSet::from_iter(edits.iter().map(|edit| &edit.file)).into_iter();
    files
        .map(|file| {
            Ok((file.clone(), edit_file(file).with_context(|| format!("planted.toml: {}", file.display()))?))
        })
        .collect()
}

fn apply<'a>(text: &str, edits: impl Iterator<Item = &'a Edit>) -> anyhow::Result<String> {
    let (offsets, squeezed): (Vec<usize>, Vec<u8>) =
        text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace()).unzip();
    let mut matches = Vec::new();
    for edit in edits {
        let find = Vec::from_iter(edit.find.bytes().filter(|byte| !byte.is_ascii_whitespace()));
        let starts = Vec::from_iter((0..squeezed.len()).filter(|&start| squeezed[start..].starts_with(&find)));
        ensure!(starts.len() == 1, "this matches {} times:\n{}", starts.len(), edit.find);
        matches.push((offsets[starts[0]], offsets[starts[0] + find.len() - 1] + 1, edit));
    }
    matches.sort_by_key(|&(start, ..)| start);
    let (mut result, mut copied) = (String::new(), 0);
    for (start, end, edit) in matches {
        ensure!(start >= copied, "this overlaps another edit:\n{}", edit.find);
        result.extend([&text[copied..start], edit.replace.trim()]);
        copied = end;
    }
    Ok(result + &text[copied..])
}

/// Makes `copy` an edited copy of the repository. It writes only the files that differ, so that Cargo rebuilds little.
///
/// # Errors
/// Fails if an edit does not match, or a file cannot be copied.
pub fn plant(repository: &Path, copy: &Path) -> anyhow::Result<()> {
    let mut edited = edited_files(repository)?;
    let arguments = ["ls-files", "--cached", "--others", "--exclude-standard", "-z"];
    let listed = Command::new("git").args(arguments).current_dir(repository).output().context("running git")?;
    ensure!(listed.status.success(), "git: {}", String::from_utf8_lossy(&listed.stderr));
    let listed = String::from_utf8(listed.stdout)?;
    let files = BTreeSet::from_iter(listed.split('\0').filter(|file| repository.join(file).is_file()));
    // The copy lists its files, so that only those are ever deleted.
    let list = copy.join(".copied-files");
    for stale in fs::read_to_string(&list).unwrap_or_default().lines().filter(|file| !files.contains(file)) {
        let _ = fs::remove_file(copy.join(stale));
    }
    for file in &files {
        let (from, to) = (repository.join(file), copy.join(file));
        let content =
            edited.remove(Path::new(file)).map_or_else(|| fs::read(&from), |text| Ok(text.into_bytes()))?;
        if fs::read(&to).ok().as_ref() != Some(&content) {
            fs::create_dir_all(to.parent().unwrap_or(copy))?;
            fs::write(&to, content)?;
            fs::set_permissions(&to, from.metadata()?.permissions())?;
        }
    }
    Ok(fs::write(list, Vec::from_iter(files).join("\n"))?)
}
