//! Checks that the source files of each shipped crate have no import cycles.
//!
//! Imports are found in the text, as paths that start with `crate::` or `super::`. Test code is ignored, and so are imports
//! between a module and its own ancestors or descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The path of a module or item, relative to the crate root.
type ItemPath = Vec<String>;
/// For each module, the modules that it imports from.
type Graph = BTreeMap<ItemPath, BTreeSet<ItemPath>>;

#[test]
fn source_files_have_no_import_cycles() -> anyhow::Result<()> {
    let mut crates = vec![PathBuf::from("../node"), PathBuf::from("../operator")];
    for entry in std::fs::read_dir("../crates")? {
        crates.push(entry?.path());
    }
    let (mut cycles, mut import_count) = (Vec::new(), 0);
    for directory in crates {
        let graph = import_graph(&directory.join("src"))?;
        import_count += graph.values().map(BTreeSet::len).sum::<usize>();
        let mut visited = BTreeSet::new();
        if let Some(cycle) = graph.keys().find_map(|module| find_cycle(&graph, &[module], &mut visited)) {
            cycles.push(format!("{}: {cycle}", directory.display()));
        }
    }
    assert!(import_count > 100, "the parser found only {import_count} imports, so it is probably broken");
    assert!(cycles.is_empty(), "import cycles:\n{}", cycles.join("\n"));
    Ok(())
}

/// Searches depth-first from the last module of `stack`, and describes the first cycle that it finds.
fn find_cycle(graph: &Graph, stack: &[&ItemPath], visited: &mut BTreeSet<ItemPath>) -> Option<String> {
    let (&module, earlier) = stack.split_last()?;
    if let Some(start) = earlier.iter().position(|&other| other == module) {
        return Some(stack[start..].iter().map(|module| module.join("::")).collect::<Vec<_>>().join(" -> "));
    }
    if !visited.insert(module.clone()) {
        return None;
    }
    graph[module].iter().find_map(|next| find_cycle(graph, &[stack, &[next]].concat(), visited))
}

/// Reads a crate's files, following `mod` declarations from its roots, and resolves each import to a file.
fn import_graph(src: &Path) -> anyhow::Result<Graph> {
    let mut imports = BTreeMap::<ItemPath, Vec<ItemPath>>::new();
    let mut pending = vec![(Vec::new(), src.join("lib.rs")), (Vec::new(), src.join("main.rs"))];
    while let Some((module, file)) = pending.pop() {
        if !file.exists() {
            continue;
        }
        let tokens = tokenize(&std::fs::read_to_string(file)?);
        let paths = imports.entry(module.clone()).or_default();
        for (index, window) in tokens.windows(3).enumerate() {
            match [window[0].as_str(), window[1].as_str(), window[2].as_str()] {
                ["mod", name, ";"] => {
                    let child = [&module[..], &[name.to_owned()]].concat();
                    let base = src.join(child.join("/"));
                    pending.extend([(child.clone(), base.with_extension("rs")), (child, base.join("mod.rs"))]);
                }
                // The start of a path. The token `/` stands for `::`.
                [before, "crate" | "super", "/"] if before != "/" => {
                    expand_use_tree(&tokens[index + 1..], module.clone(), paths);
                }
                _ => {}
            }
        }
    }
    // The keys are sorted, so the last module that is a prefix of the path is the innermost one.
    let resolve = |path: &ItemPath| imports.keys().rfind(|module| path.starts_with(module)).cloned();
    let edges = imports.iter().map(|(module, paths)| {
        let is_unrelated = |target: &ItemPath| !target.starts_with(module) && !module.starts_with(target);
        (module.clone(), paths.iter().filter_map(resolve).filter(is_unrelated).collect())
    });
    Ok(edges.collect())
}

/// Splits code into words and punctuation, with `/` for `::`. Omits comment lines and top-level `#[cfg(test)]` items.
fn tokenize(text: &str) -> Vec<String> {
    let (mut code, mut is_test) = (String::new(), false);
    for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
        is_test |= line == "#[cfg(test)]";
        if !is_test {
            for character in line.replace("::", "/").chars().chain([' ']) {
                match character.is_alphanumeric() || character == '_' {
                    true => code.push(character),
                    false => code.extend([' ', character, ' ']),
                }
            }
        }
        // The test item ends at the first unindented line whose last character is `;` or `}`.
        is_test &= line.starts_with(' ') || !line.ends_with([';', '}']);
    }
    code.split_whitespace().map(str::to_owned).collect()
}

/// Parses the `use` tree at the start of `tokens`. Resolves each of its paths relative to `prefix`, and adds the result to `paths`.
/// Returns the remaining tokens.
fn expand_use_tree<'a>(mut tokens: &'a [String], mut prefix: ItemPath, paths: &mut Vec<ItemPath>) -> &'a [String] {
    match tokens[0].as_str() {
        "}" => return tokens,
        "{" => {
            while tokens[0] != "}" {
                tokens = expand_use_tree(&tokens[1..], prefix.clone(), paths);
                if tokens[0] == "as" {
                    tokens = &tokens[2..];
                }
            }
            return &tokens[1..];
        }
        "crate" => prefix.clear(),
        "super" => drop(prefix.pop()),
        name => prefix.push(name.to_owned()),
    }
    if tokens[1] == "/" {
        return expand_use_tree(&tokens[2..], prefix, paths);
    }
    paths.push(prefix);
    &tokens[1..]
}
