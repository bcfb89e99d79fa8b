//! The support bundle: objects, the ring, events and logs in one text. Secrets are never read, and values that might be sensitive
//! are redacted.

use crate::cluster::Source;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod};
use kube::api::{Api, ListParams, LogParams};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt::{Debug, Display, Write};

/// Maximum number of lines taken from the end of each log.
const LOG_LINES_MAX: i64 = 2_000;
/// Maximum size of each log, in case its lines are long.
const LOG_BYTES_MAX: i64 = 1 << 20;
/// Label selector of the operator's pods, as the chart labels them.
const OPERATOR: &str = "app.kubernetes.io/name=annulus-operator";
const LEFT_OUT: &str = "(left out)";

/// Builds the report. If a part cannot be read, the error is included instead.
pub async fn report(source: &Source, name: &str) -> anyhow::Result<String> {
    let resource = source.resource(name).await?;
    let labels = resource.data["status"]["selector"].as_str().unwrap_or_default().to_owned();
    let mut text = format!("Report on kvc/{name}, made by kubectl annulus {}\n", env!("CARGO_PKG_VERSION"));
    object(&mut text, "KeyValueCluster", &resource);
    match source.ring(name).await {
        Ok(ring) => section(&mut text, "Ring", crate::show::ring(&ring) + "\n\n" + &crate::show::moves(&ring)),
        Err(error) => section(&mut text, "Ring", format!("{error:#}")),
    }
    let (client, namespace) = (source.client(), source.namespace());
    let ours = ListParams::default().labels(&labels);
    list::<StatefulSet>(&mut text, "StatefulSet", &Api::namespaced(client.clone(), namespace), &ours).await;
    list::<PersistentVolumeClaim>(&mut text, "Volume claim", &Api::namespaced(client.clone(), namespace), &ours)
        .await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    for pod in list(&mut text, "Pod", &pods, &ours).await {
        logs(&mut text, &pods, &pod).await;
    }
    list::<Event>(&mut text, "Event", &Api::namespaced(client.clone(), namespace), &ListParams::default()).await;
    let operators = ListParams::default().labels(OPERATOR);
    for pod in list::<Pod>(&mut text, "Operator", &Api::all(client.clone()), &operators).await {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        logs(&mut text, &Api::namespaced(client.clone(), namespace), &pod).await;
    }
    Ok(text)
}

async fn list<T>(text: &mut String, kind: &str, api: &Api<T>, which: &ListParams) -> Vec<T>
where
    T: Clone + Debug + DeserializeOwned + Serialize,
{
    match api.list(which).await {
        Ok(found) => {
            found.items.iter().for_each(|item| object(text, kind, item));
            found.items
        }
        Err(error) => {
            section(text, kind, format!("cannot be listed: {error}"));
            Vec::new()
        }
    }
}

/// Appends the logs of the previous and the current instance of the pod's first container.
async fn logs(text: &mut String, pods: &Api<Pod>, pod: &Pod) {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let container = pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|first| first.name.clone());
    for previous in [true, false] {
        let which = LogParams {
            container: container.clone(),
            previous,
            tail_lines: Some(LOG_LINES_MAX),
            limit_bytes: Some(LOG_BYTES_MAX),
            ..LogParams::default()
        };
        match (pods.logs(name, &which).await, previous) {
            (Ok(log), true) => section(text, &format!("Log of {name} before its last restart"), log),
            (Ok(log), false) => section(text, &format!("Log of {name}"), log),
            // Most containers have never restarted, so they have no previous log.
            (Err(_), true) => {}
            (Err(error), false) => section(text, &format!("Log of {name}"), format!("cannot be read: {error}")),
        }
    }
}

fn object(text: &mut String, kind: &str, object: &impl Serialize) {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    redact(&mut value);
    let name = value.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    let title = format!("{kind} {name}");
    section(text, &title, format!("{value:#}"));
}

fn section(text: &mut String, title: &str, body: impl Display) {
    let _ = writeln!(text, "\n===== {title} =====\n{body}");
}

/// Redacts values that might be sensitive: those of environment variables, and the commands and arguments of all containers
/// except the node's. Also removes metadata that duplicates the object.
fn redact(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("managedFields");
            if let Some(annotations) = fields.get_mut("annotations").and_then(Value::as_object_mut) {
                annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
            }
            // The operator generates the node container's arguments, and they contain no secrets.
            let is_node = fields.get("name").is_some_and(|name| name == "node");
            for (name, field) in fields {
                let items = field.as_array_mut().into_iter().flatten();
                match name.as_str() {
                    "env" => items
                        .filter_map(|variable| variable.get_mut("value"))
                        .for_each(|value| *value = LEFT_OUT.into()),
                    "command" | "args" if !is_node => items.for_each(|word| *word = LEFT_OUT.into()),
                    _ => {}
                }
                redact(field);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn report_redacts_potential_secrets() {
        let mut text = String::new();
        let last = json!({"kubectl.kubernetes.io/last-applied-configuration": "hunter2", "team": "shop"});
        let containers = json!([
            {"name": "node", "args": ["serve"], "env": [{"name": "TOKEN", "value": "hunter2"}, {"name": "EMPTY"}]},
            {"name": "sidecar", "command": ["sh", "-c", "backup hunter2"], "args": ["--password=hunter2"],
             "livenessProbe": {"exec": {"command": ["check", "hunter2"]}}},
        ]);
        let pod = json!({
            "metadata": {"name": "demo-0", "annotations": last, "managedFields": ["hunter2"]},
            "spec": {"containers": containers},
        });
        object(&mut text, "Pod", &pod);
        assert!(
            text.contains("===== Pod demo-0 =====")
                && text.contains("TOKEN")
                && text.contains("shop")
                && text.contains("serve"),
            "{text}"
        );
        assert!(!text.contains("hunter2"), "{text}");
    }
}
