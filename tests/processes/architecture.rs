//! Enforces the architecture: which crates and modules may depend on which, and that the `dynamo` crate, which holds the
//! replication algorithms, does no I/O and reads no clock.

use anyhow::Context;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns Cargo's metadata for every workspace member.
fn packages() -> anyhow::Result<Vec<serde_json::Value>> {
    let manifest = "../Cargo.toml";
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline", "--manifest-path", manifest])
        .output()?;
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    Ok(metadata["packages"].as_array().context("no packages")?.clone())
}

/// Returns the dependencies of every workspace member, by package name. Omits dev and build dependencies.
fn dependencies() -> anyhow::Result<BTreeMap<String, BTreeSet<String>>> {
    let name = |value: &serde_json::Value| value["name"].as_str().unwrap_or_default().to_owned();
    let is_normal = |dependency: &&serde_json::Value| dependency["kind"].is_null();
    Ok(packages()?
        .iter()
        .map(|package| {
            let dependencies = package["dependencies"].as_array().into_iter().flatten();
            (name(package), dependencies.filter(is_normal).map(name).collect())
        })
        .collect())
}

/// Each package, with the crates that it must not depend on.
const FORBIDDEN: &[(&str, &[&str])] = &[
    (
        "dynamo",
        &[
            "annulus-proto",
            "annulus-redis",
            "annulus-node",
            "annulus-operator",
            "tokio",
            "tonic",
            "kube",
            "rand",
            "tracing",
            "anyhow",
        ],
    ),
    ("annulus-proto", &["annulus-node", "annulus-operator", "kube", "tokio"]),
    ("annulus-pki", &["annulus-node", "annulus-operator", "annulus-proto", "kube", "tokio"]),
    (
        "annulus-redis",
        &[
            "annulus-proto",
            "annulus-pki",
            "annulus-planner",
            "annulus-node",
            "annulus-operator",
            "fjall",
            "tonic",
            "kube",
        ],
    ),
    ("annulus-store", &["annulus-proto", "annulus-redis", "annulus-node", "tokio"]),
    (
        "annulus-backup",
        &["annulus-replication", "annulus-proto", "annulus-node", "annulus-operator", "fjall", "tonic", "kube"],
    ),
    (
        "annulus-copy",
        &["annulus-replication", "annulus-proto", "annulus-node", "annulus-operator", "fjall", "tonic", "kube"],
    ),
    (
        "annulus-sidecar",
        &[
            "annulus-replication",
            "annulus-proto",
            "annulus-node",
            "annulus-operator",
            "dynamo",
            "fjall",
            "tonic",
            "kube",
        ],
    ),
    ("annulus-engine", &["dynamo", "annulus-redis", "annulus-node", "annulus-operator", "tokio", "tonic", "kube"]),
    ("annulus-replication", &["annulus-planner", "annulus-operator", "fjall", "kube"]),
    ("annulus-node", &["annulus-operator", "fjall", "kube", "k8s-openapi"]),
    ("annulus-operator", &["annulus-replication", "annulus-node", "annulus-redis", "fjall"]),
    ("kubectl-annulus", &["annulus-replication", "annulus-node", "annulus-redis"]),
];

#[test]
fn dependencies_point_one_way() -> anyhow::Result<()> {
    let dependencies = dependencies()?;
    for (package, forbidden_dependencies) in FORBIDDEN {
        let actual = dependencies.get(*package).with_context(|| format!("there is no package {package}"))?;
        for dependency in *forbidden_dependencies {
            assert!(!actual.contains(*dependency), "{package} must not depend on {dependency}");
        }
    }
    Ok(())
}

/// Returns the path and contents of every source file below a directory.
fn sources(directory: &str) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let (mut directories, mut sources) = (vec![PathBuf::from(directory)], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            match path.is_dir() {
                true => directories.push(path),
                false => sources.push((path.clone(), std::fs::read_to_string(&path)?)),
            }
        }
    }
    Ok(sources)
}

/// Each source directory, with its modules from the lowest layer to the highest.
const LAYERS: [(&str, &[&str]); 3] = [
    (
        "../crates/replication/src",
        &[
            "invariant",
            "tasks",
            "timing",
            "clock",
            "net",
            "storage",
            "tls",
            "ring_state",
            "replica",
            "peers",
            "sync",
            "quorum",
            "transactions",
            "coordinator",
        ],
    ),
    ("../node/src", &["reclamation", "parts", "services", "server", "control", "dispatcher", "node"]),
    (
        "../crates/redis/src",
        &[
            "glob",
            "collections",
            "broker",
            "json",
            "hot_keys",
            "script_cache",
            "store",
            "protocol",
            "previous",
            "catalogue",
            "clients",
            "users",
            "siblings",
            "keyspace",
            "types",
            "rdb",
            "commands",
            "transaction",
            "scripting",
            "execution",
            "dataset",
            "eviction",
            "state",
            "local_commands",
            "connection",
            "accept",
            "fuzz",
        ],
    ),
];

#[test]
fn modules_depend_only_on_lower_layers() -> anyhow::Result<()> {
    for (directory, modules) in LAYERS {
        let sources = sources(directory)?;
        for (layer, module) in modules.iter().enumerate() {
            let is_in_module = |path: &Path| {
                path.strip_prefix(directory)
                    .is_ok_and(|path| path.starts_with(module) || path == Path::new(&format!("{module}.rs")))
            };
            let files: Vec<_> = sources.iter().filter(|(path, _)| is_in_module(path)).collect();
            assert!(!files.is_empty(), "there is no {directory}/{module}");
            for ((path, text), higher) in
                files.iter().flat_map(|file| modules[layer + 1..].iter().map(move |higher| (file, higher)))
            {
                assert!(!text.contains(&format!("crate::{higher}::")), "{} uses {higher}", path.display());
            }
        }
    }
    Ok(())
}

/// The modules of `replica`, from the lowest layer to the highest. The type `Replica` and the other modules are above them.
const REPLICA_LAYERS: &str = "error storage_key grace_period time observers summary leases pause flush timestamps table checkpoint hints data acceptor";

/// Returns the lines of a source file before its tests, without comments.
fn code_lines<'a>(path: &Path, text: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
    let is_test = path.ends_with("tests.rs") || path.ends_with("fuzz.rs");
    text.lines()
        .take_while(move |line| !is_test && *line != "mod tests {")
        .filter(|line| !line.trim_start().starts_with("//"))
}

#[test]
fn parts_of_the_replica_depend_only_on_lower_layers() -> anyhow::Result<()> {
    let (directory, layers) = ("../crates/replication/src/replica", Vec::from_iter(REPLICA_LAYERS.split(' ')));
    let mut found = BTreeSet::new();
    for (path, text) in sources(directory)? {
        let module = path.strip_prefix(directory)?.with_extension("");
        let Some(layer) = layers.iter().position(|layer| module.starts_with(layer)) else { continue };
        found.insert(layer);
        // Paths to other layers must be absolute, so that they can be checked.
        let parent =
            if module.iter().count() == 1 || module.ends_with("mod") { "super::" } else { "super::super" };
        for line in code_lines(&path, &text) {
            let is_lower =
                |rest: &str| layers[..=layer].iter().any(|lower| rest.starts_with(&format!("{lower}::")));
            let is_allowed = line.split("crate::replica::").skip(1).all(is_lower) && !line.contains(parent);
            assert!(is_allowed, "{} uses a higher layer: {line}", path.display());
        }
    }
    assert_eq!(found.len(), layers.len());
    Ok(())
}

/// A `Table` is private to its owner. Only the table keeps pending writes and summaries consistent, so no other
/// code may commit to its keyspace.
#[test]
fn only_their_owners_write_objects_hints_and_records() -> anyhow::Result<()> {
    let all = [sources("../crates/replication/src")?, sources("../node/src")?].concat();
    for (path, text) in all.iter().filter(|(path, _)| !path.to_string_lossy().contains("tests/")) {
        let is_in = |places: &[&str]| places.iter().any(|place| path.to_string_lossy().contains(place));
        for line in code_lines(path, text) {
            let has = |words: &[&str]| words.iter().any(|word| line.contains(word));
            let commits_directly =
                has(&["space: Keyspace::Data", "space: Keyspace::Hints", "space: Keyspace::Slots"])
                    && !has(&[".. }"]);
            let reads_records = has(&["Keyspace::Slots"])
                && !has(&["Overlay::new"])
                && !is_in(&["replica/acceptor/", "replica/table/", "src/volume.rs"]);
            let creates_table = has(&["Table::new("]) && !is_in(&["replica/mod.rs"]);
            let exposes_table = line.trim_start().starts_with("pub")
                && line.ends_with(": Table,")
                && !is_in(&["acceptor/records.rs"]);
            assert!(
                !(commits_directly || reads_records || creates_table || exposes_table),
                "{}: {line}",
                path.display()
            );
        }
    }
    Ok(())
}

/// Includes indirect and dev dependencies, so that an edit in one of the two crates never rebuilds the other or its tests.
/// The modules named `old` read what early data levels have stored. Other code must not need to know those formats.
#[test]
fn few_files_call_the_readers_of_old_data() -> anyhow::Result<()> {
    const CALLERS: [&str; 6] = [
        "dynamo/src/object/",
        "redis/src/execution/",
        "redis/src/lib.rs",
        "redis/src/types/collection.rs",
        "replication/src/replica/summary/counters.rs",
        "node/src/reclamation/due_scanner.rs",
    ];
    let directories =
        ["dynamo", "store", "redis", "replication", "backup"].map(|name| format!("../crates/{name}/src"));
    for directory in directories.iter().map(String::as_str).chain(["../node/src"]) {
        for (path, text) in sources(directory)? {
            let name = path.to_string_lossy();
            let calls = |line: &str| {
                line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
                    .any(|word| word.starts_with("old::") || word.contains("::old::"))
            };
            let may_call = name.contains("tests/") || CALLERS.iter().any(|caller| name.contains(caller));
            assert!(may_call || !code_lines(&path, &text).any(calls), "{name} calls a reader of old data");
        }
    }
    Ok(())
}

#[test]
fn the_store_and_the_redis_front_end_are_independent() -> anyhow::Result<()> {
    let (packages, dependencies) = (packages()?, dependencies()?);
    for (name, forbidden) in [("annulus-replication", "annulus-redis"), ("annulus-redis", "annulus-replication")] {
        let package = packages.iter().find(|package| package["name"] == name).context("no such package")?;
        let direct = package["dependencies"].as_array().context("no dependencies")?;
        let mut pending: Vec<&str> = direct.iter().filter_map(|dependency| dependency["name"].as_str()).collect();
        while let Some(dependency) = pending.pop() {
            assert_ne!(dependency, forbidden, "{name} must not depend on {forbidden}");
            pending.extend(dependencies.get(dependency).into_iter().flatten().map(String::as_str));
        }
    }
    Ok(())
}

#[test]
fn the_algorithms_read_no_clock_and_no_environment() -> anyhow::Result<()> {
    let sources = sources("../crates/dynamo/src")?;
    for (path, text) in &sources {
        for word in ["SystemTime", "Instant::now", "std::env", "std::net", "std::fs", "std::thread"] {
            assert!(!text.contains(word), "{} uses {word}", path.display());
        }
    }
    assert!(sources.len() > 10, "the algorithms were not found");
    Ok(())
}

/// With `test = false` in the manifest, Cargo skips the tests of a library or binary. That saves a build, but would hide any
/// tests in it, unless `make harnesses` runs them.
#[test]
fn targets_with_test_disabled_contain_no_tests() -> anyhow::Result<()> {
    let makefile = std::fs::read_to_string("../Makefile")?;
    let harnesses = makefile.lines().find(|line| line.starts_with("HARNESSES :=")).context("no harnesses")?;
    let mut targets_with_test_disabled = 0;
    for package in packages()? {
        for target in package["targets"].as_array().into_iter().flatten() {
            let is_lib_or_bin = ["lib", "bin"].iter().any(|kind| target["kind"][0] == *kind);
            if !is_lib_or_bin || target["test"] == true || harnesses.split(' ').any(|name| target["name"] == name)
            {
                continue;
            }
            targets_with_test_disabled += 1;
            let root = PathBuf::from(target["src_path"].as_str().context("no path")?);
            let directory = root.parent().context("no directory")?;
            let text = std::fs::read_to_string(&root)?;
            let mut files = Vec::new();
            for module in text.lines().filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod ")) {
                let module = directory.join(module.trim_end_matches(';'));
                if module.is_dir() {
                    files.extend(sources(&module.to_string_lossy())?);
                }
                let file = module.with_extension("rs");
                if file.exists() {
                    files.push((file.clone(), std::fs::read_to_string(file)?));
                }
            }
            files.push((root, text));
            for (path, text) in files {
                let has_tests = ["#[test]", "#[tokio::test", "proptest!"].iter().any(|test| text.contains(test));
                assert!(
                    !has_tests,
                    "the tests in {} do not run: see `test = false` in the manifest",
                    path.display()
                );
            }
        }
    }
    assert!(targets_with_test_disabled > 0, "no target says `test = false`, so this test can be deleted");
    Ok(())
}
