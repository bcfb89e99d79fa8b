//! Finds the Git commit of the source code at compile time.
//!
//! This is a macro rather than a build script. Whenever a build script reruns, Cargo recompiles the package's library and all its
//! dependents, whereas a macro affects only the target that calls it.
//!
//! The macro reads Git's files directly, so the `git` program is not required.
#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};

/// Length of an abbreviated commit ID.
const DIGITS: usize = 12;

/// Expands to the abbreviated commit ID as an `Option<&'static str>`. Uncommitted changes are not reflected.
///
/// Call it only in a binary's `main`: the calling target is recompiled after each commit.
#[proc_macro]
pub fn source_commit(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let root = package.ancestors().find(|directory| directory.join("Cargo.lock").exists());
    let mut search = Search::default();
    let commit = root.and_then(|root| search.commit(root));
    // Including a file makes Cargo recompile the caller when the file changes.
    let include = |path: &str| format!("const _: &[u8] = include_bytes!({path:?});");
    let includes: String = search.inputs.iter().filter_map(|path| path.to_str()).map(include).collect();
    format!("{{ {includes} {commit:?} }}").parse().unwrap_or_default()
}

/// A search for the commit ID.
#[derive(Default)]
struct Search {
    /// The files on which the result depends.
    inputs: Vec<PathBuf>,
}

impl Search {
    /// Returns the commit of a source archive or a checkout. Repositories above `root` belong to other projects, and are ignored.
    fn commit(&mut self, root: &Path) -> Option<String> {
        // `git archive` writes the commit ID into `.git-commit`. In a checkout, that file contains only a placeholder.
        let archived = self.read(&root.join(".git-commit")).and_then(|id| abbreviate(&id));
        archived.or_else(|| abbreviate(&self.head(root)?))
    }

    /// Resolves `HEAD`, as described in gitrepository-layout(5).
    fn head(&mut self, root: &Path) -> Option<String> {
        let mut git = root.join(".git");
        // In a worktree or a submodule, `.git` is a file that contains the path of the Git directory.
        if let Some(link) = self.read(&git) {
            git = root.join(link.strip_prefix("gitdir: ")?);
        }
        let head = self.read(&git.join("HEAD"))?;
        let Some(branch) = head.strip_prefix("ref: ") else { return Some(head) };
        let common = git.join(self.read(&git.join("commondir")).unwrap_or_default());
        if let Some(id) = self.read(&common.join(branch)) {
            return Some(id);
        }
        // Read the reflog only to record it as an input. The next commit on a packed branch changes the reflog, but neither `HEAD`
        // nor `packed-refs`.
        self.read(&git.join("logs/HEAD"));
        let packed = self.read(&common.join("packed-refs"))?;
        let mut references = packed.lines().filter_map(|line| line.split_once(' '));
        references.find(|(_, name)| *name == branch).map(|(id, _)| id.to_owned())
    }

    /// Returns the trimmed contents of a file, and records it as an input.
    fn read(&mut self, path: &Path) -> Option<String> {
        let bytes = std::fs::read(path).ok()?;
        self.inputs.push(path.to_owned());
        Some(String::from_utf8_lossy(&bytes).trim().to_owned())
    }
}

/// Returns the first digits of a commit ID, or `None` if `id` is not a commit ID.
fn abbreviate(id: &str) -> Option<String> {
    id.get(..DIGITS).filter(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit())).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::Search;

    const ID: &str = "0123456789abcdef0123456789abcdef01234567\n";
    const SHORT_ID: Option<&str> = Some("0123456789ab");
    const HEAD_ON_MAIN: &str = "ref: refs/heads/main\n";

    /// Creates files in a temporary directory, and searches its subdirectory `src`. Returns the commit and the inputs.
    fn search(case: &str, files: &[(&str, &str)]) -> (Option<String>, Vec<String>) {
        let directory = std::env::temp_dir().join(format!("annulus-commit-{}-{case}", std::process::id()));
        for (name, text) in files {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let mut search = Search::default();
        let commit = search.commit(&directory.join("src"));
        std::fs::remove_dir_all(&directory).unwrap();
        let inputs = search.inputs.iter().map(|path| path.strip_prefix(&directory).unwrap().display().to_string());
        (commit, inputs.collect())
    }

    #[test]
    fn checkout_depends_on_head_and_its_branch() {
        let (commit, inputs) =
            search("branch", &[("src/.git/HEAD", HEAD_ON_MAIN), ("src/.git/refs/heads/main", ID)]);
        assert_eq!(commit.as_deref(), SHORT_ID);
        assert_eq!(inputs, ["src/.git/HEAD", "src/.git/refs/heads/main"]);
    }

    #[test]
    fn detached_head_is_the_commit() {
        let files = [("src/.git-commit", "$Format:%H$\n"), ("src/.git/HEAD", ID)];
        assert_eq!(search("detached", &files).0.as_deref(), SHORT_ID);
    }

    #[test]
    fn packed_branch_also_depends_on_the_reflog() {
        let packed = format!("# pack-refs\n{} refs/heads/a\n{} refs/heads/main\n", "f".repeat(40), ID.trim());
        let files = [
            ("src/.git/HEAD", HEAD_ON_MAIN),
            ("src/.git/packed-refs", packed.as_str()),
            ("src/.git/logs/HEAD", ""),
        ];
        let (commit, inputs) = search("packed", &files);
        assert_eq!(commit.as_deref(), SHORT_ID);
        assert_eq!(inputs, ["src/.git/HEAD", "src/.git/logs/HEAD", "src/.git/packed-refs"]);
    }

    #[test]
    fn worktree_uses_the_branches_of_its_repository() {
        let files = [
            ("src/.git", "gitdir: ../git/worktrees/src\n"),
            ("git/worktrees/src/HEAD", HEAD_ON_MAIN),
            ("git/worktrees/src/commondir", "../..\n"),
            ("git/refs/heads/main", ID),
        ];
        assert_eq!(search("worktree", &files).0.as_deref(), SHORT_ID);
    }

    #[test]
    fn source_archive_names_its_commit() {
        assert_eq!(search("archive", &[("src/.git-commit", ID)]).0.as_deref(), SHORT_ID);
    }

    #[test]
    fn copy_inside_another_repository_has_no_commit() {
        assert_eq!(search("copy", &[("src/.git-commit", "$Format:%H$\n"), (".git/HEAD", ID)]).0, None);
    }
}
