//! Executes the action that the planner has chosen, and sends the ring to nodes that have an older version of it.
//!
//! Here, the *cluster* is a `KeyValueCluster`, its *nodes* are the Annulus processes in its pods, and a *claim* is a PVC. Objects
//! are written with server-side apply under one field manager, except that the ring's `ConfigMap` is written with compare-and-swap.
//! Objects that the cluster does not own are never written: see [`crate::ownership`].

mod error;
mod held;
mod jobs;
mod migration;
mod removed_names;
mod ring;
mod status;

pub(crate) use status::apply_status;

pub use error::ApplyError;
pub use jobs::AppliedJobs;

use crate::api_server::NamespacedResource;
use crate::build::{self, Certificate, DesiredObjects, FINGERPRINT_ANNOTATION};
use crate::crd::KeyValueCluster;
use crate::nodes::NodeClient;
use crate::observe::Snapshot;
use crate::ownership::{self, FIELD_MANAGER, ForeignClaims, ForeignObject};
use crate::quantity;
use crate::rejection::Rejection;
use annulus_planner::{Action, Desired, Plan, Scaling};
use dynamo::ring::Ring;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use futures::try_join;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use rand::RngExt;
use rand::distr::Alphanumeric;
use serde::Serialize;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Maximum number of concurrent PVC lookups.
const CLAIM_LOOKUP_CONCURRENCY: usize = 16;
/// Length of a generated password, which gives 238 bits of entropy.
const PASSWORD_LENGTH: usize = 40;

/// The result of an action.
#[derive(Debug, Default)]
pub struct Applied {
    /// The ring that the action published, if any.
    pub ring: Option<Box<Ring>>,
    /// The error from requesting a certificate from cert-manager, if any. It does not affect the rest of the action.
    pub certificate_error: Option<ApplyError>,
    /// Objects that the API server rejected. The other objects were written.
    pub rejections: Vec<Rejection>,
    /// Generation of the `StatefulSet` after its pod template was written.
    pub generation: Option<i64>,
    /// The field manager whose edit of the pod template was reverted, if any.
    pub reverted_editor: Option<String>,
}

/// Executes actions on one cluster.
pub struct ActionExecutor<'a> {
    /// Client for the API server.
    pub client: &'a Client,
    /// Client for the nodes.
    pub nodes: &'a NodeClient,
    /// The cluster's resource.
    pub cluster: &'a KeyValueCluster,
    /// The observed state.
    pub snapshot: &'a Snapshot,
    /// The desired objects.
    pub desired_objects: &'a DesiredObjects,
}

impl ActionExecutor<'_> {
    /// Executes the planned action, and sends the ring to the nodes that lack it. An unreachable node receives the ring later, from
    /// its peers or in the next reconciliation.
    ///
    /// # Errors
    /// Fails with an [`ApplyError`], whose variant says whether anything was changed.
    pub async fn apply(&self, plan: &Plan) -> Result<Applied, ApplyError> {
        let applied = match &plan.action {
            Some(action) => self.perform(action).await?,
            None => Applied::default(),
        };
        match (&applied.ring, self.snapshot.observed.ring()) {
            (Some(ring), _) => self.send_ring(ring, &|_| true).await,
            (None, Some(ring)) => self.send_ring(ring, &|pod| plan.lagging.iter().any(|name| name == pod)).await,
            (None, None) => {}
        }
        Ok(applied)
    }

    /// Sets the owner references of the PVCs to implement `spec.storage.onDelete`. Does nothing if `desired` is `None`, which means
    /// that the spec is invalid or reconciliation is paused.
    ///
    /// # Errors
    /// Fails with an [`ApplyError`]. Some of the PVCs may already have been changed.
    pub async fn update_claim_owners(&self, desired: Option<&Desired>) -> Result<(), ApplyError> {
        let Some(desired) = desired else { return Ok(()) };
        let observed = &self.snapshot.observed;
        let stateful_set = self.snapshot.stateful_set.as_ref();
        for claim in &self.snapshot.claims {
            let name = claim.name_any();
            let volume = observed.volumes.iter().find(|volume| volume.name == name);
            let is_own = volume.is_some_and(|volume| desired.owns(observed.ring(), volume));
            if let Some(patch) = ownership::claim_owner_patch(self.cluster, stateful_set, &claim.metadata, is_own)
            {
                self.patch::<PersistentVolumeClaim>(&name, &patch, "owner references").await?;
            }
        }
        Ok(())
    }

    async fn perform(&self, action: &Action) -> Result<Applied, ApplyError> {
        match action {
            Action::ApplyObjects { replicas, decommissioned } => {
                return self.apply_all(*replicas, decommissioned).await;
            }
            Action::ScaleWorkload { replicas, decommissioned, why } => {
                let resource_version = match why {
                    // `PutBack` reverts a change of the replica count that was made outside the operator.
                    Scaling::Grow | Scaling::PutBack { .. } => {
                        self.adopt_claims(*replicas).await?;
                        None
                    }
                    Scaling::Hibernate => None,
                    Scaling::Shrink { proofs, resource_version } => {
                        // A *proof* is a leaving node's report that it has handed off all its data.
                        self.recheck_proofs(proofs).await?;
                        Some(resource_version.as_str())
                    }
                };
                self.apply_stateful_set(*replicas, decommissioned, resource_version).await?;
            }
            Action::RetryPods => {
                // Any change to the `StatefulSet` makes its controller try again to create the pods that were rejected.
                let now = Timestamp::now().to_string();
                let patch = serde_json::json!({"metadata": {"annotations": {build::RETRIED_ANNOTATION: now}}});
                self.patch::<StatefulSet>(&self.cluster.name_any(), &patch, "retry annotation").await?;
            }
            Action::KeepClaims { uid } => {
                let policy = serde_json::json!({"whenDeleted": "Retain"});
                let patch = serde_json::json!({"metadata": {"uid": uid}, "spec": {"persistentVolumeClaimRetentionPolicy": policy}});
                self.patch::<StatefulSet>(&self.cluster.name_any(), &patch, "PVC retention policy").await?;
            }
            Action::DeleteWorkload { uid } => self.delete::<StatefulSet>(&self.cluster.name_any(), uid).await?,
            Action::RecreateWorkload { uid } => self.delete_stateful_set_only(uid).await?,
            Action::StartVolumeCheck => self.start_volume_check().await?,
            Action::EndVolumeCheck { name, uid } => self.delete::<Job>(name, uid).await?,
            Action::CreateRing(ring)
            | Action::RestoreRing { ring, .. }
            | Action::AdoptRing { ring, .. }
            | Action::PublishRing { ring, .. } => {
                self.publish(ring).await?;
                return Ok(Applied { ring: Some(ring.clone()), ..Applied::default() });
            }
            Action::DeleteVolume { name, uid } => {
                self.delete::<PersistentVolumeClaim>(name, uid).await?;
            }
            Action::ReplaceVolume { volume, volume_uid, pod, pod_uid, .. } => {
                self.delete::<PersistentVolumeClaim>(volume, volume_uid).await?;
                self.delete::<Pod>(pod, pod_uid).await?;
            }
            Action::GrowVolume { name, bytes } => return self.grow_volume(name, *bytes).await,
            Action::LabelPod { name, uid } => {
                let labels = build::selector(&self.cluster.name_any());
                let patch = serde_json::json!({"metadata": {"uid": uid, "labels": labels}});
                self.patch::<Pod>(name, &patch, "labels").await?;
            }
            Action::RestartPods(pods) => {
                try_join_all(pods.iter().map(|(name, uid)| self.delete::<Pod>(name, uid))).await?;
            }
        }
        Ok(Applied::default())
    }

    /// Writes everything that is built from the spec alone.
    async fn apply_all(&self, replicas: u32, decommissioned: &BTreeSet<Uuid>) -> Result<Applied, ApplyError> {
        self.check_name_conflicts().await?;
        self.adopt_claims(replicas).await?;
        let mut applied = Applied::default();
        // Revert manual edits first, so that no pod is recreated from the edited template.
        let reverted_editor = self.revert_template_edits().await;
        applied.reverted_editor = record_rejection(reverted_editor, &mut applied.rejections)?.flatten();
        self.apply_objects(replicas, decommissioned, &mut applied).await?;
        // Request the certificate last. An error does not fail the action, because nodes can fall back to the certificate that the
        // operator generates.
        applied.certificate_error = self.request_certificate().await.err();
        applied.rejections.extend(applied.certificate_error.as_ref().and_then(ApplyError::rejection));
        Ok(applied)
    }

    /// Verifies, before anything is written, that each object to be written either does not exist yet or belongs to the cluster.
    async fn check_name_conflicts(&self) -> Result<(), ApplyError> {
        let DesiredObjects {
            nodes_service,
            client_service,
            pod_disruption_budget,
            network_policy,
            stateful_set,
            certificate: _,
            user_secret,
        } = self.desired_objects;
        let (nodes_service, client_service) = (nodes_service.name_any(), client_service.name_any());
        let (budget, stateful_set) = (pod_disruption_budget.name_any(), stateful_set.name_any());
        try_join!(
            self.owned_uid::<Service>(&nodes_service),
            self.owned_uid::<Service>(&client_service),
            self.owned_uid::<PodDisruptionBudget>(&budget),
            self.owned_uid::<StatefulSet>(&stateful_set),
            self.check_ring_name_conflict(),
        )?;
        if let Some(policy) = network_policy {
            self.owned_uid::<NetworkPolicy>(&policy.name_any()).await?;
        }
        if let Some(name) = user_secret {
            self.find_user_secret(name).await?;
        }
        Ok(())
    }

    /// Labels any existing PVCs that new pods would mount, so that later reconciliations find them. Fails if such a PVC belongs to
    /// something else. If it were adopted, a pod would write to it, and `onDelete: Delete` would delete it with the cluster.
    async fn adopt_claims(&self, replicas: u32) -> Result<(), ApplyError> {
        let current_replicas = self.snapshot.observed.workload.as_ref().map_or(0, |workload| workload.replicas);
        let names =
            (current_replicas..replicas).map(|ordinal| format!("data-{}-{ordinal}", self.cluster.name_any()));
        let found = names.map(|name| async move { self.metadata::<PersistentVolumeClaim>(&name).await });
        let found: Vec<_> = stream::iter(found).buffered(CLAIM_LOOKUP_CONCURRENCY).try_collect().await?;
        let found: Vec<ObjectMeta> = found.into_iter().flatten().collect();
        let foreign = found.iter().filter(|claim| !ownership::may_adopt(self.cluster, claim));
        let foreign =
            foreign.map(|claim| ownership::describe_foreign(self.cluster, "PersistentVolumeClaim", claim));
        let foreign: Vec<ForeignObject> = foreign.collect();
        if !foreign.is_empty() {
            return Err(ForeignClaims(foreign).into());
        }
        let unlabelled = found.iter().filter(|claim| !ownership::has_labels(self.cluster, claim));
        for name in unlabelled.filter_map(|claim| claim.name.as_ref()) {
            let patch = serde_json::json!({"metadata": {"labels": build::selector(&self.cluster.name_any())}});
            self.patch::<PersistentVolumeClaim>(name, &patch, "labels").await?;
        }
        Ok(())
    }

    /// Returns the UID of the object with this name, if it exists.
    ///
    /// # Errors
    /// Fails with [`ApplyError::ForeignObject`] if the object does not belong to the cluster.
    async fn owned_uid<T: NamespacedResource>(&self, name: &str) -> Result<Option<String>, ApplyError> {
        match self.metadata::<T>(name).await? {
            Some(found) if !ownership::may_write(self.cluster, &T::kind(&()), &found) => {
                Err(ownership::describe_foreign(self.cluster, &T::kind(&()), &found).into())
            }
            found => Ok(found.and_then(|found| found.uid)),
        }
    }

    async fn metadata<T: NamespacedResource>(&self, name: &str) -> Result<Option<ObjectMeta>, ApplyError> {
        let found = self.api::<T>().get_metadata_opt(name).await;
        let target = || format!("{} {name}", T::kind(&()));
        let found = found.map_err(|source| ApplyError::Read { target: target(), source })?;
        Ok(found.map(|found| found.metadata))
    }

    /// Writes all objects. If the API server rejects one, the others are still written.
    async fn apply_objects(
        &self,
        replicas: u32,
        decommissioned: &BTreeSet<Uuid>,
        applied: &mut Applied,
    ) -> Result<(), ApplyError> {
        let DesiredObjects {
            nodes_service,
            client_service,
            pod_disruption_budget,
            network_policy,
            stateful_set: _,
            certificate: _,
            user_secret,
        } = self.desired_objects;
        if let Some(name) = user_secret {
            self.ensure_user_secret(name).await?;
            record_rejection(self.apply_secret_template(name).await, &mut applied.rejections)?;
        }
        let rejections = &mut applied.rejections;
        record_rejection(self.apply_object(nodes_service).await, rejections)?;
        record_rejection(self.apply_object(client_service).await, rejections)?;
        record_rejection(self.apply_object(pod_disruption_budget).await, rejections)?;
        match network_policy {
            Some(policy) => drop(record_rejection(self.apply_object(policy).await, rejections)?),
            None => self.remove::<NetworkPolicy>(&self.cluster.name_any()).await?,
        }
        if let Some(name) = build::obsolete_certificate(self.cluster, self.snapshot.stateful_set.as_ref()) {
            self.remove::<Certificate>(&name).await?;
        }
        let result = self.apply_stateful_set(replicas, decommissioned, /* any_resource_version */ None).await;
        applied.generation = record_rejection(result, rejections)?.and_then(|result| result.generation);
        Ok(())
    }

    /// Reverts edits that others have made to the pod template, and returns the editor's field manager. Server-side apply alone
    /// would keep the fields that the operator does not set.
    async fn revert_template_edits(&self) -> Result<Option<String>, ApplyError> {
        let editor = |existing| Some((existing, ownership::template_editor(existing)?));
        let Some((existing, editor)) = self.snapshot.stateful_set.as_ref().and_then(editor) else {
            return Ok(None);
        };
        let name = existing.name_any();
        let patch = Patch::Merge(build::template_patch(existing, &self.desired_objects.stateful_set));
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        let result = self.api::<StatefulSet>().patch(&name, &parameters, &patch).await;
        let target = || format!("StatefulSet {name}");
        let result = result.map_err(|source| ApplyError::Write { target: target(), source })?;
        // Report the editor only if the patch has reverted something, which shows as a new generation. A change of the desired
        // `StatefulSet` also causes a new generation, so rule that out by comparing the fingerprints (hashes of the desired object).
        let same_spec = existing.annotations().get(FINGERPRINT_ANNOTATION)
            == self.desired_objects.stateful_set.annotations().get(FINGERPRINT_ANNOTATION);
        Ok((same_spec && result.metadata.generation != existing.metadata.generation).then_some(editor))
    }

    /// Returns the metadata of the default user's Secret, if it exists. Also accepts a Secret that an earlier cluster with the same
    /// name has left behind with its volumes.
    async fn find_user_secret(&self, name: &str) -> Result<Option<ObjectMeta>, ApplyError> {
        let is_ours = |found: &ObjectMeta| {
            ownership::controls(self.cluster, found) || ownership::is_leftover(self.cluster, found)
        };
        match self.metadata::<Secret>(name).await? {
            Some(found) if !is_ours(&found) => {
                Err(ownership::describe_foreign(self.cluster, "Secret", &found).into())
            }
            found => Ok(found),
        }
    }

    /// Creates the default user's Secret if it is missing. Its password is never changed afterwards, because applications have read
    /// it. The PVCs are added as owners, so that the Secret is garbage-collected only after the last PVC.
    async fn ensure_user_secret(&self, name: &str) -> Result<(), ApplyError> {
        let api = self.api::<Secret>();
        let owners = build::user_secret_owners(self.cluster, &self.snapshot.observed.volumes);
        let target = || format!("Secret {name}");
        let mut secret = match self.find_user_secret(name).await? {
            Some(found) if found.owner_references.as_ref() == Some(&owners) => return Ok(()),
            Some(_) => api.get(name).await.map_err(|source| ApplyError::Read { target: target(), source })?,
            None => {
                let mut secret = build::user_secret(self.cluster, &generate_password());
                // If the cluster already has a ring, the Secret is being recreated. Record when the password changed.
                if self.snapshot.observed.ring().is_some() {
                    let now = Timestamp::now().to_string();
                    secret.annotations_mut().insert(build::PASSWORD_SINCE_ANNOTATION.to_owned(), now);
                }
                secret
            }
        };
        secret.metadata.owner_references = Some(owners);
        create_or_replace(&api, &secret).await.map_err(|source| ApplyError::Write { target: target(), source })
    }

    /// Applies `spec.auth.secretTemplate` to the default user's Secret.
    async fn apply_secret_template(&self, name: &str) -> Result<(), ApplyError> {
        let api = self.api::<Secret>();
        let target = || format!("Secret {name}");
        let found = api.get(name).await.map_err(|source| ApplyError::Read { target: target(), source })?;
        let mut secret = found.clone();
        build::apply_template(
            &mut secret,
            self.cluster.spec.auth.as_ref().and_then(|auth| auth.secret_template.as_ref()),
        );
        if secret == found {
            return Ok(());
        }
        create_or_replace(&api, &secret).await.map_err(|source| ApplyError::Write { target: target(), source })
    }

    /// Applies the `StatefulSet` with this replica count. `decommissioned`, the IDs of the nodes that were safely removed, is
    /// recorded in an annotation. With a `resource_version`, the write fails if the `StatefulSet` has changed since that version.
    async fn apply_stateful_set(
        &self,
        replicas: u32,
        decommissioned: &BTreeSet<Uuid>,
        resource_version: Option<&str>,
    ) -> Result<ObjectMeta, ApplyError> {
        // Redirect the DNS names of removed nodes, except for hibernation (zero replicas), which removes no node.
        // An error is only logged, because some platforms forbid the redirection, and scaling must still work
        // there.
        if replicas > 0
            && let Err(error) = self.redirect_removed_names(replicas).await
        {
            tracing::warn!(%error, "cannot update the DNS names of removed nodes");
        }
        let mut stateful_set =
            build::with_replicas(self.desired_objects.stateful_set.clone(), replicas, decommissioned);
        stateful_set.metadata.resource_version = resource_version.map(str::to_owned);
        self.apply_object::<StatefulSet>(&stateful_set).await
    }

    async fn request_certificate(&self) -> Result<(), ApplyError> {
        let Some(certificate) = &self.desired_objects.certificate else { return Ok(()) };
        self.apply_object(certificate).await.map(drop).map_err(|error| match error {
            // If cert-manager's CRD is missing, the response is plain text without a reason, so match the status
            // code.
            ApplyError::Read { source: kube::Error::Api(status), .. }
            | ApplyError::Write { source: kube::Error::Api(status), .. }
                if status.code == 404 =>
            {
                ApplyError::NoCertManager
            }
            error => error,
        })
    }

    /// Deletes an object that the spec no longer requires. Does nothing if the object does not belong to the cluster.
    async fn remove<T: NamespacedResource>(&self, name: &str) -> Result<(), ApplyError> {
        match self.owned_uid::<T>(name).await {
            Ok(Some(uid)) => self.delete::<T>(name, &uid).await,
            Ok(None) | Err(ApplyError::ForeignObject(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Requests a new size for a PVC. A size other than `spec.storage.size` comes from automatic growth. If such a size is
    /// rejected, the message refers the user to `spec.storage.maxSize` instead.
    async fn grow_volume(&self, name: &str, bytes: u128) -> Result<Applied, ApplyError> {
        let size = &self.cluster.spec.storage.size;
        let is_automatic = quantity::bytes(size) != Some(bytes);
        let size = if is_automatic { quantity::format_bytes(bytes) } else { size.clone() };
        let patch = serde_json::json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let mut applied = Applied::default();
        record_rejection(
            self.patch::<PersistentVolumeClaim>(name, &patch, "size").await,
            &mut applied.rejections,
        )?;
        for rejection in applied.rejections.iter_mut().filter(|_| is_automatic) {
            rejection.message = rejection.message.replace("spec.storage.size", "spec.storage.maxSize");
        }
        Ok(applied)
    }

    /// Patches an object. `description` names the patched fields in error messages.
    async fn patch<T: NamespacedResource>(
        &self,
        name: &str,
        patch: &serde_json::Value,
        description: &str,
    ) -> Result<(), ApplyError> {
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        // Use a strategic merge patch. A JSON merge patch would replace the whole list of owners, including unrelated ones.
        let result = self.api::<T>().patch(name, &parameters, &Patch::Strategic(patch)).await;
        let target = || format!("{} {name} ({description})", T::kind(&()));
        result.map(|_| ()).map_err(|source| ApplyError::Write { target: target(), source })
    }

    /// Applies an object, unless an object with that name exists and does not belong to the cluster. Returns the resulting
    /// metadata.
    async fn apply_object<T: NamespacedResource + Serialize>(&self, object: &T) -> Result<ObjectMeta, ApplyError> {
        let name = object.name_any();
        let mut object = object.clone();
        // If the object exists, set its UID, so that the API server rejects the write if the object is replaced in the meantime.
        // If it does not exist, do not force the apply, so that the write conflicts with any object that is created in the meantime.
        object.meta_mut().uid = self.owned_uid::<T>(&name).await?;
        let force = object.meta().uid.is_some();
        if !force {
            self.check_cluster_exists().await?;
        }
        let parameters = PatchParams { force, ..PatchParams::apply(FIELD_MANAGER) };
        let result = self.api::<T>().patch(&name, &parameters, &Patch::Apply(&object)).await;
        let target = || format!("{} {name}", T::kind(&()));
        result.map(|object| object.meta().clone()).map_err(|source| ApplyError::Write { target: target(), source })
    }

    /// Fails if the cluster was deleted during this reconciliation. An object may be missing because of that
    /// deletion, and must then not be recreated. Kubernetes would garbage-collect a recreated `StatefulSet`, but
    /// not the PVCs that the `StatefulSet` had created in the meantime.
    async fn check_cluster_exists(&self) -> Result<(), ApplyError> {
        match self.metadata::<KeyValueCluster>(&self.cluster.name_any()).await? {
            Some(live) if live.uid == self.cluster.metadata.uid && live.deletion_timestamp.is_none() => Ok(()),
            _ => Err(ApplyError::ConcurrentChange("the KeyValueCluster")),
        }
    }

    /// Deletes the object with this UID, and succeeds if it is already gone. The deletion cascades, because a Job's pods would
    /// otherwise remain.
    async fn delete<T: NamespacedResource>(&self, name: &str, uid: &str) -> Result<(), ApplyError> {
        self.delete_with::<T>(name, uid, DeleteParams::background()).await
    }

    async fn delete_with<T: NamespacedResource>(
        &self,
        name: &str,
        uid: &str,
        parameters: DeleteParams,
    ) -> Result<(), ApplyError> {
        let parameters =
            parameters.preconditions(Preconditions { uid: Some(uid.to_owned()), resource_version: None });
        match self.api::<T>().delete(name, &parameters).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(source) => Err(ApplyError::Write { target: format!("{} {name}", T::kind(&())), source }),
        }
    }

    fn api<T: NamespacedResource>(&self) -> Api<T> {
        Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }
}

/// Generates a password that needs no escaping in a URL.
pub(crate) fn generate_password() -> String {
    rand::rng().sample_iter(Alphanumeric).take(PASSWORD_LENGTH).map(char::from).collect()
}

/// Creates the object, or replaces it with compare-and-swap if it has a resource version.
pub(crate) async fn create_or_replace<T: NamespacedResource + Serialize>(
    api: &Api<T>,
    object: &T,
) -> Result<(), kube::Error> {
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
    let result = match object.meta().resource_version {
        None => api.create(&parameters, object).await,
        Some(_) => api.replace(&object.name_any(), &parameters, object).await,
    };
    result.map(drop)
}

/// If validation or admission rejected a write, appends it to `rejections` and returns `None`. Other results pass through.
fn record_rejection<T>(
    result: Result<T, ApplyError>,
    rejections: &mut Vec<Rejection>,
) -> Result<Option<T>, ApplyError> {
    result.map(Some).or_else(|error| {
        rejections.push(error.rejection().ok_or(error)?);
        Ok(None)
    })
}
