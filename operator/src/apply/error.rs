//! The ways in which an action can fail.

use crate::api_server::describe_error;
use crate::nodes::NodeError;
use crate::ownership::{ForeignClaims, ForeignObject};
use crate::rejection::{Rejection, rejection_message};
use dynamo::moves::RemovalBlocker;

/// An action failed, possibly after some of its writes. The next reconciliation plans again from the observed state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The API server rejected a write, or did not respond. In the latter case, the write may have been applied.
    #[error("writing {target} failed: {}", describe_error(source))]
    Write {
        /// The object that was being written.
        target: String,
        /// The underlying error.
        #[source]
        source: kube::Error,
    },
    /// The API server rejected a read, or did not respond.
    #[error("reading {target} failed; nothing was changed: {}", describe_error(source))]
    Read {
        /// The object that was being read.
        target: String,
        /// The underlying error.
        #[source]
        source: kube::Error,
    },
    /// An object to be written already exists, and does not belong to the cluster. The object was not changed.
    #[error(transparent)]
    ForeignObject(#[from] ForeignObject),
    /// PVCs with names that the cluster needs belong to something else. Nothing was changed.
    #[error(transparent)]
    ForeignClaims(#[from] ForeignClaims),
    /// The cryptographic keys in a Secret are invalid. Nothing was changed.
    #[error(
        "the keys in Secret {secret} cannot be used: {source}; restore it from a backup, or delete it to generate new keys"
    )]
    Credentials {
        /// Name of the Secret.
        secret: String,
        /// Why the keys are invalid.
        source: annulus_pki::PkiError,
    },
    /// Pods of an earlier cluster with the same name are still running, with the earlier cluster's cryptographic keys. Nothing was
    /// changed.
    #[error(
        "pods of an earlier cluster with this name are still running; they are being stopped, and this cluster will adopt their volumes"
    )]
    PredecessorRunning,
    /// The API server does not serve cert-manager's `Certificate` resource.
    #[error(
        "spec.tls.issuerRef needs cert-manager, which is not installed; install it, or name a Secret in spec.tls.secretName. Until then, nodes present the cluster's own certificate to clients"
    )]
    NoCertManager,
    /// The ring could not be signed. Nothing was changed.
    #[error("the ring was not published: {0}")]
    Sign(#[from] NodeError),
    /// The final check before scaling in found that a node may still be needed. Nothing was changed.
    #[error("{pod} cannot be removed yet: {reason}")]
    Proof {
        /// Name of the pod.
        pod: String,
        /// The condition that was not met.
        reason: RemovalBlocker,
    },
    /// An object changed between planning and the final check. Nothing was changed.
    #[error("{0} was modified concurrently")]
    ConcurrentChange(&'static str),
}

impl ApplyError {
    /// Returns the reason code for the status condition.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::ForeignObject(_) | Self::ForeignClaims(_) => "ObjectNotOwned",
            Self::Credentials { .. } => "CredentialsUnusable",
            Self::PredecessorRunning => "PredecessorRuns",
            Self::NoCertManager => "NoCertManager",
            Self::Write { .. }
            | Self::Read { .. }
            | Self::Sign(_)
            | Self::Proof { .. }
            | Self::ConcurrentChange(_) => "ActionFailed",
        }
    }

    /// Returns the rejection, if validation or admission has refused a write.
    #[must_use]
    pub fn rejection(&self) -> Option<Rejection> {
        let Self::Write { target, source } = self else { return None };
        let (kind, name) = target.split_once(' ')?;
        Some(Rejection {
            kind: kind.to_owned(),
            name: name.to_owned(),
            message: rejection_message(target, source)?,
        })
    }
}
