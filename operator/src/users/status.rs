//! Whether a `KeyValueUser` works, and if not, why. Pure.

use crate::build::{key_value_user_secret_name, login};
use crate::crd::{KeyValueUser, KeyValueUserStatus};
use annulus_planner::{Observed, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Why a user does not work, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// It names no cluster of its own namespace.
    #[error("there is no KeyValueCluster {0} in this namespace; create it, or correct spec.cluster")]
    NoCluster(String),
    /// The same of another namespace, or the cluster does not let it in. Which of both is not told to those who may not use the cluster.
    #[error(
        "no KeyValueCluster {cluster} lets in users of namespace {namespace}; correct spec.cluster, or have {namespace} added to spec.auth.namespaces of the cluster"
    )]
    NotAllowed {
        /// Namespace and name.
        cluster: String,
        /// Of the user.
        namespace: String,
    },
    /// It has a rule about passwords or the like.
    #[error(
        "spec.rules must hold nothing but rules about keys, channels and commands; remove others, for the operator sets the password"
    )]
    NoRule,
    /// The cluster lets users of this namespace use other keys.
    #[error(
        "users of this namespace may only use keys and channels that begin with {prefix}, and spec.rules has {rule}; correct it, or have spec.auth.namespaces of the cluster changed"
    )]
    Prefix {
        /// Of `spec.rules`.
        rule: String,
        /// Of the cluster.
        prefix: String,
    },
    /// Nodes do not know one of its rules, or have another user of its name.
    #[error("nodes refuse the user: {0}; until that is corrected, it has fewer rights, or none")]
    ByNodes(String),
    /// Its Secret has the name of another one.
    #[error(
        "the user needs the name of Secret {secret}, which {whose}; it was left as it is. Delete it if nobody needs it, or choose another name for the user"
    )]
    Foreign {
        /// Its name.
        secret: String,
        /// Whose it is, as a clause.
        whose: String,
    },
    /// The API server refused or did not answer.
    #[error("Secret {secret} cannot be read or written, which is tried again: {why}")]
    Failed {
        /// Its name.
        secret: String,
        /// What the API server says.
        why: String,
    },
    /// Its namespace has no room for its rules.
    #[error(
        "the rules of this namespace's users exceed its share of the cluster; delete users or shorten their rules. Until then, the user keeps the rules that were in force, if any"
    )]
    TooMany,
    /// It is being deleted.
    #[error("the user is being deleted, and nodes revoke it within two minutes")]
    Terminating,
    /// Nodes do not use it yet.
    #[error("nodes let it in within two minutes, once all of them are of a release that knows KeyValueUsers")]
    Pending,
}

impl NotReady {
    /// Of a user whose cluster there is not, for all that it may know.
    #[must_use]
    pub fn missing(user: &KeyValueUser) -> Self {
        let (cluster, own) = (&user.spec.cluster, user.namespace().unwrap_or_default());
        match cluster.namespace.as_ref().filter(|namespace| **namespace != own) {
            None => Self::NoCluster(cluster.name.clone()),
            Some(namespace) => {
                Self::NotAllowed { cluster: format!("{namespace}/{}", cluster.name), namespace: own }
            }
        }
    }

    /// One word for the condition.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoCluster(_) => "NoCluster",
            Self::NotAllowed { .. } => "NotAllowed",
            Self::NoRule | Self::Prefix { .. } => "RulesRefused",
            Self::ByNodes(_) => "RefusedByNodes",
            Self::Foreign { .. } => "ObjectNotOwned",
            Self::Failed { .. } => "ActionFailed",
            Self::TooMany => "TooManyUsers",
            Self::Terminating => "Terminating",
            Self::Pending => "Pending",
        }
    }
}

/// What the nodes of a cluster say of the users that they were given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InForce {
    /// The file that all nodes which answer use, by its SHA-256; `None`: they use several, or none answers.
    pub file: Option<String>,
    /// What they refuse, by login.
    pub refused: BTreeMap<String, String>,
}

impl InForce {
    /// By their own word.
    #[must_use]
    pub fn of(observed: &Observed) -> Self {
        let statuses = || observed.pods.iter().filter_map(Pod::answer).map(|answer| &answer.status);
        let first = statuses().next().map(|status| status.given_users.clone());
        Self {
            file: first.filter(|first| statuses().all(|status| status.given_users == *first)),
            refused: statuses().flat_map(|status| status.refused_users.clone()).collect(),
        }
    }

    /// Whether a user works that is in the file which nodes use.
    pub(super) fn verdict(&self, user: &KeyValueUser) -> Result<(), NotReady> {
        self.refused.get(&login(user)).map_or(Ok(()), |why| Err(NotReady::ByNodes(why.clone())))
    }
}

/// The status of a user.
#[must_use]
pub fn status(user: &KeyValueUser, why: Option<&NotReady>, now: Timestamp) -> KeyValueUserStatus {
    let status = if why.is_none() { "True" } else { "False" };
    let mut before = user.status.iter().flat_map(|status| &status.conditions);
    let since = before
        .find(|condition| condition.status == status)
        .map(|condition| condition.last_transition_time.clone());
    let has_secret = matches!(why, None | Some(NotReady::Pending | NotReady::ByNodes(_) | NotReady::TooMany));
    KeyValueUserStatus {
        conditions: vec![Condition {
            type_: "Ready".to_owned(),
            status: status.to_owned(),
            reason: why.map_or("InForce", NotReady::code).to_owned(),
            message: why.map_or_else(|| "all nodes let it in".to_owned(), ToString::to_string),
            observed_generation: user.metadata.generation,
            last_transition_time: since.unwrap_or(Time(now)),
        }],
        observed_generation: user.metadata.generation,
        secret_name: has_secret.then(|| key_value_user_secret_name(user)),
    }
}
