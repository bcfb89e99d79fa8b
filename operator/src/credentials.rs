//! Creates a cluster's CA and certificates, stores them in Secrets, and renews the certificates before they expire.
//!
//! The *authority Secret*, which no pod mounts, holds the CA and the *ring key*, with which the operator signs the ring. The
//! *peers Secret* holds the nodes' [`Bundle`]: their certificate and private key, the trusted CAs, and the trusted ring keys.
//!
//! If the authority Secret is deleted, a new CA is created and rolled out in three steps: nodes trust both CAs, then get
//! certificates from the new CA, and then drop the old CA. Each step waits until all nodes report that they have reloaded the peers
//! Secret. The progress is stored in that Secret, so a restarted operator can resume the rotation.

use crate::api_server::NamespacedResource;
use crate::apply::{ApplyError, create_or_replace};
use crate::build::{self, CA_SECRET_KEYS, TRUSTED_SINCE_ANNOTATION};
use crate::crd::KeyValueCluster;
use crate::nodes::{Credentials, is_issued_by};
use crate::{ca_copies, ownership, token_keys};
use annulus_pki::{Authority, Bundle, Identity, PkiError, RingKeys, RingSigner, Role, Subject, UnixTime};
use annulus_planner::{Observed, TRUST_RINGS_ANNOTATION};
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// Validity period of node certificates.
const VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);
/// Certificates are renewed when their remaining validity drops below this.
const RENEW_BEFORE: Duration = Duration::from_secs(10 * 24 * 3600);
/// Time allowed for applications to receive a new CA from the `ConfigMap`. The kubelet syncs volumes about once a minute.
const CA_DISTRIBUTION_DELAY: Duration = Duration::from_secs(120);
/// A CA rotation stops waiting for unresponsive nodes when the certificates' remaining validity drops below this.
const FORCE_ROTATION_BEFORE: Duration = Duration::from_secs(3 * 24 * 3600);

/// Returns the [`Bundle::fingerprint`] of the credentials that all nodes use, or `None` if they differ or some do not respond.
#[must_use]
pub fn in_use(observed: &Observed) -> Option<String> {
    let replicas = observed.workload.as_ref()?.replicas;
    let mut all = observed.pods.iter().map(|pod| pod.serving().map(|answer| &answer.status.credentials));
    let first = all.next()??;
    let complete = observed.pods.len() >= replicas as usize && all.all(|other| other == Some(first));
    complete.then(|| first.clone())
}

/// Ensures that the cluster has its keys, and that its nodes have valid certificates. This runs even while the cluster is paused,
/// because a paused cluster would otherwise stop serving when its certificates expire.
///
/// `in_use` is the fingerprint of the credentials that all nodes use, if known. `cached` is this function's previous result. If
/// both the authority Secret and the peers Secret are deleted, the old CA is taken from `cached` and stays trusted, so that nodes
/// remain connected during the rotation.
///
/// # Errors
/// Fails with an [`ApplyError`]. The previous credentials then remain in effect.
pub async fn ensure(
    client: &Client,
    cluster: &KeyValueCluster,
    in_use: Option<&str>,
    cached: Option<&Credentials>,
) -> Result<Credentials, ApplyError> {
    let name = cluster.name_any();
    let now = UnixTime::now();
    let uid = cluster.uid().unwrap_or_default();
    let objects = ClusterObjects { client, cluster };

    let secret_name = build::authority_secret_name(&name);
    let (authority, signer) = match objects.find::<Secret>(&secret_name).await? {
        Some(secret) => load_authority(&uid, &secret).map_err(invalid_keys(&secret_name))?,
        None => {
            let created =
                Authority::create(&uid, now).and_then(|authority| Ok((authority, RingSigner::create()?)));
            let (authority, signer) = created.map_err(invalid_keys(&secret_name))?;
            objects.write(None, build::authority_secret(cluster, &authority, &signer)).await?;
            (authority, signer)
        }
    };

    let secret_name = build::peers_secret_name(&name);
    let found = objects.find::<Secret>(&secret_name).await?;
    // If the peers Secret was deleted along with the CA, continue from the cached bundle, which the nodes still use.
    let from_cache = || {
        let bundle = &cached?.node_bundle;
        let is_from_other_ca = !is_issued_by(&uid, &authority, bundle, now);
        is_from_other_ca.then(|| NodeCredentials { bundle: bundle.clone(), trusted_since: Timestamp::default() })
    };
    let current = found.as_ref().and_then(parse_peers_secret).or_else(from_cache);
    let subject = Subject {
        role: Role::Node,
        dns_names: build::dns_names(cluster),
        addresses: vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
    };
    if let Some(current) = &current {
        objects.re_sign_ring(&signer, current).await?;
    }
    let is_applied_everywhere =
        current.as_ref().is_some_and(|current| in_use == Some(&current.bundle.fingerprint()));
    let next = next_credentials(&uid, &authority, &signer, &subject, current.as_ref(), is_applied_everywhere, now);
    let next = next.map_err(invalid_keys(&secret_name))?;
    // The peers Secret also holds the public keys with which nodes verify `ServiceAccount` tokens.
    let keys = token_keys::current(client, cluster, found.as_ref()).await;
    let token_keys_differ = found.as_ref().and_then(token_keys::from_secret) != keys.as_ref();
    if found.is_none() || current.as_ref() != Some(&next) || token_keys_differ {
        // Preserve the Secret's ACL file, which the `users` module maintains.
        let users = found.as_ref().and_then(|found| found.data.as_ref()?.get(build::USERS_KEY).cloned());
        let secret = build::peers_secret(cluster, &next.bundle, next.trusted_since, keys, users);
        objects.write(found.as_ref(), secret).await?;
        tracing::info!(cluster = name, "issuing new credentials to the nodes");
    }

    let desired = build::ca_config_map(cluster, &next.bundle);
    // Copy the CA certificate into the namespaces of applications.
    ca_copies::publish(client, cluster, &desired).await;
    let found = objects.find::<ConfigMap>(&desired.name_any()).await?;
    if found.as_ref().is_none_or(|found| found.data != desired.data) {
        objects.write(found.as_ref(), desired).await?;
    }
    let credentials = Credentials::new(&uid, &authority, signer, &next.bundle, now);
    // With this annotation, the operator accepts a ring from a node even if no known ring key has signed it.
    let trusts_node_rings = cluster.annotations().get(TRUST_RINGS_ANNOTATION).is_some_and(|value| value == "true");
    Ok(Credentials { trusts_node_rings, ..credentials.map_err(invalid_keys(&secret_name))? })
}

/// Returns the stored credentials, if they are usable, without renewing them.
pub async fn stored(client: &Client, cluster: &KeyValueCluster) -> Option<Credentials> {
    let (authority, signer, nodes) = ClusterObjects { client, cluster }.stored_keys().await.ok()??;
    Credentials::new(&cluster.uid()?, &authority, signer, &nodes.bundle, UnixTime::now()).ok()
}

/// Ensures that *guests* have their own valid credentials. Guests are backup and restore pods: they connect to the nodes as peers,
/// but are not members of the ring. Does nothing until the authority and peers Secrets exist, because no node can run before then.
///
/// # Errors
/// Fails with an [`ApplyError`]. The previous credentials then remain in effect.
pub async fn ensure_guest_credentials(client: &Client, cluster: &KeyValueCluster) -> Result<(), ApplyError> {
    let name = cluster.name_any();
    let uid = cluster.uid().unwrap_or_default();
    let objects = ClusterObjects { client, cluster };
    let Some((authority, _, nodes)) = objects.stored_keys().await? else { return Ok(()) };

    let secret_name = build::guest_secret_name(&name);
    let found = objects.find::<Secret>(&secret_name).await?;
    let current = found.as_ref().and_then(parse_bundle);
    let next = guest_bundle(&uid, &authority, &nodes.bundle, current.as_ref(), UnixTime::now());
    let next = next.map_err(invalid_keys(&secret_name))?;
    if current.as_ref() != Some(&next) {
        objects.write(found.as_ref(), build::guest_secret(cluster, &next)).await?;
    }
    Ok(())
}

/// Returns the credentials for guests: the nodes' bundle, with a separate certificate and key.
fn guest_bundle(
    cluster_uid: &str,
    authority: &Authority,
    node_bundle: &Bundle,
    current: Option<&Bundle>,
    now: UnixTime,
) -> Result<Bundle, PkiError> {
    let is_from_newest_ca = |bundle: &Bundle| is_issued_by(cluster_uid, authority, bundle, now);
    let reused = current.map(|current| Bundle {
        certificate: current.certificate.clone(),
        key: current.key.clone(),
        ..node_bundle.clone()
    });
    let renewal_horizon = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + RENEW_BEFORE);
    let is_fresh = |bundle: &Bundle| {
        Identity::new(cluster_uid, bundle, now).is_ok_and(|identity| identity.check(renewal_horizon).is_ok())
    };
    // Guests keep a certificate from the old CA for as long as the nodes do, because some nodes may not trust the new CA yet.
    let is_trusted = |bundle: &Bundle| is_from_newest_ca(bundle) || !is_from_newest_ca(node_bundle);
    if let Some(reused) = reused.filter(|reused| is_fresh(reused) && is_trusted(reused)) {
        return Ok(reused);
    }
    let subject = Subject { role: Role::Node, dns_names: Vec::new(), addresses: Vec::new() };
    let issued = authority.issue(&subject, now, VALIDITY)?;
    Ok(Bundle { certificate: issued.certificate, key: issued.key, ..node_bundle.clone() })
}

/// The contents of the peers Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeCredentials {
    bundle: Bundle,
    /// When the bundle's set of trusted CAs was published.
    trusted_since: Timestamp,
}

/// Returns the credentials that nodes should have now. They equal `current` unless a renewal or rotation step is due.
/// `is_applied_everywhere` is whether all nodes use `current`.
fn next_credentials(
    cluster_uid: &str,
    authority: &Authority,
    signer: &RingSigner,
    subject: &Subject,
    current: Option<&NodeCredentials>,
    is_applied_everywhere: bool,
    now: UnixTime,
) -> Result<NodeCredentials, PkiError> {
    let now_timestamp =
        Timestamp::from_second(i64::try_from(now.as_secs()).unwrap_or(i64::MAX)).unwrap_or_default();
    let issue_new = || {
        let bundle = Bundle::issue(authority, signer, subject, now, VALIDITY)?;
        Ok(NodeCredentials { bundle, trusted_since: now_timestamp })
    };
    let Some(current) = current else { return issue_new() };
    // `Identity::new` validates a bundle: its certificate must be unexpired, and issued by one of the bundle's trusted CAs.
    let Ok(identity) = Identity::new(cluster_uid, &current.bundle, now) else { return issue_new() };
    let Bundle { authorities, ring_keys, .. } = &current.bundle;
    let newest_ring_key = signer.public_key();
    if !authorities.contains(authority.certificate()) || !ring_keys.lines().any(|key| key == newest_ring_key) {
        // Step 1: trust both CAs. Nodes reload the Secret at different times, and must still authenticate each other in between.
        let bundle = Bundle {
            authorities: format!("{}{authorities}", authority.certificate()),
            ring_keys: format!("{newest_ring_key}\n{ring_keys}"),
            ..current.bundle.clone()
        };
        return Ok(NodeCredentials { bundle, trusted_since: now_timestamp });
    }
    let is_valid_for = |time: Duration| {
        identity.check(UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + time)).is_ok()
    };
    let with_newest_ca_only = Bundle { authorities: authority.certificate().to_owned(), ..current.bundle.clone() };
    if Identity::new(cluster_uid, &with_newest_ca_only, now).is_err() {
        // Step 2: the certificate is invalid without the old CA, so that CA issued it. Replace the certificate once nodes and
        // applications trust the new CA.
        let trusted_seconds = now_timestamp.as_second() - current.trusted_since.as_second();
        let is_distributed = is_applied_everywhere
            && u64::try_from(trusted_seconds).unwrap_or(0) >= CA_DISTRIBUTION_DELAY.as_secs();
        if !is_distributed && is_valid_for(FORCE_ROTATION_BEFORE) {
            return Ok(current.clone());
        }
        let issued = authority.issue(subject, now, VALIDITY)?;
        let bundle = Bundle { certificate: issued.certificate, key: issued.key, ..current.bundle.clone() };
        return Ok(NodeCredentials { bundle, ..current.clone() });
    }
    if !is_valid_for(RENEW_BEFORE) || identity.dns_names() != subject.dns_names {
        return issue_new();
    }
    // Step 3: drop the old CA. Old ring keys stay until the next renewal, because nodes still forward rings signed with them.
    let drops_old_ca = is_applied_everywhere && with_newest_ca_only != current.bundle;
    Ok(NodeCredentials {
        bundle: if drops_old_ca { with_newest_ca_only } else { current.bundle.clone() },
        ..current.clone()
    })
}

fn load_authority(cluster_uid: &str, secret: &Secret) -> Result<(Authority, RingSigner), PkiError> {
    let data = secret.data.clone().unwrap_or_default();
    let [certificate, key, ring_key] = CA_SECRET_KEYS.map(|key| text(&data, key).unwrap_or_default());
    Ok((Authority::load(cluster_uid, &certificate, &key)?, RingSigner::load(&ring_key)?))
}

/// Parses the peers Secret. Returns `None` if it is incomplete.
fn parse_peers_secret(secret: &Secret) -> Option<NodeCredentials> {
    let bundle = parse_bundle(secret)?;
    let trusted_since = secret.annotations().get(TRUSTED_SINCE_ANNOTATION).and_then(|since| since.parse().ok());
    Some(NodeCredentials { bundle, trusted_since: trusted_since.unwrap_or_default() })
}

fn parse_bundle(secret: &Secret) -> Option<Bundle> {
    let data = secret.data.as_ref()?;
    Bundle::from_files(|name| text(data, name).ok_or(())).ok()
}

fn text(data: &BTreeMap<String, ByteString>, key: &str) -> Option<String> {
    String::from_utf8(data.get(key)?.0.clone()).ok()
}

fn invalid_keys(secret: &str) -> impl Fn(PkiError) -> ApplyError {
    let secret = secret.to_owned();
    move |source| ApplyError::Credentials { secret: secret.clone(), source }
}

/// Reads a cluster's Kubernetes objects, and writes them with compare-and-swap.
struct ClusterObjects<'a> {
    client: &'a Client,
    cluster: &'a KeyValueCluster,
}

impl ClusterObjects<'_> {
    /// Returns the contents of the authority Secret and the peers Secret, if both exist.
    async fn stored_keys(&self) -> Result<Option<(Authority, RingSigner, NodeCredentials)>, ApplyError> {
        let name = self.cluster.name_any();
        let uid = self.cluster.uid().unwrap_or_default();
        let authority_name = build::authority_secret_name(&name);
        let authority = self.find::<Secret>(&authority_name).await?;
        let nodes = self.find::<Secret>(&build::peers_secret_name(&name)).await?;
        let Some((authority, nodes)) = authority.zip(nodes.as_ref().and_then(parse_peers_secret)) else {
            return Ok(None);
        };
        let (authority, signer) = load_authority(&uid, &authority).map_err(invalid_keys(&authority_name))?;
        Ok(Some((authority, signer, nodes)))
    }

    /// Re-signs the stored ring if it was signed with an old ring key. Otherwise, a ring that stays unchanged until the next
    /// certificate renewal would become unverifiable, because the renewal drops the old key.
    async fn re_sign_ring(&self, signer: &RingSigner, current: &NodeCredentials) -> Result<(), ApplyError> {
        let keys = &current.bundle.ring_keys;
        if keys.trim() == signer.public_key() {
            return Ok(());
        }
        let name = self.cluster.name_any();
        let found = self.read::<ConfigMap>(&build::ring_config_map_name(&name)).await?;
        let Some((found, ring)) = found.and_then(|found| build::signed_ring(&found).map(|ring| (found, ring)))
        else {
            return Ok(());
        };
        let is_verified = RingKeys::parse(keys).is_ok_and(|keys| keys.verify(&ring.document, &ring.signature));
        let signature = signer.sign(&ring.document);
        let signature = signature.map_err(invalid_keys(&build::authority_secret_name(&name)))?;
        if !is_verified || signature == ring.signature {
            return Ok(());
        }
        let mut signed = found.clone();
        signed.binary_data = Some([(build::SIGNATURE_KEY.to_owned(), ByteString(signature))].into());
        self.write(Some(&found), signed).await
    }

    /// Reads an object that this cluster owns. Returns `None` if it is missing, or is a *leftover*: an object of a deleted cluster
    /// of the same name. Fails if the object exists but belongs to neither cluster.
    async fn find<T: NamespacedResource>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        match self.read::<T>(name).await? {
            // Never reuse the keys of an earlier cluster.
            Some(found) if ownership::is_leftover(self.cluster, found.meta()) => Ok(None),
            Some(found) if !ownership::controls(self.cluster, found.meta()) => {
                Err(ownership::describe_foreign(self.cluster, &T::kind(&()), found.meta()).into())
            }
            found => Ok(found),
        }
    }

    async fn read<T: NamespacedResource>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        let target = || format!("{} {name}", T::kind(&()));
        self.api::<T>().get_opt(name).await.map_err(|source| ApplyError::Read { target: target(), source })
    }

    /// Returns the leftover with this name, if there is one. Fails while the deleted cluster's `StatefulSet` or pods exist, because
    /// those pods may still read the leftover.
    async fn leftover<T: NamespacedResource>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        let leftover = self.read::<T>(name).await?;
        let Some(leftover) = leftover.filter(|leftover| ownership::is_leftover(self.cluster, leftover.meta()))
        else {
            return Ok(None);
        };
        let cluster = self.cluster.name_any();
        let workload = self.read::<StatefulSet>(&cluster).await?;
        let pods = self.api::<Pod>().list(&ListParams::default().labels(&build::selector_string(&cluster))).await;
        let pods = pods.map_err(|source| ApplyError::Read { target: "pods".to_owned(), source })?;
        let uid = self.cluster.uid();
        let is_predecessor_pod =
            |pod: &Pod| ownership::pod_cluster_uid(pod).is_some_and(|other| Some(other) != uid.as_ref());
        let is_workload_left = workload.is_some_and(|found| ownership::is_leftover(self.cluster, found.meta()));
        if is_workload_left || pods.items.iter().any(is_predecessor_pod) {
            return Err(ApplyError::PredecessorRunning);
        }
        Ok(Some(leftover))
    }

    /// Writes an object. If `found` is given, replaces that version. Otherwise replaces a leftover if there is one, or creates the
    /// object.
    async fn write<T: NamespacedResource + Serialize>(
        &self,
        found: Option<&T>,
        mut object: T,
    ) -> Result<(), ApplyError> {
        let name = object.name_any();
        let leftover = if found.is_none() { self.leftover::<T>(&name).await? } else { None };
        object.meta_mut().resource_version = found.or(leftover.as_ref()).and_then(ResourceExt::resource_version);
        let target = || format!("{} {name}", T::kind(&()));
        create_or_replace(&self.api(), &object)
            .await
            .map_err(|source| ApplyError::Write { target: target(), source })
    }

    fn api<T: NamespacedResource>(&self) -> Api<T> {
        Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests may panic")]

    use super::*;

    const CLUSTER_UID: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";

    /// Values for `is_applied_everywhere`.
    const ALL_APPLIED: bool = true;
    const NOT_ALL_APPLIED: bool = false;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000 + seconds))
    }

    fn days(days: u64) -> UnixTime {
        at(days * 24 * 3600)
    }

    fn subject() -> Subject {
        let dns_names = vec!["demo.shop.svc".to_owned(), "*.demo-nodes.shop.svc".to_owned()];
        Subject { role: Role::Node, dns_names, addresses: Vec::new() }
    }

    /// A model of the operator that only reconciles credentials.
    struct Operator {
        authority: Authority,
        signer: RingSigner,
        node_credentials: Option<NodeCredentials>,
    }

    impl Operator {
        fn new() -> Self {
            let (authority, signer) =
                (Authority::create(CLUSTER_UID, at(0)).unwrap(), RingSigner::create().unwrap());
            Self { authority, signer, node_credentials: None }
        }

        /// Replaces the CA and the ring key, as after the deletion of the authority Secret.
        fn with_new_ca(self) -> Self {
            Self { node_credentials: self.node_credentials, ..Self::new() }
        }

        /// Reconciles once, and returns the nodes' credentials.
        fn reconcile(&mut self, is_applied_everywhere: bool, now: UnixTime) -> Bundle {
            let Self { authority, signer, node_credentials } = self;
            let next = next_credentials(
                CLUSTER_UID,
                authority,
                signer,
                &subject(),
                node_credentials.as_ref(),
                is_applied_everywhere,
                now,
            )
            .unwrap();
            node_credentials.insert(next).bundle.clone()
        }
    }

    /// Returns whether nodes with these credentials can authenticate each other.
    fn can_authenticate(first: &Bundle, second: &Bundle, now: UnixTime) -> bool {
        let as_seen_by = |verifier: &Bundle, presenter: &Bundle| Bundle {
            authorities: verifier.authorities.clone(),
            ..presenter.clone()
        };
        let accepts =
            |verifier, presenter| Identity::new(CLUSTER_UID, &as_seen_by(verifier, presenter), now).is_ok();
        accepts(first, second) && accepts(second, first)
    }

    #[test]
    fn certificates_are_renewed_ten_days_before_they_expire() {
        let mut operator = Operator::new();
        let first = operator.reconcile(ALL_APPLIED, days(0));
        assert_eq!(operator.reconcile(ALL_APPLIED, days(19)), first);
        let second = operator.reconcile(ALL_APPLIED, days(21));
        assert_ne!(second.certificate, first.certificate);
        assert!(can_authenticate(&first, &second, days(21)));
        assert_eq!(second.authorities, first.authorities);
        let third = operator.reconcile(NOT_ALL_APPLIED, days(90));
        assert!(can_authenticate(&third, &third, days(90)), "expired certificates are reissued");
    }

    #[test]
    fn changed_dns_names_reissue_the_certificate() {
        let mut operator = Operator::new();
        let first = operator.reconcile(ALL_APPLIED, days(0));
        let subject = Subject { dns_names: vec!["other".to_owned()], ..subject() };
        let Operator { authority, signer, node_credentials } = &operator;
        let next = next_credentials(
            CLUSTER_UID,
            authority,
            signer,
            &subject,
            node_credentials.as_ref(),
            ALL_APPLIED,
            days(1),
        )
        .unwrap();
        assert_ne!(next.bundle.certificate, first.certificate);
    }

    /// Nodes reload their credentials at different times, so consecutive steps must be compatible. Each step depends only on the
    /// stored result of the previous one, as after an operator restart.
    #[test]
    fn ca_rotation_proceeds_in_compatible_steps() {
        let mut operator = Operator::new();
        let mut history = vec![operator.reconcile(ALL_APPLIED, days(0))];
        let mut operator = operator.with_new_ca();
        let rotation_start = days(1).as_secs() - at(0).as_secs();
        // Seconds since the CA was replaced, `is_applied_everywhere`, and the expected number of distinct bundles so far.
        let schedule = [
            (0, ALL_APPLIED, 2),
            (1, NOT_ALL_APPLIED, 2),
            (119, ALL_APPLIED, 2),
            (3000, NOT_ALL_APPLIED, 2),
            (3001, ALL_APPLIED, 3),
            (3100, NOT_ALL_APPLIED, 3),
            (3101, ALL_APPLIED, 4),
        ];
        for (seconds, is_applied_everywhere, bundles) in schedule {
            let bundle = operator.reconcile(is_applied_everywhere, at(rotation_start + seconds));
            if history.last() != Some(&bundle) {
                assert!(
                    can_authenticate(history.last().unwrap(), &bundle, at(rotation_start + seconds)),
                    "after {seconds} s"
                );
                history.push(bundle);
            }
            assert_eq!(history.len(), bundles, "after {seconds} s");
        }
        let [old, both, new, last] = history.as_slice() else { panic!("{} steps", history.len()) };
        assert_eq!(both.certificate, old.certificate);
        assert!(!can_authenticate(old, new, days(1)));
        assert_eq!(
            (&last.certificate, &last.authorities[..]),
            (&new.certificate, operator.authority.certificate())
        );
        assert_eq!(last.ring_keys.lines().count(), 2, "the old ring key is still accepted");
        assert_eq!(operator.reconcile(ALL_APPLIED, days(2)), *last);
        assert_eq!(operator.reconcile(ALL_APPLIED, days(22)).ring_keys.lines().count(), 1);
    }

    /// All nodes must accept guests at every step of a CA rotation, and a guest's certificate must outlast the longest restore.
    #[test]
    fn guests_can_authenticate_throughout_ca_rotation() {
        let mut operator = Operator::new();
        let guest = |operator: &Operator, before: Option<&Bundle>, now| {
            let node_credentials = &operator.node_credentials.as_ref().unwrap().bundle;
            guest_bundle(CLUSTER_UID, &operator.authority, node_credentials, before, now).unwrap()
        };
        let mut nodes = operator.reconcile(ALL_APPLIED, days(0));
        let mut guest_credentials = guest(&operator, None, days(0));
        assert_ne!((&guest_credentials.certificate, &guest_credentials.key), (&nodes.certificate, &nodes.key));
        assert_eq!(guest(&operator, Some(&guest_credentials), days(19)), guest_credentials);
        assert_ne!(
            guest(&operator, Some(&guest_credentials), days(21)).certificate,
            guest_credentials.certificate
        );
        let mut operator = operator.with_new_ca();
        for minutes in [0, 3, 60, 120] {
            let now = at(minutes * 60);
            let next = operator.reconcile(ALL_APPLIED, now);
            let next_guest_credentials = guest(&operator, Some(&guest_credentials), now);
            for nodes in [&nodes, &next] {
                assert!(can_authenticate(nodes, &next_guest_credentials, now), "after {minutes} minutes");
            }
            (nodes, guest_credentials) = (next, next_guest_credentials);
        }
        assert_eq!(guest_credentials.authorities, operator.authority.certificate(), "the rotation is complete");
    }

    #[test]
    fn ca_rotation_stops_waiting_for_a_down_node_before_certificates_expire() {
        let mut operator = Operator::new();
        let old = operator.reconcile(ALL_APPLIED, days(0));
        let mut operator = operator.with_new_ca();
        for day in 1..27 {
            assert_eq!(operator.reconcile(NOT_ALL_APPLIED, days(day)).certificate, old.certificate, "day {day}");
        }
        assert_ne!(operator.reconcile(NOT_ALL_APPLIED, days(28)).certificate, old.certificate);
    }
}
