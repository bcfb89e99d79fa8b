//! Checks the interfaces that users' programs depend on: the fields of a `KeyValueCluster`, its Kubernetes objects, chart values,
//! gRPC calls, and the responses of a running node. Command lines are checked by each binary's own tests.
//!
//! Each test describes the current interface as a set of text lines. `list::check_compatibility(NAME, lines)` compares them with
//! `interface/NAME.txt`, which lists what earlier releases offered. It fails if a released line is missing, or if an existing item
//! has a new required input, which is written as `ITEM needs INPUT`.

use super::contents::format_reply;
use super::list;
use super::ring::Ring;
use annulus_operator::build::{Defaults, DesiredObjects, build, user_secret};
use annulus_operator::crd::{self, KeyValueCluster};
use annulus_planner::TRUST_RINGS_ANNOTATION;
use anyhow::Context;
use redis::Value as Reply;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

/// Sample values for integer fields: the minimums and maximums in the schema, and values in between. Each sample that a field accepts
/// becomes a line, so narrowing the field's range removes a line.
const SAMPLE_INTEGERS: [i64; 14] =
    [0, 1, 3, 10, 15, 100, 500, 1_000, 3_600, 16_384, 65_535, 65_536, 1 << 31, 1 << 40];
const GRPC_PROTO: &str = include_str!("../../crates/proto/proto/annulus/v1/keyvalue.proto");
const CHART_SCHEMA: &str = include_str!("../../charts/annulus/values.schema.json");
const STATUS_REFERENCE: &str = include_str!("../../docs/reference/status.md");
const EVENTS_SOURCE: &str = include_str!("../../operator/src/events.rs");

#[test]
fn crd_retains_all_released_fields() -> anyhow::Result<()> {
    let definition = crd::definition();
    let mut lines = BTreeSet::new();
    for (name, value) in definition["spec"]["names"].as_object().context("the CRD has no names")? {
        lines.insert(format!("{name}: {value}"));
    }
    let version = &definition["spec"]["versions"][0];
    lines.insert(format!("{}/{}", definition["spec"]["group"], version["name"]).replace('"', ""));
    lines.insert(format!("scale: {}", version["subresources"]["scale"]));
    for column in version["additionalPrinterColumns"].as_array().context("the CRD has no columns")? {
        lines.insert(format!("column {}: {}", column["name"], column["jsonPath"]).replace('"', ""));
    }
    for part in ["spec", "status"] {
        add_crd_fields(&mut lines, part, &version["schema"]["openAPIV3Schema"]["properties"][part]);
    }
    list::check_compatibility("resource", &lines);
    Ok(())
}

/// Adds lines for a field and its subfields. Skips subfields without a description, which belong to Kubernetes' own types.
fn add_crd_fields(lines: &mut BTreeSet<String>, path: &str, schema: &Value) {
    // List an int-or-string field as a string, so that widening a string field to int-or-string counts as compatible.
    let is_int_or_string = schema["x-kubernetes-int-or-string"] == true;
    let kind = if is_int_or_string { "string" } else { schema["type"].as_str().unwrap_or("any") };
    lines.insert(format!("{path} {kind}"));
    let values = schema["enum"].as_array().into_iter().flatten().filter_map(Value::as_str);
    lines.extend(values.map(|value| format!("{path} = {value}")));
    if kind == "integer" && path.starts_with("spec.") {
        let (minimum, maximum) = (schema["minimum"].as_f64(), schema["maximum"].as_f64());
        #[allow(clippy::cast_precision_loss, reason = "they are far below 2^52")]
        let accepted = |number: &&i64| {
            minimum.is_none_or(|minimum| **number as f64 >= minimum)
                && maximum.is_none_or(|maximum| **number as f64 <= maximum)
        };
        lines.extend(SAMPLE_INTEGERS.iter().filter(accepted).map(|number| format!("{path} = {number}")));
    }
    for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        // Required status fields do not affect users, because only the operator writes them.
        if path.starts_with("spec") {
            lines.insert(format!("{path} needs {name}"));
        }
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        if field.get("description").is_some() {
            add_crd_fields(lines, &format!("{path}.{name}"), field);
        }
    }
}

/// The names, ports, labels and Secret keys by which users find a cluster's objects.
#[test]
fn cluster_objects_retain_their_released_names() -> anyhow::Result<()> {
    let cluster: KeyValueCluster = serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1",
        "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "default", "uid": "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e"},
        "spec": {},
    }))?;
    let defaults = Defaults {
        node_image: Some("node".to_owned()),
        operator_namespace: "annulus-system".to_owned(),
        user: Some(65532),
    };
    let claim_size_override = None;
    let DesiredObjects {
        nodes_service, client_service, pod_disruption_budget, network_policy, stateful_set, ..
    } = build(&cluster, &defaults, claim_size_override);
    let objects = [
        ("Service", serde_json::to_value(nodes_service)?),
        ("Service", serde_json::to_value(client_service)?),
        ("PodDisruptionBudget", serde_json::to_value(pod_disruption_budget)?),
        ("NetworkPolicy", serde_json::to_value(network_policy)?),
        ("Pod", stateful_set_pod(&serde_json::to_value(&stateful_set)?)),
        ("StatefulSet", serde_json::to_value(stateful_set)?),
        ("Secret", serde_json::to_value(user_secret(&cluster, "password"))?),
    ];
    let mut lines = BTreeSet::from([format!("KeyValueCluster annotation {TRUST_RINGS_ANNOTATION}")]);
    for (kind, object) in &objects {
        // Only the pod template has no name. Use the name of the first pod.
        let title = format!("{kind} {}", object["metadata"]["name"].as_str().unwrap_or("demo-0"));
        lines.insert(title.clone());
        let name_value_pairs = |list: &Value, key: &str| -> Vec<String> {
            let items = list.as_array().into_iter().flatten();
            items.map(|item| format!("{}={}", item["name"], item[key]).replace('"', "")).collect()
        };
        for (label, value) in object["metadata"]["labels"].as_object().into_iter().flatten() {
            lines.insert(format!("{title} label {label}={value}").replace('"', ""));
        }
        lines.extend(
            name_value_pairs(&object["spec"]["ports"], "port").iter().map(|port| format!("{title} port {port}")),
        );
        for container in object["spec"]["containers"].as_array().into_iter().flatten() {
            let ports = name_value_pairs(&container["ports"], "containerPort");
            lines.extend(ports.iter().map(|port| format!("{title} container {} port {port}", container["name"])));
        }
        lines.extend(
            object["stringData"].as_object().into_iter().flatten().map(|(key, _)| format!("{title} key {key}")),
        );
    }
    list::check_compatibility("objects", &lines);
    Ok(())
}

fn stateful_set_pod(stateful_set: &Value) -> Value {
    stateful_set["spec"]["template"].clone()
}

/// Scripts and alerts depend on the names of conditions, of the reasons in the status, and of Events.
#[test]
fn conditions_and_reasons_retain_their_released_names() {
    let is_code = |word: &&str| word.starts_with(char::is_uppercase) && word.chars().all(char::is_alphanumeric);
    // Take the names between backticks in the tables of the reference page.
    let rows = STATUS_REFERENCE.lines().filter(|line| line.starts_with('|'));
    let codes = rows.flat_map(|row| row.split('`').skip(1).step_by(2)).filter(is_code).map(str::to_owned);
    // Take the first argument of each `normal(…)` or `warning(…)` call in the operator's source.
    let events = ["normal(", "warning("].into_iter().flat_map(|call| EVENTS_SOURCE.split(call).skip(1));
    let reasons = events.filter_map(|arguments| arguments.trim_start().strip_prefix('"')?.split('"').next());
    let events = reasons.map(|reason| format!("Event {reason}"));
    list::check_compatibility("conditions", &codes.chain(events).collect());
}

#[test]
fn chart_accepts_all_released_values() -> anyhow::Result<()> {
    let schema: Value = serde_json::from_str(CHART_SCHEMA)?;
    let mut lines = BTreeSet::new();
    add_chart_values(&mut lines, "", &schema, &schema);
    list::check_compatibility("chart", &lines);
    Ok(())
}

/// Adds lines for the Helm values below `path`. `root` is the whole schema, against which `$ref` is resolved.
fn add_chart_values(lines: &mut BTreeSet<String>, path: &str, schema: &Value, root: &Value) {
    let definition = schema["$ref"].as_str().and_then(|reference| root.pointer(reference.trim_start_matches('#')));
    let schema = definition.unwrap_or(schema);
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}{name}");
        lines.insert(path.clone());
        let allowed = field["enum"].as_array().into_iter().flatten();
        lines.extend(allowed.map(|value| format!("{path} = {value}")));
        add_chart_values(lines, &format!("{path}."), field, root);
    }
    for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        lines.insert(format!("{} needs {name}", path.trim_end_matches('.')));
    }
}

/// Names and field numbers on the wire. Assumes that each line of the .proto file is a declaration, a comment or a closing brace.
#[test]
fn grpc_api_retains_all_released_calls_and_fields() {
    let (mut lines, mut enclosing) = (BTreeSet::new(), Vec::new());
    for line in GRPC_PROTO.lines().filter_map(|line| line.split("//").next()).map(str::trim) {
        let mut words = line.split_whitespace();
        match (words.next(), words.next()) {
            (Some("service" | "message" | "enum"), Some(name)) => enclosing.push(name),
            // The fields of a oneof belong to the enclosing message.
            (Some("oneof"), _) => enclosing.push(""),
            (Some("}"), _) => _ = enclosing.pop(),
            (Some("syntax" | "package" | "import") | None, _) => {}
            _ => {
                let scope: Vec<&str> = enclosing.iter().copied().filter(|name| !name.is_empty()).collect();
                // Ignore `optional`, which does not change the wire format.
                let declared = line.trim_end_matches(';').trim_start_matches("optional ");
                lines.insert(format!("{}: {declared}", scope.join(".")));
            }
        }
    }
    list::check_compatibility("grpc", &lines);
}

/// Lists the interface of node 0 of a running test cluster: metrics, HTTP paths, commands, settings and `INFO` fields.
pub fn node_interface(ring: &Ring) -> anyhow::Result<BTreeSet<String>> {
    let mut lines = BTreeSet::new();
    for path in ["/metrics", "/healthz", "/readyz", "/ui", "/ui/ring.json"] {
        let response = http_get(ring, path)?;
        lines.extend(response.starts_with("HTTP/1.1 200 ").then(|| format!("GET {path}")));
        let metrics = response.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        lines.extend(metrics.map(|metric| format!("metric {metric}")));
    }
    let mut client = ring.client(0)?;
    let names = |reply: Reply| -> Vec<String> {
        let Reply::Array(names) = reply else { return Vec::new() };
        names.iter().map(|name| format_reply(name).replace('"', "")).collect()
    };
    lines.extend(names(client.execute_inline("COMMAND LIST")?).into_iter().map(|name| format!("command {name}")));
    let settings = names(client.execute_inline("CONFIG GET *")?);
    lines.extend(settings.iter().step_by(2).map(|name| format!("CONFIG GET {name}")));
    let Reply::BulkString(information) = client.execute_inline("INFO everything")? else {
        anyhow::bail!("no INFO")
    };
    let information = String::from_utf8(information)?;
    // Skip per-command statistics, which depend on the commands that have run.
    let fields = information.lines().filter_map(|line| line.split_once(':')).map(|(name, _)| name);
    let per_command = ["cmdstat_", "errorstat_", "latency_"];
    let fields = fields.filter(|name| !per_command.iter().any(|prefix| name.starts_with(prefix)));
    // `INFO` lists a database only while it has keys. Keep only `db0`, which has keys in every test cluster.
    let fields = fields.filter(|name| *name == "db0" || !name.starts_with("db"));
    lines.extend(fields.map(|name| format!("INFO {name}")));
    Ok(lines)
}

/// Requests a path from node 0, and returns the whole HTTP response.
fn http_get(ring: &Ring, path: &str) -> anyhow::Result<String> {
    // A node's HTTP port is 3000 above its Redis port.
    let http_port = ring.port(0) + 3000;
    let mut connection = TcpStream::connect(("127.0.0.1", http_port))?;
    // The credentials of the test clusters: `default:swordfish`.
    let authorization = "Authorization: Basic ZGVmYXVsdDpzd29yZGZpc2g=";
    write!(connection, "GET {path} HTTP/1.1\r\nHost: localhost\r\n{authorization}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response)
}
