//! One reconciliation of a cluster's users.

use super::line::{
    first_database, is_let_in, is_same, line, namespace_of, rules, rules_of, with_rules, without_previous_password,
};
use super::quota::{UserFile, size};
use super::status::had_secret;
use super::{InForce, NotReady};
use crate::api_server::explain;
use crate::apply::{new_password, store};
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
const USERS: &str = "annulus.dev/users";

/// The inputs for one reconciliation of a cluster's users.
pub(crate) struct Round<'a> {
    pub client: &'a Client,
    pub cluster: &'a KeyValueCluster,
    /// The users that the nodes report having loaded.
    pub in_force: InForce,
    /// Namespaces whose users could not be listed.
    pub unread: &'a BTreeSet<&'a str>,
    pub now: Timestamp,
}

/// The result of reconciling a cluster's users.
#[derive(Default)]
pub(crate) struct Found {
    /// Each user with its readiness. Users that are not listed keep their status.
    pub verdicts: Vec<(KeyValueUser, Result<(), NotReady>)>,
    /// Whether some nodes have not loaded the current file yet.
    pub waits: bool,
}

impl Round<'_> {
    /// Ensures that each user has its Secret, and that the nodes' file contains exactly these users.
    pub async fn look_after(&self, users: Vec<KeyValueUser>) -> Result<Found, kube::Error> {
        if self.cluster.spec.paused {
            let paused = |user: KeyValueUser| {
                let why = rules(self.cluster, &user).err().unwrap_or(NotReady::Paused);
                (user, Err(why))
            };
            let changed = users.into_iter().filter(|user| !is_reported(user));
            return Ok(Found { verdicts: changed.map(paused).collect(), waits: false });
        }
        let api = self.secrets(self.cluster);
        let peers = api.get_opt(&build::peers_secret_name(&self.cluster.name_any())).await?;
        let Some(mut peers) = peers.filter(|peers| ownership::controls(self.cluster, peers.meta())) else {
            // The cluster is still being created.
            let waits = !users.is_empty();
            return Ok(Found {
                verdicts: users.into_iter().map(|user| (user, Err(NotReady::Pending))).collect(),
                waits,
            });
        };
        let (authorities, before) = (text(&peers, build::CLIENTS_KEY), text(&peers, build::USERS_KEY));
        let login_of = |line: &str| line.split(' ').nth(1).unwrap_or_default().to_owned();
        let before: BTreeMap<String, String> =
            before.lines().map(|line| (login_of(line), line.to_owned())).collect();
        let (file, told) = self.file(users, &authorities, &before).await;
        let fingerprint = build::sha256(&file);
        let waits = !file.is_empty() && self.in_force.file.as_ref() != Some(&fingerprint);
        if file != text(&peers, build::USERS_KEY) {
            peers.data.get_or_insert_default().insert(build::USERS_KEY.to_owned(), ByteString(file.into_bytes()));
            store(&api, &peers).await?;
            self.refresh_pods(&fingerprint).await;
        }
        let verdict = |(user, why, is_same): (KeyValueUser, Option<NotReady>, bool)| {
            let verdict = match why {
                Some(why) => Err(why),
                None if !waits => self.in_force.verdict(&user),
                // Nodes have not loaded the new file yet, but only other users have changed, so keep this user's status.
                None if is_same && is_reported(&user) => return None,
                None => Err(NotReady::Pending),
            };
            Some((user, verdict))
        };
        Ok(Found { verdicts: told.into_iter().filter_map(verdict).collect(), waits })
    }

    /// Builds the nodes' file. `before` holds its current lines, by login. Also returns, for each user, why it is not ready and
    /// whether its line is unchanged.
    async fn file(
        &self,
        users: Vec<KeyValueUser>,
        authorities: &str,
        before: &BTreeMap<String, String>,
    ) -> (String, Vec<(KeyValueUser, Option<NotReady>, bool)>) {
        let mut file = UserFile::new(self.cluster);
        for (login, line) in before {
            if self.unread.contains(namespace_of(line)) && is_let_in(self.cluster, line) {
                file.set(login, line.clone());
            }
        }
        let (mut told, mut growing) = (Vec::new(), Vec::new());
        for user in users {
            let login = build::login(&user);
            let before = before.get(&login);
            let line = self.line(&user, authorities, before).await;
            let is_same = line.as_ref().is_ok_and(|line| before.is_some_and(|before| is_same(before, line)));
            let (line, why) = match line {
                Ok(line) => (Some(line), None),
                // The failure to access the Secret may be transient, so keep the existing password valid.
                Err(why @ NotReady::Failed { .. }) => {
                    let rules = rules(self.cluster, &user).ok();
                    (before.zip(rules).map(|(before, rules)| with_rules(before, &rules)), Some(why))
                }
                // This state can last indefinitely, so only the user's own current password stays valid.
                Err(why @ NotReady::NoPassword { .. }) => {
                    let own = before.filter(|_| had_secret(&user)).map(|own| without_previous_password(own));
                    let rules = rules(self.cluster, &user).ok();
                    (own.zip(rules).map(|(own, rules)| with_rules(own, &rules)), Some(why))
                }
                Err(why) => (None, Some(why)),
            };
            match (line, before) {
                (Some(line), Some(before)) if size(&line) <= size(before) => file.set(&login, line),
                (Some(line), before) => {
                    // Keep the active rules, with the current password, in case the new rules do not fit.
                    if let Some(before) = before.filter(|before| is_let_in(self.cluster, before)) {
                        file.set(&login, with_rules(&line, &rules_of(before).collect::<Vec<_>>().join(" ")));
                    }
                    growing.push((told.len(), login, line));
                }
                (None, _) => {}
            }
            told.push((user, why, is_same));
        }
        // Apply growth last, after all active users have their lines.
        for (index, login, line) in growing {
            if !file.grow(&login, line) {
                told[index].1.get_or_insert(NotReady::TooMany);
            }
        }
        (file.into_text(), told)
    }

    /// Ensures that a user has its Secret, and returns its ACL line.
    async fn line(
        &self,
        user: &KeyValueUser,
        authorities: &str,
        before: Option<&String>,
    ) -> Result<String, NotReady> {
        // Revoke the user as soon as its deletion starts, because a finalizer may retain the object indefinitely.
        if user.metadata.deletion_timestamp.is_some() {
            return Err(NotReady::Terminating);
        }
        let rules = rules(self.cluster, user)?;
        let (api, secret) = (self.secrets(user), build::key_value_user_secret_name(user));
        let failed = |error: kube::Error| NotReady::Failed { secret: secret.clone(), why: explain(&error) };
        let found = api.get_opt(&secret).await.map_err(failed)?;
        let is_controlled = |found: &Secret| ownership::controls(user, found.meta());
        if let Some(found) = found.as_ref().filter(|found| !is_controlled(found) && !is_orphan_of(user, found)) {
            let foreign = ownership::foreign(user, "Secret", found.meta());
            // The Secret of a deleted user with the same name will be garbage-collected.
            return Err(if foreign.leaves {
                NotReady::Pending
            } else {
                NotReady::Foreign { secret, whose: foreign.whose }
            });
        }
        let previous = found.as_ref().map(|found| text(found, "password"));
        let password = self.password(user, previous.clone()).await?;
        let mut wanted =
            build::key_value_user_secret(self.cluster, user, &password, authorities, first_database(&rules));
        if let Some(found) = &found {
            // Preserve labels and annotations that others have added.
            wanted = Secret { data: wanted.data, ..found.clone() };
            if !is_controlled(found) {
                wanted.owner_references_mut().extend(user.controller_owner_ref(&()));
            }
        }
        if previous.is_some_and(|previous| previous != password) {
            wanted.annotations_mut().insert(build::PASSWORD_SINCE.to_owned(), self.now.to_string());
        }
        build::apply_template(&mut wanted, user.spec.secret_template.as_ref());
        if found.as_ref() != Some(&wanted) {
            store(&api, &wanted).await.map_err(failed)?;
        }
        let changed_at = wanted.annotations().get(build::PASSWORD_SINCE).and_then(|at| at.parse().ok());
        let set_at = changed_at.or(wanted.creation_timestamp().map(|time| time.0)).unwrap_or(self.now);
        Ok(line(
            user,
            &rules,
            &password,
            set_at,
            before.filter(|_| had_secret(user)).map(String::as_str),
            self.now,
        ))
    }

    /// The password from the user's own Secret, else the previous one if the operator may have generated it, else a new one.
    async fn password(&self, user: &KeyValueUser, previous: Option<String>) -> Result<String, NotReady> {
        let Some(PasswordSource { secret_name: secret, key }) = user.spec.password_from.clone() else {
            let is_ours = |password: &String| {
                !password.is_empty() && password.bytes().all(|byte| byte.is_ascii_alphanumeric())
            };
            return Ok(previous.filter(is_ours).unwrap_or_else(new_password));
        };
        let found = self.secrets(user).get_opt(&secret).await;
        let found = found.map_err(|error| NotReady::Failed { secret: secret.clone(), why: explain(&error) })?;
        let password = found.and_then(|found| String::from_utf8(found.data?.remove(&key)?.0).ok());
        password.filter(|password| !password.is_empty()).ok_or(NotReady::NoPassword { secret, key })
    }

    /// Annotates the pods, so that they receive the new file within seconds. The kubelet refreshes a pod's Secret volumes when
    /// the pod changes, and otherwise about once a minute, so errors can be ignored.
    async fn refresh_pods(&self, file: &str) {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default());
        let of_cluster = ListParams::default().labels(&build::selector_text(&self.cluster.name_any()));
        let patch = Patch::Merge(json!({"metadata": {"annotations": {USERS: file}}}));
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        for pod in pods.list_metadata(&of_cluster).await.into_iter().flatten() {
            if let Err(error) = pods.patch_metadata(&pod.name_any(), &parameters, &patch).await {
                tracing::debug!(
                    error = explain(&error),
                    pod = pod.name_any(),
                    "cannot trigger a refresh of a pod's Secret volumes"
                );
            }
        }
    }

    /// Returns the API for Secrets in the namespace of `beside`.
    fn secrets(&self, beside: &impl ResourceExt) -> Api<Secret> {
        Api::namespaced(self.client.clone(), &beside.namespace().unwrap_or_default())
    }
}

/// Returns whether the operator wrote a Secret for this login and it has lost its owner, as after a restore from a backup.
fn is_orphan_of(user: &KeyValueUser, secret: &Secret) -> bool {
    ownership::is_orphan(secret.meta())
        && secret.metadata.deletion_timestamp.is_none()
        && text(secret, "user") == build::login(user)
}

/// Returns whether a user's status reflects its current spec.
fn is_reported(user: &KeyValueUser) -> bool {
    let is_paused =
        |status: &KeyValueUserStatus| status.conditions.iter().any(|is| is.reason == NotReady::Paused.code());
    user.status
        .as_ref()
        .is_some_and(|status| status.observed_generation == user.metadata.generation && !is_paused(status))
}

/// Returns an entry of a Secret as a string, which is empty if the entry is missing.
fn text(secret: &Secret, key: &str) -> String {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value.map(|value| String::from_utf8_lossy(&value.0).into_owned()).unwrap_or_default()
}
