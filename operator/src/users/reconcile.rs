//! Reconciles the `KeyValueUser`s of one cluster. Each user gets a Secret with its credentials, and one line in the *users file*, a
//! Redis ACL file in the Secret that the cluster's nodes mount. A user's *login* is its name in that file, `NAMESPACE.NAME`.
//!
//! Each namespace has a quota of bytes in the file. After a password change, a line also accepts the previous password for a few
//! minutes.

use super::acl::{
    acl_line, first_database, has_same_access, is_permitted, named_databases, namespace_of, rules, rules_of,
    with_rules, without_previous_password,
};
use super::quota::{UserFile, quota_bytes};
use super::status::had_secret;
use super::tenants::handover::PublishedUsers;
use super::tenants::namespace_lines;
use super::{LoadedUsers, UserNotReady};
use crate::api_server::describe_error;
use crate::apply::{create_or_replace, generate_password};
use crate::build;
use crate::crd::{KeyValueCluster, KeyValueUser, KeyValueUserStatus, PasswordSource};
use crate::ownership::{self, FIELD_MANAGER};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The pod annotation with the hash of the latest users file.
const USERS_HASH_ANNOTATION: &str = "annulus.dev/users";

/// The inputs for one reconciliation of a cluster's users.
pub(crate) struct UserReconciler<'a> {
    pub client: &'a Client,
    pub cluster: &'a KeyValueCluster,
    /// The users that the nodes report having loaded.
    pub loaded: LoadedUsers,
    /// Namespaces whose users could not be listed. Each of their lines is kept if the cluster's spec still permits the line.
    pub unlisted_namespaces: &'a BTreeSet<&'a str>,
    pub now: Timestamp,
}

/// The result of reconciling a cluster's users.
#[derive(Default)]
pub(crate) struct UsersOutcome {
    /// Each user with its readiness. Users that are omitted keep their status.
    pub readiness: Vec<(KeyValueUser, Result<(), UserNotReady>)>,
    /// Whether some nodes have not loaded the current file yet.
    pub is_pending: bool,
    /// The file that the nodes' Secret now has, if that is known.
    pub published: Option<PublishedUsers>,
}

impl UserReconciler<'_> {
    /// Ensures that each user has its Secret, and that the users file contains exactly these users.
    pub async fn reconcile(&self, users: Vec<KeyValueUser>) -> Result<UsersOutcome, kube::Error> {
        if self.cluster.spec.paused {
            let paused = |user: KeyValueUser| {
                let not_ready = rules(self.cluster, &user).err().unwrap_or(UserNotReady::Paused);
                (user, Err(not_ready))
            };
            let changed = users.into_iter().filter(|user| !has_current_status(user));
            return Ok(UsersOutcome { readiness: changed.map(paused).collect(), ..UsersOutcome::default() });
        }
        let api = self.secrets(self.cluster);
        let nodes_secret = api.get_opt(&build::peers_secret_name(&self.cluster.name_any())).await?;
        let Some(mut nodes_secret) =
            nodes_secret.filter(|secret| ownership::controls(self.cluster, secret.meta()))
        else {
            // The cluster is still being created.
            let is_pending = !users.is_empty();
            return Ok(UsersOutcome {
                readiness: users.into_iter().map(|user| (user, Err(UserNotReady::Pending))).collect(),
                is_pending,
                published: None,
            });
        };
        let ca_certificates = entry_text(&nodes_secret, build::CA_CERTIFICATE_KEY);
        let old_file = entry_text(&nodes_secret, build::USERS_KEY);
        let login_of = |line: &str| line.split(' ').nth(1).unwrap_or_default().to_owned();
        let old_lines: BTreeMap<String, String> = old_file
            .lines()
            .filter(|line| line.starts_with("user "))
            .map(|line| (login_of(line), line.to_owned()))
            .collect();
        let named_databases = users.iter().flat_map(named_databases).collect();
        let (file, results) = self.build_file(users, &ca_certificates, &old_lines).await;
        let file_hash = build::sha256(&file);
        let is_pending = !file.is_empty() && self.loaded.file_hash.as_ref() != Some(&file_hash);
        let published = Some(PublishedUsers {
            file_hash: (!file.is_empty()).then(|| file_hash.clone()),
            tenants: self.cluster.status.as_ref().map(|status| status.tenants.clone()).unwrap_or_default(),
            named_databases,
        });
        if file != entry_text(&nodes_secret, build::USERS_KEY) {
            nodes_secret
                .data
                .get_or_insert_default()
                .insert(build::USERS_KEY.to_owned(), ByteString(file.into_bytes()));
            create_or_replace(&api, &nodes_secret).await?;
            self.refresh_pods(&file_hash).await;
        }
        let readiness = |(user, not_ready, is_unchanged): (KeyValueUser, Option<UserNotReady>, bool)| {
            let readiness = match not_ready {
                Some(not_ready) => Err(not_ready),
                None if !is_pending => self.loaded.readiness(&user),
                // Nodes have not loaded the new file yet, but only other users have changed, so keep this user's status.
                None if is_unchanged && has_current_status(&user) => return None,
                None => Err(UserNotReady::Pending),
            };
            Some((user, readiness))
        };
        Ok(UsersOutcome { readiness: results.into_iter().filter_map(readiness).collect(), is_pending, published })
    }

    /// Builds the users file. `old_lines` holds its current lines, by login. Also returns a tuple for each user: the user,
    /// the reason why it is not ready (if any), and whether its rules and password are unchanged.
    async fn build_file(
        &self,
        users: Vec<KeyValueUser>,
        ca_certificates: &str,
        old_lines: &BTreeMap<String, String>,
    ) -> (String, Vec<(KeyValueUser, Option<UserNotReady>, bool)>) {
        let mut file = UserFile::new(self.cluster);
        for (login, line) in old_lines {
            if self.unlisted_namespaces.contains(namespace_of(line)) && is_permitted(self.cluster, line) {
                file.set(login, line.clone());
            }
        }
        let mut results = Vec::new();
        let mut growing = Vec::new();
        for user in users {
            let login = build::login_name(&user);
            let old_line = old_lines.get(&login);
            let line = self.ensure_user(&user, ca_certificates, old_line).await;
            let is_unchanged =
                line.as_ref().is_ok_and(|line| old_line.is_some_and(|old_line| has_same_access(old_line, line)));
            let (line, not_ready) = match line {
                Ok(line) => (Some(line), None),
                // The failure to access the Secret may be transient, so keep the existing password valid.
                Err(not_ready @ UserNotReady::Failed { .. }) => {
                    let rules = rules(self.cluster, &user).ok();
                    (old_line.zip(rules).map(|(old_line, rules)| with_rules(old_line, &rules)), Some(not_ready))
                }
                // `spec.passwordFrom` yields no password, and that may last indefinitely, so revoke the previous password now. If this
                // user has never had a Secret, drop the whole line: it may be left over from a deleted user of the same name.
                Err(not_ready @ UserNotReady::NoPassword { .. }) => {
                    let kept = old_line.filter(|_| had_secret(&user)).map(|line| without_previous_password(line));
                    let rules = rules(self.cluster, &user).ok();
                    (kept.zip(rules).map(|(kept, rules)| with_rules(kept, &rules)), Some(not_ready))
                }
                Err(not_ready) => (None, Some(not_ready)),
            };
            match (line, old_line) {
                (Some(line), Some(old_line)) if quota_bytes(&line) <= quota_bytes(old_line) => {
                    file.set(&login, line)
                }
                (Some(line), old_line) => {
                    // The line is new or longer, and may not fit in the quota. As a fallback, keep any old rules with the
                    // current password.
                    if let Some(old_line) = old_line.filter(|old_line| is_permitted(self.cluster, old_line)) {
                        file.set(&login, with_rules(&line, &rules_of(old_line).collect::<Vec<_>>().join(" ")));
                    }
                    growing.push((results.len(), login, line));
                }
                (None, _) => {}
            }
            results.push((user, not_ready, is_unchanged));
        }
        // Add new and longer lines last, so that they cannot take the quota that existing lines use.
        for (index, login, line) in growing {
            if !file.try_set(&login, line) {
                let (_, not_ready, _) = &mut results[index];
                not_ready.get_or_insert(UserNotReady::QuotaExceeded);
            }
        }
        let users = file.into_text();
        (if users.is_empty() { users } else { users + &namespace_lines(self.cluster) }, results)
    }

    /// Ensures that a user has its Secret, and returns its ACL line.
    async fn ensure_user(
        &self,
        user: &KeyValueUser,
        ca_certificates: &str,
        old_line: Option<&String>,
    ) -> Result<String, UserNotReady> {
        // Revoke the user as soon as its deletion starts, because a finalizer may retain the object indefinitely.
        if user.metadata.deletion_timestamp.is_some() {
            return Err(UserNotReady::Terminating);
        }
        let rules = rules(self.cluster, user)?;
        let api = self.secrets(user);
        let secret = build::key_value_user_secret_name(user);
        let failed =
            |error: kube::Error| UserNotReady::Failed { secret: secret.clone(), message: describe_error(&error) };
        let found = api.get_opt(&secret).await.map_err(failed)?;
        let is_controlled = |found: &Secret| ownership::controls(user, found.meta());
        if let Some(found) = found.as_ref().filter(|found| !is_controlled(found) && !is_orphan_of(user, found)) {
            let foreign = ownership::describe_foreign(user, "Secret", found.meta());
            // A Secret that belonged to a deleted user of the same name will be garbage-collected, so wait for that.
            return Err(if foreign.is_being_deleted {
                UserNotReady::Pending
            } else {
                UserNotReady::ForeignObject { secret, owner_description: foreign.owner_description }
            });
        }
        let old_password = found.as_ref().map(|found| entry_text(found, "password"));
        let password = self.password(user, old_password.clone()).await?;
        let mut desired =
            build::key_value_user_secret(self.cluster, user, &password, ca_certificates, first_database(&rules));
        if let Some(found) = &found {
            // Preserve labels and annotations that other tools have added.
            desired = Secret { data: desired.data, ..found.clone() };
            if !is_controlled(found) {
                desired.owner_references_mut().extend(user.controller_owner_ref(&()));
            }
        }
        if old_password.is_some_and(|old_password| old_password != password) {
            desired.annotations_mut().insert(build::PASSWORD_SINCE_ANNOTATION.to_owned(), self.now.to_string());
        }
        build::apply_template(&mut desired, user.spec.secret_template.as_ref());
        if found.as_ref() != Some(&desired) {
            create_or_replace(&api, &desired).await.map_err(failed)?;
        }
        let changed_at =
            desired.annotations().get(build::PASSWORD_SINCE_ANNOTATION).and_then(|at| at.parse().ok());
        let set_at = changed_at.or(desired.creation_timestamp().map(|time| time.0)).unwrap_or(self.now);
        // A user that has never had a Secret must not inherit the password of a deleted user of the same name.
        Ok(acl_line(
            user,
            &rules,
            &password,
            set_at,
            old_line.filter(|_| had_secret(user)).map(String::as_str),
            self.now,
        ))
    }

    /// Returns the password from `spec.passwordFrom` if that is set. Otherwise, reuses `old_password` if it looks generated,
    /// or else generates a password.
    async fn password(&self, user: &KeyValueUser, old_password: Option<String>) -> Result<String, UserNotReady> {
        let Some(PasswordSource { secret_name: secret, key }) = user.spec.password_from.clone() else {
            let looks_generated = |password: &String| {
                !password.is_empty() && password.bytes().all(|byte| byte.is_ascii_alphanumeric())
            };
            return Ok(old_password.filter(looks_generated).unwrap_or_else(generate_password));
        };
        let found = self.secrets(user).get_opt(&secret).await;
        let found = found
            .map_err(|error| UserNotReady::Failed { secret: secret.clone(), message: describe_error(&error) })?;
        let password = found.and_then(|found| String::from_utf8(found.data?.remove(&key)?.0).ok());
        password.filter(|password| !password.is_empty()).ok_or(UserNotReady::NoPassword { secret, key })
    }

    /// Annotates the pods, so that they receive the new file within seconds. The kubelet refreshes a pod's Secret volumes when
    /// the pod changes. Errors are ignored, because the kubelet also refreshes the volumes about once a minute.
    async fn refresh_pods(&self, file_hash: &str) {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default());
        let cluster_selector = ListParams::default().labels(&build::selector_string(&self.cluster.name_any()));
        let patch = Patch::Merge(json!({"metadata": {"annotations": {USERS_HASH_ANNOTATION: file_hash}}}));
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        for pod in pods.list_metadata(&cluster_selector).await.into_iter().flatten() {
            if let Err(error) = pods.patch_metadata(&pod.name_any(), &parameters, &patch).await {
                tracing::debug!(
                    error = describe_error(&error),
                    pod = pod.name_any(),
                    "cannot trigger a refresh of a pod's Secret volumes"
                );
            }
        }
    }

    /// Returns the API for Secrets in the namespace of `object`.
    fn secrets(&self, object: &impl ResourceExt) -> Api<Secret> {
        Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default())
    }
}

/// Returns whether `secret` was written for this user's login but has lost its owner reference, as after a restore from a backup.
fn is_orphan_of(user: &KeyValueUser, secret: &Secret) -> bool {
    ownership::is_orphan(secret.meta())
        && secret.metadata.deletion_timestamp.is_none()
        && entry_text(secret, "user") == build::login_name(user)
}

/// Returns whether a user's status reflects its current spec. A status with the reason `Paused` does not.
fn has_current_status(user: &KeyValueUser) -> bool {
    let is_paused = |status: &KeyValueUserStatus| {
        status.conditions.iter().any(|condition| condition.reason == UserNotReady::Paused.code())
    };
    user.status
        .as_ref()
        .is_some_and(|status| status.observed_generation == user.metadata.generation && !is_paused(status))
}

/// Returns an entry of a Secret as a string, which is empty if the entry is missing.
fn entry_text(secret: &Secret, key: &str) -> String {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value.map(|value| String::from_utf8_lossy(&value.0).into_owned()).unwrap_or_default()
}
