//! The `confirm-loss` command. A cluster reports data loss until an administrator confirms it.

use crate::cluster::Source;
use anyhow::Context;
use kube::api::DynamicObject;
use serde_json::Value;

/// The annotation that lists the node incarnations whose data is abandoned.
const GIVE_UP: &str = "annulus.dev/give-up";

/// Confirms the data loss that the cluster reports.
pub async fn confirm(source: &Source, cluster: &str) -> anyhow::Result<String> {
    let resource = source.resource(cluster).await?;
    let named = named(&resource).with_context(|| format!("kvc/{cluster} reports no data loss"))?;
    source.annotate(cluster, GIVE_UP, &named).await?;
    let nodes = resource.data["status"]["lostData"]["nodes"].as_array().into_iter().flatten();
    let nodes: Vec<&str> = nodes.filter_map(Value::as_str).collect();
    Ok(format!("confirmed the loss of the data that was stored only on {}", nodes.join(", ")))
}

/// Returns the new value of the annotation: its current entries plus the lost incarnations. Returns `None` if no data is lost.
fn named(resource: &DynamicObject) -> Option<String> {
    let lost = resource.data["status"]["lostData"]["incarnations"].as_array()?;
    let before = resource.metadata.annotations.as_ref().and_then(|annotations| annotations.get(GIVE_UP));
    let mut named: Vec<&str> = before.iter().flat_map(|named| named.split(',')).map(str::trim).collect();
    for incarnation in lost.iter().filter_map(Value::as_str) {
        if !named.contains(&incarnation) {
            named.push(incarnation);
        }
    }
    Some(named.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn confirming_a_loss_keeps_earlier_confirmations() {
        let resource = |annotations: Value, status: Value| -> DynamicObject {
            let metadata = json!({"name": "demo", "annotations": annotations});
            serde_json::from_value(
                json!({"apiVersion": "x/v1", "kind": "X", "metadata": metadata, "status": status}),
            )
            .unwrap()
        };
        let lost =
            json!({"lostData": {"partitions": 8, "nodes": ["demo-0", "demo-1"], "incarnations": ["b", "c"]}});
        assert_eq!(named(&resource(json!({}), lost.clone())).as_deref(), Some("b,c"));
        assert_eq!(named(&resource(json!({GIVE_UP: "a, b"}), lost)).as_deref(), Some("a,b,c"));
        assert_eq!(named(&resource(json!({GIVE_UP: "a"}), json!({}))), None);
    }
}
