//! Computes the status of a `KeyValueUser`. Performs no I/O.
//!
//! The operator turns each user into one line of the *users file*, a Redis ACL file that the cluster's nodes load. It also writes the
//! user's credentials to a Secret.

use super::tenants::TenantProblem;
use crate::build::{key_value_user_secret_name, login_name, template_problem};
use crate::crd::{KeyValueUser, KeyValueUserStatus};
use annulus_planner::{Observed, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Why a user is not ready. The message says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserNotReady {
    /// The cluster does not exist in the user's own namespace.
    #[error("there is no KeyValueCluster {0} in this namespace; create it, or correct spec.cluster")]
    NoCluster(String),
    /// The cluster is in another namespace, and either does not exist or does not admit the user. The two cases are not
    /// distinguished, so that unauthorized users cannot probe for clusters.
    #[error(
        "no KeyValueCluster {cluster} accepts users of namespace {namespace}; correct spec.cluster, or ask the cluster's owner to add {namespace} to spec.auth.namespaces"
    )]
    NotAllowed {
        /// Namespace and name of the cluster.
        cluster: String,
        /// Namespace of the user.
        namespace: String,
    },
    /// An ACL rule in `spec.rules` is not about keys, channels, databases or commands. For example, it sets a password.
    #[error(
        "spec.rules must contain only rules for keys, channels, databases from 0 to 15, and commands; remove other rules, because the operator sets the password"
    )]
    UnsupportedRule,
    /// A `db=` rule is malformed.
    #[error(
        "spec.rules has {0}, but db= takes database numbers from 0 to 15, and no ranges; list each number, such as db=8,9"
    )]
    DatabaseSyntax(String),
    /// The cluster's spec leaves the namespace without its default database.
    #[error("{}{}", if .0.is_transient() { "" } else { "the cluster's owner must correct the cluster: " }, .0)]
    Tenant(TenantProblem),
    /// `spec.secretTemplate` has an unknown placeholder. The user can still log in.
    #[error("spec.{0}")]
    Template(String),
    /// A rule grants access outside the namespace's key prefix.
    #[error(
        "users of this namespace may only use keys and channels that begin with {prefix}, and spec.rules has {rule}; correct it, or ask the cluster's owner to change spec.auth.namespaces"
    )]
    Prefix {
        /// The offending rule in `spec.rules`.
        rule: String,
        /// The prefix that the cluster requires.
        prefix: String,
    },
    /// A rule names databases that this namespace may not use.
    #[error(
        "users of this namespace are limited to {allowed}, and spec.rules has {rule}; correct it, or ask the cluster's owner to change spec.auth.namespaces"
    )]
    Databases {
        /// The rule in `spec.rules`.
        rule: String,
        /// The databases that the cluster allows, in ACL syntax, such as `db=0,1`.
        allowed: String,
    },
    /// `spec.passwordFrom` refers to a missing Secret or key.
    #[error(
        "Secret {secret} does not exist, or has no text under the key {key}; correct it or spec.passwordFrom. Until then, the current password, if any, remains valid"
    )]
    NoPassword {
        /// Name of the Secret.
        secret: String,
        /// The key within the Secret.
        key: String,
    },
    /// Nodes do not recognize one of the rules, or already have another user with this name.
    #[error("nodes reject the user: {0}; until that is corrected, it has reduced permissions or none")]
    RejectedByNodes(String),
    /// The name of the user's Secret is taken by an unrelated Secret.
    #[error(
        "cannot create the user's Secret {secret}: a Secret with that name already exists and {owner_description}; it was left unchanged. Delete it if it is unused, or choose another name for the user"
    )]
    ForeignObject {
        /// Name of the Secret.
        secret: String,
        /// Describes the Secret's owner, as a clause of the error message.
        owner_description: String,
    },
    /// Reading or writing the user's Secret failed.
    #[error("Secret {secret} cannot be read or written (will retry): {message}")]
    Failed {
        /// Name of the Secret.
        secret: String,
        /// The API server's error message.
        message: String,
    },
    /// The rules exceed the namespace's quota of bytes in the users file.
    #[error(
        "the rules of this namespace's users exceed its quota in the cluster; delete users or shorten their rules. Until then, the user keeps its previous rules, if any"
    )]
    QuotaExceeded,
    /// The user's cluster is paused.
    #[error("the cluster is paused; the user will be created or updated once spec.paused is removed")]
    Paused,
    /// The user is being deleted.
    #[error("the user is being deleted, and nodes revoke it within two minutes")]
    Terminating,
    /// Nodes have not loaded the user yet.
    #[error(
        "waiting for the nodes to load the user; if this takes more than two minutes, check that the cluster is not hibernated"
    )]
    Pending,
}

impl UserNotReady {
    /// Returns the error for a user whose cluster does not exist, or whose namespace the cluster does not admit.
    #[must_use]
    pub fn missing(user: &KeyValueUser) -> Self {
        let cluster = &user.spec.cluster;
        let user_namespace = user.namespace().unwrap_or_default();
        match cluster.namespace.as_ref().filter(|namespace| **namespace != user_namespace) {
            None => Self::NoCluster(cluster.name.clone()),
            Some(namespace) => {
                Self::NotAllowed { cluster: format!("{namespace}/{}", cluster.name), namespace: user_namespace }
            }
        }
    }

    /// Returns the reason code for the status condition.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoCluster(_) => "NoCluster",
            Self::NotAllowed { .. } => "NotAllowed",
            Self::Tenant(problem) if problem.is_transient() => "Pending",
            Self::Tenant(_) => "NamespaceRefused",
            Self::Template(_) => "UnknownPlaceholder",
            Self::UnsupportedRule | Self::DatabaseSyntax(_) | Self::Prefix { .. } | Self::Databases { .. } => {
                "RulesRefused"
            }
            Self::NoPassword { .. } => "NoPassword",
            Self::RejectedByNodes(_) => "RefusedByNodes",
            Self::ForeignObject { .. } => "ObjectNotOwned",
            Self::Failed { .. } => "ActionFailed",
            Self::QuotaExceeded => "TooManyUsers",
            Self::Paused => "Paused",
            Self::Terminating => "Terminating",
            Self::Pending => "Pending",
        }
    }
}

/// The nodes' report of which users they have loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedUsers {
    /// SHA-256 of the users file that all responding nodes have loaded, or `None` if their files differ or no node responds.
    pub file_hash: Option<String>,
    /// The error for each user that nodes reject, by login name (`NAMESPACE.NAME`).
    pub rejected: BTreeMap<String, String>,
}

impl LoadedUsers {
    /// Collects the report from the nodes' statuses.
    #[must_use]
    pub fn from_observed(observed: &Observed) -> Self {
        let statuses = || observed.pods.iter().filter_map(Pod::serving).map(|node| &node.status);
        let first_hash = statuses().next().map(|status| status.operator_users_hash.clone());
        Self {
            file_hash: first_hash.filter(|hash| statuses().all(|status| status.operator_users_hash == *hash)),
            rejected: statuses().flat_map(|status| status.rejected_users.clone()).collect(),
        }
    }

    /// Returns an error if nodes have rejected the user, or its template is wrong. The caller must first check `file_hash`, because
    /// the result is meaningful only once the nodes have loaded the current users file.
    pub(super) fn readiness(&self, user: &KeyValueUser) -> Result<(), UserNotReady> {
        let rejection = self.rejected.get(&login_name(user)).cloned().map(UserNotReady::RejectedByNodes);
        let template = user.spec.secret_template.as_ref().and_then(template_problem).map(UserNotReady::Template);
        rejection.or(template).map_or(Ok(()), Err)
    }
}

/// Builds the status of a user.
#[must_use]
pub fn status(user: &KeyValueUser, not_ready: Option<&UserNotReady>, now: Timestamp) -> KeyValueUserStatus {
    let status = if not_ready.is_none() { "True" } else { "False" };
    let mut previous = user.status.iter().flat_map(|status| &status.conditions);
    let since = previous
        .find(|condition| condition.status == status)
        .map(|condition| condition.last_transition_time.clone());
    let has_secret = matches!(
        not_ready,
        None | Some(
            UserNotReady::Pending
                | UserNotReady::RejectedByNodes(_)
                | UserNotReady::QuotaExceeded
                | UserNotReady::Template(_)
        )
    );
    // In these cases, the operator has not written the Secret, but an existing Secret remains valid.
    let keeps_secret = matches!(
        not_ready,
        Some(UserNotReady::Paused | UserNotReady::NoPassword { .. } | UserNotReady::Failed { .. })
    );
    let has_secret = has_secret || (keeps_secret && had_secret(user));
    KeyValueUserStatus {
        conditions: vec![Condition {
            type_: "Ready".to_owned(),
            status: status.to_owned(),
            reason: not_ready.map_or("InForce", UserNotReady::code).to_owned(),
            message: not_ready.map_or_else(|| "all nodes accept the user".to_owned(), ToString::to_string),
            observed_generation: user.metadata.generation,
            last_transition_time: since.unwrap_or(Time(now)),
        }],
        observed_generation: user.metadata.generation,
        secret_name: has_secret.then(|| key_value_user_secret_name(user)),
    }
}

/// Returns whether the user's status names its Secret. If it does not, an existing ACL line with the user's login name may be left
/// over from a deleted user of the same name. The password in that line must not stay valid.
pub(super) fn had_secret(user: &KeyValueUser) -> bool {
    user.status.as_ref().is_some_and(|status| status.secret_name.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Without the Secret's name in the status, the next reconciliation would revoke passwords that must stay valid.
    #[test]
    fn status_keeps_the_secret_after_a_transient_api_error() {
        let user = json!({"metadata": {"name": "app", "namespace": "shop"}, "spec": {"cluster": {"name": "demo"}, "rules": "+@all"}});
        let mut user: KeyValueUser = serde_json::from_value(user).unwrap();
        let failed = UserNotReady::Failed { secret: String::from("app-kvuser"), message: String::from("timeout") };
        assert_eq!(status(&user, Some(&failed), Timestamp::UNIX_EPOCH).secret_name, None);
        user.status = Some(status(&user, None, Timestamp::UNIX_EPOCH));
        assert!(status(&user, Some(&failed), Timestamp::UNIX_EPOCH).secret_name.is_some());
    }
}
