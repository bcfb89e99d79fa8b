//! Publishes the ring, sends it to nodes, and performs the final check before nodes are removed.

use super::{ActionExecutor, ApplyError, store};
use crate::build;
use crate::crd::KeyValueCluster;
use crate::observe::ask;
use crate::ownership;
use annulus_planner::{Observation, Proof, StoredRing, prove};
use dynamo::moves::NotYet;
use dynamo::ring::Ring;
use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;

impl ActionExecutor<'_> {
    /// Verifies that the name of the ring's `ConfigMap` is not taken by an unrelated object. A `ConfigMap` with this cluster's
    /// ring is accepted whoever created it, because it may come from a backup. If an earlier cluster left one behind, returns its
    /// resource version, so that it can be replaced.
    pub(super) async fn check_ring_name(&self) -> Result<Option<String>, ApplyError> {
        if self.seen.observed.ring().is_some() {
            return Ok(None);
        }
        match self.metadata::<ConfigMap>(&build::ring_config_map_name(&self.cluster.name_any())).await? {
            Some(found) if ownership::stayed_behind(self.cluster, &found) => Ok(found.resource_version),
            Some(found) if !ownership::controls(self.cluster, &found) => {
                Err(ownership::foreign(self.cluster, "ConfigMap", &found).into())
            }
            _ => Ok(None),
        }
    }

    /// Creates the ring's `ConfigMap`, or replaces it if it has not changed since it was observed.
    pub(super) async fn publish(&self, ring: &Ring) -> Result<(), ApplyError> {
        let left = self.check_ring_name().await?;
        let version = match &self.seen.observed.stored {
            StoredRing::Missing => left.as_deref(),
            StoredRing::Damaged { resource_version, .. } | StoredRing::Held { resource_version, .. } => {
                Some(resource_version.as_str())
            }
        };
        let config_map = build::ring_config_map(self.cluster, ring.epoch, &self.nodes.sign(ring)?, version);
        let what = || format!("ring epoch {}", ring.epoch);
        store(&self.api(), &config_map).await.map_err(|source| ApplyError::Write { what: what(), source })
    }

    pub(super) async fn hand_over(&self, ring: &Ring, to: &(dyn Fn(&str) -> bool + Sync)) {
        let pods = self.seen.observed.pods.iter().filter(|pod| to(&pod.name));
        let pods: Vec<_> = pods.filter_map(|pod| Some((pod, pod.ip?))).collect();
        if pods.is_empty() {
            return;
        }
        let signed = match self.nodes.sign(ring) {
            Ok(signed) => signed,
            Err(error) => return tracing::warn!(%error, "cannot send the ring to a node"),
        };
        let installs = pods.into_iter().map(|(pod, ip)| {
            let signed = signed.clone();
            async move {
                if let Err(error) = self.nodes.install(ip, signed).await {
                    tracing::debug!(pod = pod.name, epoch = ring.epoch, %error, "cannot send the ring to a node");
                }
            }
        });
        join_all(installs).await;
    }

    /// Verifies that neither the spec nor the ring has changed since planning, and queries the leaving nodes again for their
    /// proofs.
    pub(super) async fn check_again(&self, proofs: &[Proof]) -> Result<(), ApplyError> {
        let read = |what: &'static str| move |source| ApplyError::Read { what: what.to_owned(), source };
        let name = self.cluster.name_any();
        let cluster = self.api::<KeyValueCluster>().get(&name).await.map_err(read("the KeyValueCluster"))?;
        if cluster.uid() != self.cluster.uid() || cluster.metadata.generation != self.cluster.metadata.generation {
            return Err(ApplyError::Changed("the KeyValueCluster"));
        }
        let ring_name = build::ring_config_map_name(&name);
        let config_map = self.api::<ConfigMap>().get(&ring_name).await.map_err(read("the ring"))?;
        let StoredRing::Held { ring, resource_version } = &self.seen.observed.stored else {
            return Err(ApplyError::Changed("the ring"));
        };
        if config_map.resource_version().as_ref() != Some(resource_version) {
            return Err(ApplyError::Changed("the ring"));
        }
        let asked = proofs.iter().map(|proof| async move { (proof, self.prove_again(ring, proof).await) });
        for (proof, result) in join_all(asked).await {
            result.map_err(|why| ApplyError::Proof { pod: proof.pod().to_owned(), why })?;
        }
        Ok(())
    }

    async fn prove_again(&self, ring: &Ring, proof: &Proof) -> Result<(), NotYet> {
        let pod = self.seen.observed.pods.iter().find(|pod| pod.name == proof.pod());
        let ip = pod.and_then(|pod| pod.ip).ok_or(NotYet::NoAnswer)?;
        let Observation::Answer(answer) = ask(self.nodes, ip).await else {
            return Err(NotYet::NoAnswer);
        };
        let member = ring.member_by_incarnation(proof.incarnation()).ok_or(NotYet::OtherIncarnation)?;
        prove(ring, member, Some(&answer)).map(|_| ())
    }
}
