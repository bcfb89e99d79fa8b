//! The `confirm-loss` command. A cluster reports data loss until an administrator confirms the loss.

use crate::cluster::{Kubernetes, Resource};
use annulus_planner::GIVE_UP_ANNOTATION;
use anyhow::Context;

/// Confirms the data loss that the cluster reports.
pub async fn confirm(kubernetes: &Kubernetes, cluster: &str) -> anyhow::Result<String> {
    let resource = kubernetes.resource(cluster).await?;
    let value = annotation_value(&resource).with_context(|| format!("kvc/{cluster} reports no data loss"))?;
    kubernetes.annotate(cluster, GIVE_UP_ANNOTATION, Some(&value)).await?;
    let nodes = resource.status.lost_data.unwrap_or_default().nodes;
    Ok(format!("confirmed the loss of the data that was stored only on {}", nodes.join(", ")))
}

/// Returns the new value of the annotation: its current entries plus the lost incarnations. Returns `None` if no data is lost.
fn annotation_value(resource: &Resource) -> Option<String> {
    let lost = resource.status.lost_data.as_ref()?;
    let current =
        resource.metadata.annotations.as_ref().and_then(|annotations| annotations.get(GIVE_UP_ANNOTATION));
    let mut incarnations: Vec<&str> = current.iter().flat_map(|value| value.split(',')).map(str::trim).collect();
    for incarnation in lost.incarnations.iter().map(String::as_str) {
        if !incarnations.contains(&incarnation) {
            incarnations.push(incarnation);
        }
    }
    Some(incarnations.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn confirming_a_loss_keeps_earlier_confirmations() {
        let resource = |annotations: Value, status: Value| -> Resource {
            let metadata = json!({"name": "demo", "annotations": annotations});
            serde_json::from_value(
                json!({"apiVersion": "x/v1", "kind": "X", "metadata": metadata, "status": status}),
            )
            .unwrap()
        };
        let lost =
            json!({"lostData": {"partitions": 8, "nodes": ["demo-0", "demo-1"], "incarnations": ["b", "c"]}});
        assert_eq!(annotation_value(&resource(json!({}), lost.clone())).as_deref(), Some("b,c"));
        assert_eq!(
            annotation_value(&resource(json!({GIVE_UP_ANNOTATION: "a, b"}), lost)).as_deref(),
            Some("a,b,c")
        );
        assert_eq!(annotation_value(&resource(json!({GIVE_UP_ANNOTATION: "a"}), json!({}))), None);
    }
}
