//! Checks that the pages in `docs/reference` match the binaries, and that no documentation link is broken. `make reference`
//! regenerates the pages.

use annulus_operator::crd;
use annulus_operator::metrics::{ClusterLabels, Metrics, ReconcileOutcome};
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

const REGENERATE_HINT: &str = "run: make reference";
const LIMITS_SOURCE: &str = include_str!("../../crates/store/src/config.rs");
const REASONS_SOURCE: &str = include_str!("../../crates/planner/src/reason.rs");
const ERRORS_SOURCE: &str = include_str!("../../operator/src/apply/error.rs");
const CONDITIONS_SOURCE: &str = concat!(
    include_str!("../../operator/src/status/conditions.rs"),
    include_str!("../../operator/src/status/conditions/placement.rs")
);

/// Compares a page with its expected text. With `WRITE_REFERENCE` set, writes the page instead.
fn check_page(page: &str, expected: &str) -> anyhow::Result<()> {
    let path = Path::new("../docs/reference").join(page);
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        return Ok(std::fs::write(path, expected)?);
    }
    let found = std::fs::read_to_string(&path)?;
    let first_difference = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    ensure!(found == expected, "{} is out of date: {first_difference:?}; {REGENERATE_HINT}", path.display());
    Ok(())
}

#[test]
fn command_line_reference_matches_the_binaries() -> anyhow::Result<()> {
    let mut page = String::from(
        "# Command line\n\nThe `--help` text of every command. Each flag is shown with its default value and its environment \
         variable, if it has them.\n\n| command or flag | meaning |\n|---|---|\n",
    );
    for program in ["annulus-node", "annulus-operator", "kubectl-annulus"] {
        add_command_rows(&mut page, program, "", &mut BTreeMap::new())?;
    }
    check_page("command-line.md", &page)
}

/// Adds rows for a command, its flags and its subcommands. A flag that an earlier command has listed gets no new row. `listed` has
/// a key `(flag, description)` for each listed flag. The value is `true` for a *global* flag, which belongs to the binary itself.
fn add_command_rows(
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
        let (name, summary) = text.split_once("  ").unwrap_or((text, ""));
        // A heading is not indented, and a flag is indented by up to six spaces. Deeper lines continue the flag's description.
        match (section, indent, flags.last_mut()) {
            (_, 0, _) => section = text,
            ("Commands:", ..) => commands.push(name),
            (_, 1..=6, _) => flags.push((name.to_owned(), summary.trim().to_owned())),
            (.., Some((_, description))) => {
                let separator = match text {
                    "Possible values:" => ".",
                    _ if text.starts_with("- ") && !description.ends_with(':') => ";",
                    _ => "",
                };
                *description =
                    format!("{description}{separator} {}", text.trim_start_matches("- ").replace(":  ", ": "));
            }
            _ => {}
        }
    }
    flags.retain(|(flag, _)| !flag.contains("--help") && !flag.contains("--version"));
    let (known, new): (Vec<_>, Vec<_>) = flags.into_iter().partition(|flag| listed.contains_key(flag));
    // The command's row lists the repeated flags as "As above: ...". Omit global flags, which apply to all subcommands anyway.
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
        .try_for_each(|name| add_command_rows(page, program, format!("{command} {name}").trim(), listed))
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
    let (_, fields) = LIMITS_SOURCE.split_once("pub struct Limits {").context("struct Limits was not found")?;
    let (fields, _) = fields.split_once("\n}").context("the closing brace was not found")?;
    let (_, defaults) =
        LIMITS_SOURCE.split_once("impl Default for Limits").context("the defaults of Limits were not found")?;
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
    check_page("limits.md", &page)
}

/// Formats a default value for readers. Returns `None` if it is neither a duration nor a number, as for a nested struct.
fn format_default(expression: &str, name: &str) -> Option<String> {
    if let Some(duration) = expression.strip_prefix("Duration::from_") {
        let (unit, number) = duration.trim_end_matches(')').split_once('(')?;
        return Some(format!("{number} {}", if unit == "millis" { "ms" } else { "s" }));
    }
    // Evaluate an expression such as `(64 << 10) - 1 - 24`: the first term minus all later terms.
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
        add_field_rows(&mut page, part, &schema["properties"][part], &mut BTreeMap::new());
    }
    page.push_str("\n## Rules\n\nThe API server rejects a resource that violates one of these rules. The error explains how to fix it.\n\n");
    for rule in rules {
        // Keep only the rule itself, without the explanation or example that follows it.
        let rule = [";", ", for ", ", such as "]
            .iter()
            .fold(rule.as_str(), |rule, separator| rule.split_once(separator).map_or(rule, |(rule, _)| rule));
        let _ = writeln!(page, "* {rule}");
    }
    check_page(page_name, &page)
}

/// Adds a row for each field, recursively. `listed` maps the schema of each object already listed to that object's path. If a schema
/// repeats, the row refers to the earlier path instead of listing the fields again.
fn add_field_rows(page: &mut String, path: &str, schema: &Value, listed: &mut BTreeMap<String, String>) {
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
        let nested_schema = field["properties"].as_object().map(|_| field["properties"].to_string());
        if let Some(earlier_path) = nested_schema.as_ref().and_then(|nested| listed.get(nested)) {
            let _ = writeln!(page, " It has the same fields as `{earlier_path}`. |");
            continue;
        }
        page.push_str(" |\n");
        listed.extend(nested_schema.map(|nested| (nested, path.clone())));
        add_field_rows(page, &path, field, listed);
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

/// A node that has not joined a ring. It serves metrics anyway.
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
        // Give the node TLS credentials, because some metrics exist only with TLS.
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
    // Record sample values, because a labelled metric appears only once it has a value.
    operator.record_reconcile(&cluster, Duration::ZERO, ReconcileOutcome::Succeeded);
    let backup = crd::BackupStatus { due: Some(Time(Timestamp::UNIX_EPOCH)), ..crd::BackupStatus::default() };
    let restore = crd::RestoreStatus { up_to: Some(Time(Timestamp::UNIX_EPOCH)), ..crd::RestoreStatus::default() };
    let (backup, restore) = (Some(backup), Some(restore));
    let worst_failures = vec![crd::WorstFailure { domain: "pod".to_owned(), ..crd::WorstFailure::default() }];
    let status =
        crd::KeyValueClusterStatus { backup, restore, worst_failures, ..crd::KeyValueClusterStatus::default() };
    let wait_reasons = [Reason::Pacing];
    operator.record_status(&cluster, &status, &wait_reasons);
    let page = format!(
        "# Metrics\n\nMetrics use the OpenMetrics text format. Counters end in `_total`; histograms have `_bucket`, `_sum` and `_count`; all others are gauges.\n\n\
         ## Nodes\n\nPort 9090, `/metrics`.\n\n{}\n## Operator\n\nPort 8080, `/metrics`.\n\n{}",
        metrics_table(&node.metrics()?),
        metrics_table(&operator.text()?)
    );
    check_page("metrics.md", &page)
}

/// Formats a binary's metrics as a table.
fn metrics_table(text: &str) -> String {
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
        let (suffix, note) = match kind {
            "counter" => ("_total", ""),
            "histogram" => ("", " (histogram)"),
            _ => ("", ""),
        };
        let help = help.trim_end_matches('.');
        rows.insert(name.to_owned(), format!("| `{name}{suffix}{labels}` | {help}{note} |\n"));
    }
    let rows: String = rows.into_values().collect();
    format!("| metric | meaning |\n|---|---|\n{rows}")
}

/// Every reason or error code that the operator can report in a status has an entry in the documentation.
#[test]
fn every_reason_is_explained() -> anyhow::Result<()> {
    let status = std::fs::read_to_string("../docs/reference/status.md")?;
    let troubleshooting = std::fs::read_to_string("../docs/troubleshooting.md")?;
    let reasons = codes(REASONS_SOURCE)?;
    ensure!(reasons.len() > 20, "only {reasons:?} were found");
    for code in reasons {
        ensure!(status.contains(&format!("[`{code}`](")), "docs/reference/status.md lacks {code}");
        ensure!(troubleshooting.contains(&format!("\n### {code}\n")), "docs/troubleshooting.md lacks {code}");
    }
    let is_code =
        |word: &&str| word.len() > 1 && word.chars().all(char::is_alphabetic) && word.contains(char::is_uppercase);
    let condition_codes =
        string_literals(CONDITIONS_SOURCE).filter(is_code).filter(|word| !["True", "False"].contains(word));
    for code in codes(ERRORS_SOURCE)?.into_iter().chain(condition_codes) {
        ensure!(status.contains(&format!("`{code}`")), "docs/reference/status.md lacks {code}");
    }
    Ok(())
}

/// Extracts the strings that the function `code` in a source file returns.
fn codes(source: &'static str) -> anyhow::Result<Vec<&'static str>> {
    let (_, codes) = source.split_once("pub fn code(").context("fn code was not found")?;
    let (codes, _) = codes.split_once("\n    }\n").context("the closing brace was not found")?;
    Ok(string_literals(codes).collect())
}

fn string_literals(source: &str) -> impl Iterator<Item = &str> {
    source.split('"').skip(1).step_by(2)
}

#[test]
fn documentation_has_no_broken_links() -> anyhow::Result<()> {
    let mut pages: Vec<PathBuf> = Vec::new();
    let tests = [
        "../tests",
        "../tests/checker",
        "../tests/cluster",
        "../tests/compat",
        "../tests/faults",
        "../tests/released",
        "../tests/sim",
    ];
    let docs = ["../docs", "../docs/contributing", "../docs/reference"];
    let others = ["..", "../bench", "../charts/annulus", "../operator/tests/operator"];
    for directory in others.into_iter().chain(docs).chain(tests) {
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
