//! Checks that the pages in `docs/reference` match the binaries, and that no documentation link is broken. `make reference`
//! regenerates the pages.

use annulus_operator::crd;
use annulus_operator::metrics::{ClusterLabels, Metrics};
use annulus_pki::{Authority, Bundle, RingSigner, Role, Subject, UnixTime};
use annulus_planner::Reason;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::free_ports;
use anyhow::{Context, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

const HINT: &str = "run: make reference";
const LIMITS: &str = include_str!("../../crates/redis/src/config.rs");
const REASONS: &str = include_str!("../../crates/planner/src/reason.rs");
const ERRORS: &str = include_str!("../../operator/src/apply.rs");
const CONDITIONS: &str = include_str!("../../operator/src/status/conditions.rs");

/// Compares a page with its expected text. With `WRITE_REFERENCE` set, writes the page instead.
fn check(page: &str, expected: &str) -> anyhow::Result<()> {
    let path = Path::new("../docs/reference").join(page);
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        return Ok(std::fs::write(path, expected)?);
    }
    let found = std::fs::read_to_string(&path)?;
    let differs = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    ensure!(found == expected, "{} is out of date: {differs:?}; {HINT}", path.display());
    Ok(())
}

#[test]
fn command_line_reference_matches_the_binaries() -> anyhow::Result<()> {
    let mut page = String::from(
        "# Command line\n\nThe `--help` text of every command. Each flag is shown with its default value and its environment \
         variable, if it has them.\n\n| command or flag | meaning |\n|---|---|\n",
    );
    for program in ["annulus-node", "annulus-operator", "kubectl-annulus"] {
        describe(&mut page, program, "", &mut BTreeMap::new())?;
    }
    check("command-line.md", &page)
}

/// Adds rows for a command, its flags and its subcommands. `listed` contains the flags already listed for other commands, which get
/// no new row.
fn describe(
    page: &mut String,
    program: &str,
    command: &str,
    listed: &mut BTreeMap<(String, String), bool>,
) -> anyhow::Result<()> {
    let arguments = command.split_whitespace().chain(["--help"]);
    let output = Command::new(sibling_binary(program)?).args(arguments).env_clear().output()?;
    ensure!(output.status.success(), "{program} {command} --help failed");
    let help = String::from_utf8(output.stdout)?.replace('|', "\\|");
    let (about, rest) = help.split_once("\n\nUsage: ").context("there is no usage")?;
    let (usage, sections) = rest.split_once('\n').context("the help ends after the usage")?;
    let (mut section, mut flags, mut commands) = ("", Vec::<(String, String)>::new(), Vec::new());
    for line in sections.lines().filter(|line| !line.trim().is_empty()) {
        let (text, indent) = (line.trim(), line.len() - line.trim_start().len());
        let (first, others) = text.split_once("  ").unwrap_or((text, ""));
        match (section, indent, flags.last_mut()) {
            (_, 0, _) => section = text,
            ("Commands:", ..) => commands.push(first),
            (_, 1..=6, _) => flags.push((first.to_owned(), others.trim().to_owned())),
            (.., Some((_, description))) => {
                let end = match text {
                    "Possible values:" => ".",
                    _ if text.starts_with("- ") && !description.ends_with(':') => ";",
                    _ => "",
                };
                *description =
                    format!("{description}{end} {}", text.trim_start_matches("- ").replace(":  ", ": "));
            }
            _ => {}
        }
    }
    flags.retain(|(flag, _)| !flag.contains("--help") && !flag.contains("--version"));
    // A binary's global flags apply to all its subcommands.
    let (known, new): (Vec<_>, Vec<_>) = flags.into_iter().partition(|flag| listed.contains_key(flag));
    let repeated = known.iter().filter(|flag| !listed[flag] && flag.0.starts_with("--"));
    let repeated: Vec<String> = repeated.map(|(flag, _)| format!("`{}`", flag_name(flag))).collect();
    let repeated = if repeated.is_empty() { String::new() } else { format!(". As above: {}", repeated.join(" ")) };
    let _ = writeln!(page, "| **`{}`** | {about}{repeated} |", usage.replace(" [OPTIONS]", ""));
    for (flag, description) in new {
        let mut rest = description.clone();
        let (variable, default) = (remove_annotation(&mut rest, "env"), remove_annotation(&mut rest, "default"));
        let shown = default.map_or_else(|| flag.clone(), |default| format!("{} {default}", flag_name(&flag)));
        let variable = variable.map(|variable| format!(" `{}`", variable.trim_end_matches('=')));
        let _ = writeln!(page, "| `{shown}`{} | {} |", variable.unwrap_or_default(), rest.trim());
        listed.insert((flag, description), command.is_empty());
    }
    commands
        .into_iter()
        .filter(|name| !name.starts_with("help"))
        .try_for_each(|name| describe(page, program, format!("{command} {name}").trim(), listed))
}

/// Returns a flag without its value placeholder.
fn flag_name(flag: &str) -> &str {
    flag.split_once(" <").map_or(flag, |(name, _)| name)
}

/// Removes `[NAME: VALUE]` from a flag's description, and returns the value.
fn remove_annotation(description: &mut String, name: &str) -> Option<String> {
    let (before, rest) = description.split_once(&format!("[{name}: "))?;
    let (value, after) = rest
        .split_once("] [")
        .map_or((rest.trim_end_matches(']'), String::new()), |(value, after)| (value, format!("[{after}")));
    let value = value.to_owned();
    *description = format!("{before}{after}");
    Some(value)
}

#[test]
fn limits_reference_matches_the_defaults() -> anyhow::Result<()> {
    let mut page = String::from(
        "# Limits\n\nEvery queue, buffer and request of a node has a limit. The limits for caches, queues and client memory are \
         derived from the node's memory, which is `spec.resources.limits.memory` on Kubernetes. The others use the defaults below. \
         If you run `annulus-node serve` directly, you can set some of them with [flags](command-line.md).\n\n\
         | limit | default | meaning |\n|---|---|---|\n",
    );
    let (_, fields) = LIMITS.split_once("pub struct Limits {").context("struct Limits was not found")?;
    let (fields, _) = fields.split_once("\n}").context("the closing brace was not found")?;
    let (_, defaults) =
        LIMITS.split_once("impl Default for Limits").context("the defaults of Limits were not found")?;
    let mut description = Vec::new();
    for line in fields.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            description.push(text.trim());
        } else if let Some((name, _)) = line.strip_prefix("pub ").and_then(|field| field.split_once(':')) {
            let description = std::mem::take(&mut description).join(" ");
            let default = defaults.lines().find_map(|line| line.trim().strip_prefix(&format!("{name}: ")));
            let default = default.with_context(|| format!("{name} has no default"))?.trim_end_matches(',');
            if let Some(shown) = format_default(default, name) {
                let _ = writeln!(page, "| `{name}` | {shown} | {description} |");
            }
        }
    }
    check("limits.md", &page)
}

/// Formats a default value for readers. Returns `None` for a group of settings.
fn format_default(expression: &str, name: &str) -> Option<String> {
    if let Some(duration) = expression.strip_prefix("Duration::from_") {
        let (unit, number) = duration.trim_end_matches(')').split_once('(')?;
        return Some(format!("{number} {}", if unit == "millis" { "ms" } else { "s" }));
    }
    let number: u64 =
        expression.replace(['_', '(', ')'], "").split(" - ").enumerate().try_fold(0, |sum, (at, part)| {
            let value = match part.split_once(" << ") {
                Some((number, bits)) => number.parse::<u64>().ok()? << bits.parse::<u32>().ok()?,
                None => part.parse().ok()?,
            };
            Some(if at == 0 { value } else { sum - value })
        })?;
    let unit =
        [("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter().find(|(_, bits)| number.is_multiple_of(1 << bits));
    Some(match unit.filter(|_| name.contains("bytes")) {
        Some((unit, bits)) => format!("{} {unit}", number >> bits),
        None => number.to_string(),
    })
}

#[test]
fn field_reference_matches_the_crds() -> anyhow::Result<()> {
    check_resource("resource.md", &crd::definition())?;
    check_resource("user.md", &crd::user_definition())
}

fn check_resource(page_name: &str, definition: &Value) -> anyhow::Result<()> {
    let schema = definition.pointer("/spec/versions/0/schema/openAPIV3Schema").context("there is no schema")?;
    let names = &definition["spec"]["names"];
    let (kind, short) =
        (names["kind"].as_str().unwrap_or_default(), names["shortNames"][0].as_str().unwrap_or_default());
    let mut page = format!(
        "# {kind}\n\n`apiVersion: annulus.dev/v1alpha1`, short name `{short}`. `kubectl explain {short}.spec` also shows these descriptions.\n",
    );
    let mut rules = BTreeSet::new();
    collect_rules(schema, &mut rules);
    for part in ["spec", "status"] {
        let _ = write!(page, "\n## {part}\n\n| field | type (default) | meaning |\n|---|---|---|\n");
        fields(&mut page, part, &schema["properties"][part], &mut BTreeMap::new());
    }
    page.push_str("\n## Rules\n\nThe API server rejects a resource that violates one of these rules. The error explains how to fix it.\n\n");
    for rule in rules {
        let rule = [";", ", for ", ", such as "]
            .iter()
            .fold(rule.as_str(), |rule, reason| rule.split_once(reason).map_or(rule, |(rule, _)| rule));
        let _ = writeln!(page, "* {rule}");
    }
    check(page_name, &page)
}

/// Adds a row for each field. An object with the same fields as one in `listed` refers to that one instead.
fn fields(page: &mut String, path: &str, schema: &Value, listed: &mut BTreeMap<String, String>) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        // Fields of Kubernetes' own types have no description here. The Kubernetes reference covers them.
        let Some(description) = field["description"].as_str().map(|text| text.replace('\n', " ")) else {
            continue;
        };
        if description.starts_with("Deprecated") {
            continue;
        }
        let default = field.get("default").filter(|default| !default.is_object() && path.starts_with("spec"));
        let default = default.map(|default| format!(" (`{}`)", default.to_string().trim_matches('"')));
        let _ = write!(page, "| `{path}` | {}{} | {description}", type_of(field), default.unwrap_or_default());
        let inner = field["properties"].as_object().map(|_| field["properties"].to_string());
        if let Some(before) = inner.as_ref().and_then(|inner| listed.get(inner)) {
            let _ = writeln!(page, " It has the same fields as `{before}`. |");
            continue;
        }
        page.push_str(" |\n");
        listed.extend(inner.map(|inner| (inner, path.clone())));
        fields(page, &path, field, listed);
    }
}

fn type_of(field: &Value) -> String {
    let allowed = field["enum"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let allowed: Vec<String> = allowed.map(|value| format!("`{value}`")).collect();
    if !allowed.is_empty() {
        return allowed.join(", ");
    }
    let name = field["type"].as_str().unwrap_or("integer or string");
    let bound = |key: &str| field[key].as_f64();
    match (bound("minimum"), bound("maximum")) {
        (Some(minimum), Some(maximum)) => format!("{name}, {minimum} to {maximum}"),
        (Some(minimum), None) if minimum > 0.0 => format!("{name}, at least {minimum}"),
        _ => name.to_owned(),
    }
}

fn collect_rules(schema: &Value, rules: &mut BTreeSet<String>) {
    let own = schema["x-kubernetes-validations"].as_array().into_iter().flatten();
    rules.extend(own.filter_map(|rule| rule["message"].as_str()).map(str::to_owned));
    schema["properties"].as_object().into_iter().flatten().for_each(|(_, field)| collect_rules(field, rules));
}

/// A node without a ring, which still serves metrics.
struct Node {
    process: Child,
    resp: String,
    http: String,
    _dir: tempfile::TempDir,
}

impl Node {
    const CLUSTER: &str = "00000000-0000-0000-0000-000000000001";

    fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        // Use TLS credentials, because they add metrics.
        let (authority, now) = (Authority::create(Self::CLUSTER, UnixTime::now())?, UnixTime::now());
        let subject = Subject { role: Role::Node, dns_names: Vec::new(), addresses: Vec::new() };
        let bundle = Bundle::issue(&authority, &RingSigner::create()?, &subject, now, Duration::from_secs(3600))?;
        let credentials = dir.path().join("tls");
        bundle.write(&credentials)?;
        let first_port = free_ports()?;
        let [resp, http, grpc, peer] = [0, 1, 2, 3].map(|port| format!("127.0.0.1:{}", first_port + port));
        let process = Command::new(sibling_binary("annulus-node")?)
            .args(["serve", "--cluster", Self::CLUSTER, "--name", "alone"])
            .arg("--peer-tls")
            .arg(credentials)
            .args(["--resp", &resp, "--http", &http, "--grpc", &grpc, "--peer", &peer])
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .spawn()?;
        let node = Self { process, resp, http, _dir: dir };
        let started = Instant::now();
        while TcpStream::connect(&node.http).is_err() {
            ensure!(started.elapsed() < Duration::from_secs(30), "the node does not listen");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(node)
    }

    fn metrics(&self) -> anyhow::Result<String> {
        // The labels of request metrics appear only after the first request.
        let mut client = TcpStream::connect(&self.resp)?;
        client.write_all(b"PING\r\n")?;
        ensure!(client.read(&mut [0; 64])? > 0, "the node does not respond");
        let mut connection = TcpStream::connect(&self.http)?;
        connection.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        connection.read_to_string(&mut response)?;
        Ok(response)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn metrics_reference_matches_the_node_and_the_operator() -> anyhow::Result<()> {
    let node = Node::start()?;
    let operator = Metrics::default();
    let cluster = ClusterLabels { namespace: String::from("default"), name: String::from("demo") };
    operator.record_reconcile(&cluster, Duration::ZERO, false);
    let backup = crd::BackupStatus { due: Some(Time(Timestamp::UNIX_EPOCH)), ..crd::BackupStatus::default() };
    let restore = crd::RestoreStatus { up_to: Some(Time(Timestamp::UNIX_EPOCH)), ..crd::RestoreStatus::default() };
    let (backup, restore) = (Some(backup), Some(restore));
    let status = crd::KeyValueClusterStatus { backup, restore, ..crd::KeyValueClusterStatus::default() };
    operator.record_status(&cluster, &status, &[Reason::Pacing]);
    let page = format!(
        "# Metrics\n\nMetrics use the OpenMetrics text format. Counters end in `_total`; histograms have `_bucket`, `_sum` and `_count`; all others are gauges.\n\n\
         ## Nodes\n\nPort 9090, `/metrics`.\n\n{}\n## Operator\n\nPort 8080, `/metrics`.\n\n{}",
        metrics(&node.metrics()?),
        metrics(&operator.text()?)
    );
    check("metrics.md", &page)
}

/// Formats a binary's metrics as a table.
fn metrics(text: &str) -> String {
    let mut rows: BTreeMap<String, String> = BTreeMap::new();
    for line in text.lines() {
        let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|line| line.split_once(' ')) else {
            continue;
        };
        let kind = text.lines().find_map(|line| line.strip_prefix(&format!("# TYPE {name} "))).unwrap_or_default();
        let labelled = text.lines().find(|line| line.starts_with(name) && line.contains('{'));
        let labels = labelled.and_then(|line| line.split_once('{')).and_then(|(_, rest)| rest.split_once('}'));
        let labels = labels.map_or("", |(labels, _)| labels).split(',').filter_map(|label| label.split_once('='));
        let labels: Vec<&str> = labels.map(|(label, _)| label).filter(|label| *label != "le").collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let (end, more) = match kind {
            "counter" => ("_total", ""),
            "histogram" => ("", " (histogram)"),
            _ => ("", ""),
        };
        let help = help.trim_end_matches('.');
        rows.insert(name.to_owned(), format!("| `{name}{end}{labels}` | {help}{more} |\n"));
    }
    let rows: String = rows.into_values().collect();
    format!("| metric | meaning |\n|---|---|\n{rows}")
}

/// Every reason and error has an entry in the documentation.
#[test]
fn every_reason_is_explained() -> anyhow::Result<()> {
    let status = std::fs::read_to_string("../docs/reference/status.md")?;
    let troubleshooting = std::fs::read_to_string("../docs/troubleshooting.md")?;
    let reasons = codes(REASONS)?;
    ensure!(reasons.len() > 20, "only {reasons:?} were found");
    for code in reasons {
        ensure!(status.contains(&format!("[`{code}`](")), "docs/reference/status.md lacks {code}");
        ensure!(troubleshooting.contains(&format!("\n### {code}\n")), "docs/troubleshooting.md lacks {code}");
    }
    let is_code =
        |word: &&str| word.len() > 1 && word.chars().all(char::is_alphabetic) && word.contains(char::is_uppercase);
    let of_conditions = quoted(CONDITIONS).filter(is_code).filter(|word| !["True", "False"].contains(word));
    for code in codes(ERRORS)?.into_iter().chain(of_conditions) {
        ensure!(status.contains(&format!("`{code}`")), "docs/reference/status.md lacks {code}");
    }
    Ok(())
}

/// Extracts the strings that the function `code` in a source file returns.
fn codes(source: &'static str) -> anyhow::Result<Vec<&'static str>> {
    let (_, codes) = source.split_once("pub fn code(").context("fn code was not found")?;
    let (codes, _) = codes.split_once("\n    }\n").context("the closing brace was not found")?;
    Ok(quoted(codes).collect())
}

fn quoted(source: &str) -> impl Iterator<Item = &str> {
    source.split('"').skip(1).step_by(2)
}

#[test]
fn documentation_has_no_broken_links() -> anyhow::Result<()> {
    let mut pages: Vec<PathBuf> = Vec::new();
    let tests = [
        "../tests",
        "../tests/cluster",
        "../tests/compat",
        "../tests/faults",
        "../tests/released",
        "../tests/sim",
    ];
    let others =
        ["..", "../bench", "../charts/annulus", "../docs", "../docs/reference", "../operator/tests/operator"];
    for directory in others.into_iter().chain(tests) {
        let files = std::fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
        let files: Vec<PathBuf> = files.collect::<Result<_, _>>()?;
        pages.extend(files.into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "md")));
    }
    ensure!(pages.len() > 20, "only {} pages were found", pages.len());
    let (mut links, mut broken) = (0, Vec::new());
    for page in &pages {
        let text = std::fs::read_to_string(page)?;
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") || link.contains(char::is_whitespace) {
                continue;
            }
            links += 1;
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            let exists = target.exists() && (anchor.is_empty() || anchors(&target)?.contains(anchor));
            if !exists {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    ensure!(links > 20, "only {links} links were found");
    ensure!(broken.is_empty(), "broken links: {broken:#?}");
    Ok(())
}

/// Returns the anchors of a page's headings, as GitHub generates them.
fn anchors(page: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = std::fs::read_to_string(page)?;
    let headings =
        text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, '-' | '_' | ' ');
    let anchor = |heading: &str| heading.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-");
    Ok(headings.map(anchor).collect())
}
