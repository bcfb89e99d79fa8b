//! Enforces the architecture: which crates may depend on which, and what the algorithms must not use.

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

/// Dependencies of every workspace member, by package name.
fn dependencies() -> anyhow::Result<BTreeMap<String, BTreeSet<String>>> {
    let name = |value: &serde_json::Value| value["name"].as_str().unwrap_or_default().to_owned();
    let normal = |dependency: &&serde_json::Value| dependency["kind"].is_null();
    Ok(packages()?
        .iter()
        .map(|package| {
            let dependencies = package["dependencies"].as_array().into_iter().flatten();
            (name(package), dependencies.filter(normal).map(name).collect())
        })
        .collect())
}

#[test]
fn dependencies_point_one_way() -> anyhow::Result<()> {
    let dependencies = dependencies()?;
    let forbidden: &[(&str, &[&str])] = &[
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
        ("annulus-backup", &["annulus-proto", "annulus-node", "annulus-operator", "fjall", "tonic", "kube"]),
        ("annulus-copy", &["annulus-proto", "annulus-node", "annulus-operator", "fjall", "tonic", "kube"]),
        (
            "annulus-sidecar",
            &["annulus-proto", "annulus-node", "annulus-operator", "dynamo", "fjall", "tonic", "kube"],
        ),
        (
            "annulus-engine",
            &["dynamo", "annulus-redis", "annulus-node", "annulus-operator", "tokio", "tonic", "kube"],
        ),
        ("annulus-node", &["annulus-operator", "fjall", "kube", "k8s-openapi"]),
        ("annulus-operator", &["annulus-node", "annulus-redis", "fjall"]),
        ("kubectl-annulus", &["annulus-node", "annulus-redis", "annulus-operator"]),
    ];
    for (package, never) in forbidden {
        let has = dependencies.get(*package).with_context(|| format!("there is no package {package}"))?;
        for dependency in *never {
            assert!(!has.contains(*dependency), "{package} must not depend on {dependency}");
        }
    }
    Ok(())
}

/// Returns the path and contents of every source file below a directory.
fn sources(folder: &str) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let (mut folders, mut sources) = (vec![PathBuf::from(folder)], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder)? {
            let path = entry?.path();
            match path.is_dir() {
                true => folders.push(path),
                false => sources.push((path.clone(), std::fs::read_to_string(&path)?)),
            }
        }
    }
    Ok(sources)
}

#[test]
fn modules_depend_only_on_lower_layers() -> anyhow::Result<()> {
    let crates: [(&str, &[&str]); 2] = [
        (
            "../node/src",
            &[
                "storage",
                "tls",
                "ring_state",
                "replica",
                "peers",
                "sync",
                "tombstones",
                "coordinator",
                "parts",
                "services",
                "server",
                "control",
                "dispatcher",
                "node",
            ],
        ),
        (
            "../crates/redis/src",
            &[
                "config",
                "glob",
                "database",
                "collections",
                "broker",
                "store",
                "protocol",
                "catalogue",
                "clients",
                "users",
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
    for (folder, modules) in crates {
        let sources = sources(folder)?;
        for (at, module) in modules.iter().enumerate() {
            let within = |path: &Path| {
                path.strip_prefix(folder)
                    .is_ok_and(|path| path.starts_with(module) || path == Path::new(&format!("{module}.rs")))
            };
            let files: Vec<_> = sources.iter().filter(|(path, _)| within(path)).collect();
            assert!(!files.is_empty(), "there is no {folder}/{module}");
            for ((path, text), above) in
                files.iter().flat_map(|file| modules[at + 1..].iter().map(move |above| (file, above)))
            {
                assert!(!text.contains(&format!("crate::{above}::")), "{} uses {above}", path.display());
            }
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
/// tests in it.
#[test]
fn targets_with_test_disabled_contain_no_tests() -> anyhow::Result<()> {
    let mut untested = 0;
    for package in packages()? {
        for target in package["targets"].as_array().into_iter().flatten() {
            let code = ["lib", "bin"].iter().any(|kind| target["kind"][0] == *kind);
            if !code || target["test"] == true {
                continue;
            }
            untested += 1;
            let root = PathBuf::from(target["src_path"].as_str().context("no path")?);
            let folder = root.parent().context("no folder")?;
            let text = std::fs::read_to_string(&root)?;
            let mut files = Vec::new();
            for module in text.lines().filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod ")) {
                let module = folder.join(module.trim_end_matches(';'));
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
                let tests = ["#[test]", "#[tokio::test", "proptest!"].iter().any(|test| text.contains(test));
                assert!(!tests, "the tests in {} do not run: see `test = false` in the manifest", path.display());
            }
        }
    }
    assert!(untested > 0, "no target says `test = false`, so this test can go");
    Ok(())
}
