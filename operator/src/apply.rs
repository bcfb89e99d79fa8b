//! Executes the planned action, and sends the ring to nodes that have an older epoch.
//!
//! Objects are written with server-side apply under one field manager, and the ring's `ConfigMap` with compare-and-swap. Objects
//! that the cluster does not own are never written: see [`crate::ownership`].

mod jobs;
mod ring;

pub use jobs::AppliedJobs;

use crate::api_server::{Object, explain};
use crate::build::{self, BUILT_FROM, Built, Certificate};
use crate::crd::KeyValueCluster;
use crate::nodes::{GrpcNodes, NodeError};
use crate::observe::Seen;
use crate::ownership::{self, FIELD_MANAGER, Foreign, ForeignClaims};
use crate::quantity;
use crate::refusal::{Refusal, refused};
use annulus_planner::{Action, Desired, Plan, Scaling};
use dynamo::moves::NotYet;
use dynamo::ring::Ring;
use futures::stream::{self, StreamExt, TryStreamExt};
use futures::try_join;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use rand::Rng;
use rand::distr::Alphanumeric;
use serde::Serialize;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Maximum number of concurrent PVC lookups.
const CLAIMS_AT_ONCE_MAX: usize = 16;
/// Length of a generated password, which gives 238 bits of entropy.
const PASSWORD_LENGTH: usize = 40;

/// An action failed, possibly after some of its writes. The next reconciliation plans again from the observed state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The API server rejected a write, or did not respond. In the latter case, the write may have been applied.
    #[error("writing {what} failed: {}", explain(source))]
    Write {
        /// The object that was being written.
        what: String,
        /// The underlying error.
        #[source]
        source: kube::Error,
    },
    /// The API server rejected a read, or did not respond.
    #[error("reading {what} failed; nothing was changed: {}", explain(source))]
    Read {
        /// The object that was being read.
        what: String,
        /// The underlying error.
        #[source]
        source: kube::Error,
    },
    /// A name that the cluster needs is taken by an object that it does not own. The object was not changed.
    #[error(transparent)]
    Foreign(#[from] Foreign),
    /// PVCs with names that the cluster needs belong to something else. Nothing was changed.
    #[error(transparent)]
    ForeignClaims(#[from] ForeignClaims),
    /// The keys in a Secret are invalid. Nothing was changed.
    #[error(
        "the keys in Secret {secret} cannot be used: {source}; restore it from a backup, or delete it to generate new keys"
    )]
    Credentials {
        /// Name of the Secret.
        secret: String,
        /// Why the keys are invalid.
        source: annulus_pki::PkiError,
    },
    /// Pods of an earlier cluster with the same name still use that cluster's keys. Nothing was changed.
    #[error(
        "pods of an earlier cluster with this name are still running; they are being stopped, and this cluster will adopt their volumes"
    )]
    Predecessor,
    /// The API server does not serve cert-manager's `Certificate` resource.
    #[error(
        "spec.tls.issuerRef needs cert-manager, which is not installed; install it, or name a Secret in spec.tls.secretName. Until then, nodes present the cluster's own certificate to clients"
    )]
    NoCertManager,
    /// The ring could not be signed. Nothing was changed.
    #[error("the ring was not published: {0}")]
    Sign(#[from] NodeError),
    /// A node's proof that its pod can be removed failed the final check. Nothing was changed.
    #[error("{pod} cannot be removed yet: {why}")]
    Proof {
        /// Name of the pod.
        pod: String,
        /// The condition that was not met.
        why: NotYet,
    },
    /// An object changed between planning and the final check. Nothing was changed.
    #[error("{0} was modified concurrently")]
    Changed(&'static str),
}

impl ApplyError {
    /// Returns the reason code for the status condition.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Foreign(_) | Self::ForeignClaims(_) => "ObjectNotOwned",
            Self::Credentials { .. } => "CredentialsUnusable",
            Self::Predecessor => "PredecessorRuns",
            Self::NoCertManager => "NoCertManager",
            Self::Write { .. } | Self::Read { .. } | Self::Sign(_) | Self::Proof { .. } | Self::Changed(_) => {
                "ActionFailed"
            }
        }
    }
}

/// The result of an action.
#[derive(Debug, Default)]
pub struct Applied {
    /// The ring that the action published, if any.
    pub ring: Option<Box<Ring>>,
    /// The error from requesting a certificate from cert-manager, if any. It does not affect the rest of the action.
    pub no_certificate: Option<ApplyError>,
    /// Objects that the API server rejected. The other objects were written.
    pub refused: Vec<Refusal>,
    /// Generation of the `StatefulSet` after its pod template was written.
    pub generation: Option<i64>,
    /// The field manager whose edit of the pod template was reverted, if any.
    pub put_back: Option<String>,
}

/// Executes actions on one cluster.
pub struct ActionExecutor<'a> {
    /// Client for the API server.
    pub client: &'a Client,
    /// Client for the nodes.
    pub nodes: &'a GrpcNodes,
    /// The cluster's resource.
    pub cluster: &'a KeyValueCluster,
    /// The observed state.
    pub seen: &'a Seen,
    /// The desired objects.
    pub built: &'a Built,
}

impl ActionExecutor<'_> {
    /// Executes the planned action, and sends the ring to the nodes that lack it. An unreachable node receives it later, from its
    /// peers or in the next call.
    ///
    /// # Errors
    /// Fails with an [`ApplyError`], whose variant says whether anything was changed.
    pub async fn apply(&self, plan: &Plan) -> Result<Applied, ApplyError> {
        let applied = match &plan.action {
            Some(action) => self.perform(action).await?,
            None => Applied::default(),
        };
        match (&applied.ring, self.seen.observed.ring()) {
            (Some(ring), _) => self.hand_over(ring, &|_| true).await,
            (None, Some(ring)) => self.hand_over(ring, &|pod| plan.lagging.iter().any(|name| name == pod)).await,
            (None, None) => {}
        }
        Ok(applied)
    }

    /// Sets the owner references of the PVCs to implement `spec.storage.onDelete`. Does nothing if `desired` is `None`, which
    /// means that the spec is invalid or paused.
    ///
    /// # Errors
    /// Fails with an [`ApplyError`]. Some of the PVCs may already have been changed.
    pub async fn own_claims(&self, desired: Option<&Desired>) -> Result<(), ApplyError> {
        let Some(desired) = desired else { return Ok(()) };
        let (observed, workload) = (&self.seen.observed, self.seen.stateful_set.as_ref());
        for claim in &self.seen.claims {
            let name = claim.name_any();
            let volume = observed.volumes.iter().find(|volume| volume.name == name);
            let is_own = volume.is_some_and(|volume| desired.owns(observed.ring(), volume));
            if let Some(patch) = ownership::claim_patch(self.cluster, workload, &claim.metadata, is_own) {
                self.patch::<PersistentVolumeClaim>(&name, &patch, "owner references").await?;
            }
        }
        Ok(())
    }

    async fn perform(&self, action: &Action) -> Result<Applied, ApplyError> {
        match action {
            Action::ApplyObjects { replicas, proven } => {
                self.check_names().await?;
                self.take_claims(*replicas).await?;
                let mut applied = Applied::default();
                // Revert manual edits first, so that no pod is recreated from the edited template.
                let put_back = self.put_back_template().await;
                applied.put_back = unless_refused(put_back, &mut applied.refused)?.flatten();
                self.apply_objects(*replicas, proven, &mut applied).await?;
                // This comes last and does not fail the action, because nodes can fall back to the cluster's own certificate.
                applied.no_certificate = self.order_certificate().await.err();
                return Ok(applied);
            }
            Action::ScaleWorkload { replicas, proven, why } => {
                let version = match why {
                    Scaling::Grow | Scaling::PutBack { .. } => {
                        self.take_claims(*replicas).await?;
                        None
                    }
                    Scaling::Shrink { proofs, resource_version } => {
                        self.check_again(proofs).await?;
                        Some(resource_version.as_str())
                    }
                };
                self.apply_stateful_set(*replicas, proven, version).await?;
            }
            Action::RetryPods => {
                // Any change to the `StatefulSet` makes its controller retry.
                let now = Timestamp::now().to_string();
                let patch = serde_json::json!({"metadata": {"annotations": {build::RETRIED: now}}});
                self.patch::<StatefulSet>(&self.cluster.name_any(), &patch, "retry annotation").await?;
            }
            Action::KeepClaims { uid } => {
                let policy = serde_json::json!({"whenDeleted": "Retain"});
                let patch = serde_json::json!({"metadata": {"uid": uid}, "spec": {"persistentVolumeClaimRetentionPolicy": policy}});
                self.patch::<StatefulSet>(&self.cluster.name_any(), &patch, "PVC retention policy").await?;
            }
            Action::DeleteWorkload { uid } => self.delete::<StatefulSet>(&self.cluster.name_any(), uid).await?,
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
            Action::ReplaceVolume { volume, volume_uid, pod, pod_uid, why: _ } => {
                self.delete::<PersistentVolumeClaim>(volume, volume_uid).await?;
                self.delete::<Pod>(pod, pod_uid).await?;
            }
            Action::GrowVolume { name, bytes } => return self.grow_volume(name, *bytes).await,
            Action::LabelPod { name, uid } => {
                let labels = build::selector(&self.cluster.name_any());
                let patch = serde_json::json!({"metadata": {"uid": uid, "labels": labels}});
                self.patch::<Pod>(name, &patch, "labels").await?;
            }
            Action::RestartPod { name, uid } => self.delete::<Pod>(name, uid).await?,
        }
        Ok(Applied::default())
    }

    /// Verifies, before anything is written, that no name that the cluster needs is taken by an object that it does not own.
    async fn check_names(&self) -> Result<(), ApplyError> {
        let Built {
            nodes_service,
            client_service,
            pod_disruption_budget,
            network_policy,
            stateful_set,
            certificate: _,
            user_secret,
        } = self.built;
        let (nodes_service, client_service) = (nodes_service.name_any(), client_service.name_any());
        let (budget, stateful_set) = (pod_disruption_budget.name_any(), stateful_set.name_any());
        try_join!(
            self.own_uid::<Service>(&nodes_service),
            self.own_uid::<Service>(&client_service),
            self.own_uid::<PodDisruptionBudget>(&budget),
            self.own_uid::<StatefulSet>(&stateful_set),
            self.check_ring_name(),
        )?;
        if let Some(policy) = network_policy {
            self.own_uid::<NetworkPolicy>(&policy.name_any()).await?;
        }
        if let Some(name) = user_secret {
            self.find_user(name).await?;
        }
        Ok(())
    }

    /// Verifies that new pods would not mount PVCs that belong to something else. Otherwise the pods would write to them, and
    /// `onDelete: Delete` would delete them with the cluster. Labels the adopted PVCs, so that later reconciliations find them.
    async fn take_claims(&self, replicas: u32) -> Result<(), ApplyError> {
        let there = self.seen.observed.workload.as_ref().map_or(0, |workload| workload.replicas);
        let names = (there..replicas).map(|ordinal| format!("data-{}-{ordinal}", self.cluster.name_any()));
        let found = names.map(|name| async move { self.metadata::<PersistentVolumeClaim>(&name).await });
        let found: Vec<_> = stream::iter(found).buffered(CLAIMS_AT_ONCE_MAX).try_collect().await?;
        let found: Vec<ObjectMeta> = found.into_iter().flatten().collect();
        let foreign = found.iter().filter(|claim| !ownership::may_take(self.cluster, claim));
        let foreign = foreign.map(|claim| ownership::foreign(self.cluster, "PersistentVolumeClaim", claim));
        let foreign: Vec<Foreign> = foreign.collect();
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
    /// Fails with [`ApplyError::Foreign`] if the object does not belong to the cluster.
    async fn own_uid<T: Object>(&self, name: &str) -> Result<Option<String>, ApplyError> {
        match self.metadata::<T>(name).await? {
            Some(found) if !ownership::may_write(self.cluster, &T::kind(&()), &found) => {
                Err(ownership::foreign(self.cluster, &T::kind(&()), &found).into())
            }
            found => Ok(found.and_then(|found| found.uid)),
        }
    }

    async fn metadata<T: Object>(&self, name: &str) -> Result<Option<ObjectMeta>, ApplyError> {
        let found = self.api::<T>().get_metadata_opt(name).await;
        let what = || format!("{} {name}", T::kind(&()));
        let found = found.map_err(|source| ApplyError::Read { what: what(), source })?;
        Ok(found.map(|found| found.metadata))
    }

    /// Writes all objects. If the API server rejects one, the others are still written.
    async fn apply_objects(
        &self,
        replicas: u32,
        proven: &BTreeSet<Uuid>,
        applied: &mut Applied,
    ) -> Result<(), ApplyError> {
        let Built {
            nodes_service,
            client_service,
            pod_disruption_budget,
            network_policy,
            stateful_set: _,
            certificate: _,
            user_secret,
        } = self.built;
        if let Some(name) = user_secret {
            self.keep_user(name).await?;
            unless_refused(self.apply_secret_template(name).await, &mut applied.refused)?;
        }
        let refused = &mut applied.refused;
        unless_refused(self.apply_one(nodes_service).await, refused)?;
        unless_refused(self.apply_one(client_service).await, refused)?;
        unless_refused(self.apply_one(pod_disruption_budget).await, refused)?;
        match network_policy {
            Some(policy) => drop(unless_refused(self.apply_one(policy).await, refused)?),
            None => self.remove::<NetworkPolicy>(&self.cluster.name_any()).await?,
        }
        if let Some(name) = build::needless_certificate(self.cluster, self.seen.stateful_set.as_ref()) {
            self.remove::<Certificate>(&name).await?;
        }
        let written = self.apply_stateful_set(replicas, proven, None).await;
        applied.generation = unless_refused(written, refused)?.and_then(|written| written.generation);
        Ok(())
    }

    /// Reverts edits that others have made to the pod template, and returns the editor's field manager. Server-side apply alone
    /// would keep the fields that the operator does not set.
    async fn put_back_template(&self) -> Result<Option<String>, ApplyError> {
        let editor = |there| Some((there, ownership::template_editor(there)?));
        let Some((there, editor)) = self.seen.stateful_set.as_ref().and_then(editor) else { return Ok(None) };
        let name = there.name_any();
        let patch = Patch::Merge(build::template_patch(there, &self.built.stateful_set));
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        let written = self.api::<StatefulSet>().patch(&name, &parameters, &patch).await;
        let what = || format!("StatefulSet {name}");
        let written = written.map_err(|source| ApplyError::Write { what: what(), source })?;
        // If the spec has changed too, a changed template does not show that an edit was reverted.
        let same_spec =
            there.annotations().get(BUILT_FROM) == self.built.stateful_set.annotations().get(BUILT_FROM);
        Ok((same_spec && written.metadata.generation != there.metadata.generation).then_some(editor))
    }

    /// Returns the metadata of the default user's Secret, if it exists. It may be left over, together with the volumes, from an
    /// earlier cluster with the same name.
    async fn find_user(&self, name: &str) -> Result<Option<ObjectMeta>, ApplyError> {
        let is_ours = |found: &ObjectMeta| {
            ownership::controls(self.cluster, found) || ownership::stayed_behind(self.cluster, found)
        };
        match self.metadata::<Secret>(name).await? {
            Some(found) if !is_ours(&found) => Err(ownership::foreign(self.cluster, "Secret", &found).into()),
            found => Ok(found),
        }
    }

    /// Creates the default user's Secret if it is missing. Its password is never changed afterwards, because applications have
    /// read it. The PVCs are added as owners, so that the Secret is deleted only with the last of them.
    async fn keep_user(&self, name: &str) -> Result<(), ApplyError> {
        let api = self.api::<Secret>();
        let owners = build::user_owners(self.cluster, &self.seen.observed.volumes);
        let what = || format!("Secret {name}");
        let mut secret = match self.find_user(name).await? {
            Some(found) if found.owner_references.as_ref() == Some(&owners) => return Ok(()),
            Some(_) => api.get(name).await.map_err(|source| ApplyError::Read { what: what(), source })?,
            None => {
                let mut secret = build::user_secret(self.cluster, &new_password());
                if self.seen.observed.ring().is_some() {
                    let now = Timestamp::now().to_string();
                    secret.annotations_mut().insert(build::PASSWORD_SINCE.to_owned(), now);
                }
                secret
            }
        };
        secret.metadata.owner_references = Some(owners);
        store(&api, &secret).await.map_err(|source| ApplyError::Write { what: what(), source })
    }

    /// Applies `spec.auth.secretTemplate` to the default user's Secret.
    async fn apply_secret_template(&self, name: &str) -> Result<(), ApplyError> {
        let (api, what) = (self.api::<Secret>(), || format!("Secret {name}"));
        let found = api.get(name).await.map_err(|source| ApplyError::Read { what: what(), source })?;
        let mut secret = found.clone();
        build::apply_template(
            &mut secret,
            self.cluster.spec.auth.as_ref().and_then(|auth| auth.secret_template.as_ref()),
        );
        if secret == found {
            return Ok(());
        }
        store(&api, &secret).await.map_err(|source| ApplyError::Write { what: what(), source })
    }

    async fn apply_stateful_set(
        &self,
        replicas: u32,
        proven: &BTreeSet<Uuid>,
        version: Option<&str>,
    ) -> Result<ObjectMeta, ApplyError> {
        let mut stateful_set = build::scaled(self.built.stateful_set.clone(), replicas, proven);
        stateful_set.metadata.resource_version = version.map(str::to_owned);
        self.apply_one::<StatefulSet>(&stateful_set).await
    }

    async fn order_certificate(&self) -> Result<(), ApplyError> {
        let Some(certificate) = &self.built.certificate else { return Ok(()) };
        self.apply_one(certificate).await.map(drop).map_err(|error| match error {
            ApplyError::Write { source: kube::Error::Api(status), .. } if status.is_not_found() => {
                ApplyError::NoCertManager
            }
            error => error,
        })
    }

    /// Deletes an object that the spec no longer requires, unless it does not belong to the cluster.
    async fn remove<T: Object>(&self, name: &str) -> Result<(), ApplyError> {
        match self.own_uid::<T>(name).await {
            Ok(Some(uid)) => self.delete::<T>(name, &uid).await,
            Ok(None) | Err(ApplyError::Foreign(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn grow_volume(&self, name: &str, bytes: u128) -> Result<Applied, ApplyError> {
        let size = &self.cluster.spec.storage.size;
        let is_automatic = quantity::bytes(size) != Some(bytes);
        let size = if is_automatic { quantity::of_bytes(bytes) } else { size.clone() };
        let patch = serde_json::json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let mut applied = Applied::default();
        unless_refused(self.patch::<PersistentVolumeClaim>(name, &patch, "size").await, &mut applied.refused)?;
        for refusal in applied.refused.iter_mut().filter(|_| is_automatic) {
            refusal.why = refusal.why.replace("spec.storage.size", "spec.storage.maxSize");
        }
        Ok(applied)
    }

    async fn patch<T: Object>(&self, name: &str, patch: &serde_json::Value, part: &str) -> Result<(), ApplyError> {
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        // Use a strategic merge patch. A JSON merge patch would replace the whole list of owners, including unrelated ones.
        let written = self.api::<T>().patch(name, &parameters, &Patch::Strategic(patch)).await;
        let what = || format!("{} {name} ({part})", T::kind(&()));
        written.map(|_| ()).map_err(|source| ApplyError::Write { what: what(), source })
    }

    /// Applies an object, unless its name is taken by one that does not belong to the cluster. Returns the resulting metadata.
    async fn apply_one<T: Object + Serialize>(&self, object: &T) -> Result<ObjectMeta, ApplyError> {
        let name = object.name_any();
        let mut object = object.clone();
        // With the UID set, the API server rejects the write if the object has been replaced in the meantime. If there was no
        // object, the apply is not forced, so that it conflicts with one that was created in the meantime.
        object.meta_mut().uid = self.own_uid::<T>(&name).await?;
        let force = object.meta().uid.is_some();
        let parameters = PatchParams { force, ..PatchParams::apply(FIELD_MANAGER) };
        let written = self.api::<T>().patch(&name, &parameters, &Patch::Apply(&object)).await;
        let what = || format!("{} {name}", T::kind(&()));
        written.map(|object| object.meta().clone()).map_err(|source| ApplyError::Write { what: what(), source })
    }

    /// Deletes the object with this UID, and succeeds if it is already gone. The deletion cascades, because a Job's pods would
    /// otherwise remain.
    async fn delete<T: Object>(&self, name: &str, uid: &str) -> Result<(), ApplyError> {
        let preconditions = Preconditions { uid: Some(uid.to_owned()), resource_version: None };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::background() };
        match self.api::<T>().delete(name, &parameters).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(source) => Err(ApplyError::Write { what: format!("{} {name}", T::kind(&())), source }),
        }
    }

    fn api<T: Object>(&self) -> Api<T> {
        Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }
}

/// Generates a password that needs no escaping in a URL.
pub(crate) fn new_password() -> String {
    rand::rng().sample_iter(Alphanumeric).take(PASSWORD_LENGTH).map(char::from).collect()
}

/// Writes the status of an object, unless it has been replaced by another with the same name. Returns the updated object.
pub(crate) async fn store_status<T: Object>(
    client: &Client,
    object: &T,
    status: &impl Serialize,
) -> Result<T, kube::Error> {
    let patch = serde_json::json!({
        "apiVersion": T::api_version(&()),
        "kind": T::kind(&()),
        "metadata": {"name": object.name_any(), "uid": object.uid()},
        "status": status,
    });
    let api: Api<T> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    api.patch_status(&object.name_any(), &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(patch)).await
}

/// Creates the object, or replaces it with compare-and-swap if it has a resource version.
pub(crate) async fn store<T: Object + Serialize>(api: &Api<T>, object: &T) -> Result<(), kube::Error> {
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
    let written = match object.meta().resource_version {
        None => api.create(&parameters, object).await,
        Some(_) => api.replace(&object.name_any(), &parameters, object).await,
    };
    written.map(drop)
}

/// Passes on the result of a write, except that a rejection by validation or admission is recorded in `noted` and returns `None`.
fn unless_refused<T>(written: Result<T, ApplyError>, noted: &mut Vec<Refusal>) -> Result<Option<T>, ApplyError> {
    let error = match written {
        Ok(written) => return Ok(Some(written)),
        Err(error) => error,
    };
    let refusal = match &error {
        ApplyError::Write { what, source } => refused(source).zip(what.split_once(' ')),
        _ => None,
    };
    let Some((why, (kind, name))) = refusal else { return Err(error) };
    noted.push(Refusal { kind: kind.to_owned(), name: name.to_owned(), why });
    Ok(None)
}
