//! Creates a cluster's keys, stores them in Secrets, and renews them before they expire.
//!
//! The CA's keys are in a Secret that no pod mounts. The nodes' credentials are in a second Secret, which they reload while
//! running. If the CA's Secret is deleted, a new CA is created and rolled out in three steps: nodes trust both CAs, then get
//! certificates from the new one, and then drop the old one. Each step waits until all nodes report that they have applied the
//! previous one. The progress is stored in the nodes' Secret, so another operator can resume it.

use crate::api_server::Object;
use crate::apply::{ApplyError, store};
use crate::build::{self, AUTHORITY_KEYS, TRUSTED_SINCE};
use crate::crd::KeyValueCluster;
use crate::nodes::{Credentials, is_issued_by};
use crate::{ca_copies, ownership, token_keys};
use annulus_pki::{Authority, Bundle, Identity, PkiError, RingKeys, RingSigner, Role, Subject, UnixTime};
use annulus_planner::{Observed, TRUST_RINGS};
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
const RENEWED_BEFORE: Duration = Duration::from_secs(10 * 24 * 3600);
/// Time allowed for applications to receive a new CA from the `ConfigMap`. The kubelet syncs volumes about once a minute.
const DISTRIBUTION: Duration = Duration::from_secs(120);
/// A CA rotation stops waiting for unresponsive nodes when the certificates' remaining validity drops below this.
const WAITED_UNTIL: Duration = Duration::from_secs(3 * 24 * 3600);

/// Returns the [`Bundle::fingerprint`] of the credentials that all nodes use, or `None` if they differ or some do not respond.
#[must_use]
pub fn in_use(observed: &Observed) -> Option<String> {
    let replicas = observed.workload.as_ref()?.replicas;
    let mut all = observed.pods.iter().map(|pod| pod.answer().map(|answer| &answer.status.credentials));
    let first = all.next()??;
    let complete = observed.pods.len() >= replicas as usize && all.all(|other| other == Some(first));
    complete.then(|| first.clone())
}

/// Ensures that the cluster has its keys, and that its nodes have valid certificates. This also runs while the cluster is paused,
/// because it would stop serving when the certificates expire.
///
/// `in_use` is the fingerprint of the credentials that all nodes use, if known. `earlier` is this function's previous result. If
/// all Secrets are deleted, it keeps nodes with the old credentials connected to those with new ones.
///
/// # Errors
/// Fails with an [`ApplyError`]. The previous credentials then remain in effect.
pub async fn ensure(
    client: &Client,
    cluster: &KeyValueCluster,
    in_use: Option<&str>,
    earlier: Option<&Credentials>,
) -> Result<Credentials, ApplyError> {
    let (name, now) = (cluster.name_any(), UnixTime::now());
    let uid = cluster.uid().unwrap_or_default();
    let keeper = Keeper { client, cluster };

    let secret_name = build::authority_secret_name(&name);
    let (authority, signer) = match keeper.find::<Secret>(&secret_name).await? {
        Some(secret) => load(&uid, &secret).map_err(unusable(&secret_name))?,
        None => {
            let made = Authority::create(&uid, now).and_then(|authority| Ok((authority, RingSigner::create()?)));
            let (authority, signer) = made.map_err(unusable(&secret_name))?;
            keeper.write(None, build::authority_secret(cluster, &authority, &signer)).await?;
            (authority, signer)
        }
    };

    let secret_name = build::peers_secret_name(&name);
    let found = keeper.find::<Secret>(&secret_name).await?;
    let remembered = || {
        let bundle = &earlier?.members;
        let is_other = !is_issued_by(&uid, &authority, bundle, now);
        is_other.then(|| Members { bundle: bundle.clone(), trusted_since: Timestamp::default() })
    };
    let before = found.as_ref().and_then(given).or_else(remembered);
    let subject = Subject {
        role: Role::Node,
        dns_names: build::dns_names(cluster),
        addresses: vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
    };
    if let Some(before) = &before {
        keeper.sign_ring_again(&signer, before).await?;
    }
    let everywhere = before.as_ref().is_some_and(|before| in_use == Some(&before.bundle.fingerprint()));
    let members = next(&uid, &authority, &signer, &subject, before.as_ref(), everywhere, now);
    let members = members.map_err(unusable(&secret_name))?;
    let keys = token_keys::current(client, cluster, found.as_ref()).await;
    let keys_differ = found.as_ref().and_then(token_keys::of) != keys.as_ref();
    if found.is_none() || before.as_ref() != Some(&members) || keys_differ {
        // Preserve the users file, which the `users` module maintains.
        let users = found.as_ref().and_then(|found| found.data.as_ref()?.get(build::USERS_KEY).cloned());
        let secret = build::peers_secret(cluster, &members.bundle, members.trusted_since, keys, users);
        keeper.write(found.as_ref(), secret).await?;
        tracing::info!(cluster = name, "issuing new credentials to the nodes");
    }

    let wanted = build::ca_config_map(cluster, &members.bundle);
    ca_copies::publish(client, cluster, &wanted).await;
    let found = keeper.find::<ConfigMap>(&wanted.name_any()).await?;
    if found.as_ref().is_none_or(|found| found.data != wanted.data) {
        keeper.write(found.as_ref(), wanted).await?;
    }
    let credentials = Credentials::new(&uid, &authority, signer, &members.bundle, now);
    let nodes_trusted = cluster.annotations().get(TRUST_RINGS).is_some_and(|value| value == "true");
    Ok(Credentials { nodes_trusted, ..credentials.map_err(unusable(&secret_name))? })
}

/// Ensures that backup and restore pods have their own valid credentials. Does nothing until the cluster has its keys, because no
/// node can run before then.
///
/// # Errors
/// Fails with an [`ApplyError`]. The previous credentials then remain in effect.
pub async fn ensure_guests(client: &Client, cluster: &KeyValueCluster) -> Result<(), ApplyError> {
    let (name, uid) = (cluster.name_any(), cluster.uid().unwrap_or_default());
    let keeper = Keeper { client, cluster };
    let authority_name = build::authority_secret_name(&name);
    let authority = keeper.find::<Secret>(&authority_name).await?;
    let members = keeper.find::<Secret>(&build::peers_secret_name(&name)).await?;
    let Some((authority, members)) = authority.zip(members.as_ref().and_then(given)) else { return Ok(()) };
    let (authority, _) = load(&uid, &authority).map_err(unusable(&authority_name))?;

    let secret_name = build::guest_secret_name(&name);
    let found = keeper.find::<Secret>(&secret_name).await?;
    let before = found.as_ref().and_then(bundle);
    let next = of_guests(&uid, &authority, &members.bundle, before.as_ref(), UnixTime::now());
    let next = next.map_err(unusable(&secret_name))?;
    if before.as_ref() != Some(&next) {
        keeper.write(found.as_ref(), build::guest_secret(cluster, &next)).await?;
    }
    Ok(())
}

/// Returns the credentials for guests: their own certificate and key, and otherwise the same bundle as the nodes.
fn of_guests(
    cluster: &str,
    authority: &Authority,
    members: &Bundle,
    before: Option<&Bundle>,
    now: UnixTime,
) -> Result<Bundle, PkiError> {
    let is_by_authority = |bundle: &Bundle| is_issued_by(cluster, authority, bundle, now);
    let kept = before.map(|before| Bundle {
        certificate: before.certificate.clone(),
        key: before.key.clone(),
        ..members.clone()
    });
    let later = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + RENEWED_BEFORE);
    let lasts = |bundle: &Bundle| Identity::new(cluster, bundle, now).is_ok_and(|own| own.check(later).is_ok());
    // Keep a certificate from the old CA while the nodes still have one, because some nodes may not trust the new CA yet.
    let is_trusted = |bundle: &Bundle| is_by_authority(bundle) || !is_by_authority(members);
    if let Some(kept) = kept.filter(|kept| lasts(kept) && is_trusted(kept)) {
        return Ok(kept);
    }
    let subject = Subject { role: Role::Node, dns_names: Vec::new(), addresses: Vec::new() };
    let issued = authority.issue(&subject, now, VALIDITY)?;
    Ok(Bundle { certificate: issued.certificate, key: issued.key, ..members.clone() })
}

/// The contents of the nodes' Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Members {
    bundle: Bundle,
    /// When the bundle's set of trusted CAs was published.
    trusted_since: Timestamp,
}

/// Returns the credentials that nodes should have now. They equal `before` unless a renewal or rotation step is due. `everywhere`
/// is whether all nodes use `before`.
fn next(
    cluster: &str,
    authority: &Authority,
    signer: &RingSigner,
    subject: &Subject,
    before: Option<&Members>,
    everywhere: bool,
    now: UnixTime,
) -> Result<Members, PkiError> {
    let since = Timestamp::from_second(i64::try_from(now.as_secs()).unwrap_or(i64::MAX)).unwrap_or_default();
    let new = || {
        let bundle = Bundle::issue(authority, signer, subject, now, VALIDITY)?;
        Ok(Members { bundle, trusted_since: since })
    };
    let Some(before) = before else { return new() };
    let Ok(identity) = Identity::new(cluster, &before.bundle, now) else { return new() };
    let Bundle { authorities, ring_keys, .. } = &before.bundle;
    let own_key = signer.public_key();
    if !authorities.contains(authority.certificate()) || !ring_keys.lines().any(|key| key == own_key) {
        // Trust both CAs first. Nodes reload the Secret at different times, and must still authenticate each other in between.
        let bundle = Bundle {
            authorities: format!("{}{authorities}", authority.certificate()),
            ring_keys: format!("{own_key}\n{ring_keys}"),
            ..before.bundle.clone()
        };
        return Ok(Members { bundle, trusted_since: since });
    }
    let lasts = |time: Duration| {
        identity.check(UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + time)).is_ok()
    };
    let by_this_one = Bundle { authorities: authority.certificate().to_owned(), ..before.bundle.clone() };
    if Identity::new(cluster, &by_this_one, now).is_err() {
        let trusted_for = since.as_second() - before.trusted_since.as_second();
        let known = everywhere && u64::try_from(trusted_for).unwrap_or(0) >= DISTRIBUTION.as_secs();
        if !known && lasts(WAITED_UNTIL) {
            return Ok(before.clone());
        }
        let issued = authority.issue(subject, now, VALIDITY)?;
        let bundle = Bundle { certificate: issued.certificate, key: issued.key, ..before.bundle.clone() };
        return Ok(Members { bundle, ..before.clone() });
    }
    if !lasts(RENEWED_BEFORE) || identity.dns_names() != subject.dns_names {
        return new();
    }
    // Keep old ring keys until the next renewal, because nodes still forward rings that were signed with them.
    let forget = everywhere && by_this_one != before.bundle;
    Ok(Members { bundle: if forget { by_this_one } else { before.bundle.clone() }, ..before.clone() })
}

fn load(cluster: &str, secret: &Secret) -> Result<(Authority, RingSigner), PkiError> {
    let data = secret.data.clone().unwrap_or_default();
    let [certificate, key, ring_key] = AUTHORITY_KEYS.map(|key| text(&data, key).unwrap_or_default());
    Ok((Authority::load(cluster, &certificate, &key)?, RingSigner::load(&ring_key)?))
}

/// Parses the nodes' Secret. Returns `None` if it is incomplete.
fn given(secret: &Secret) -> Option<Members> {
    let bundle = bundle(secret)?;
    let trusted_since = secret.annotations().get(TRUSTED_SINCE).and_then(|since| since.parse().ok());
    Some(Members { bundle, trusted_since: trusted_since.unwrap_or_default() })
}

fn bundle(secret: &Secret) -> Option<Bundle> {
    let data = secret.data.as_ref()?;
    Bundle::from_files(|name| text(data, name).ok_or(())).ok()
}

fn text(data: &BTreeMap<String, ByteString>, key: &str) -> Option<String> {
    String::from_utf8(data.get(key)?.0.clone()).ok()
}

fn unusable(secret: &str) -> impl Fn(PkiError) -> ApplyError {
    let secret = secret.to_owned();
    move |source| ApplyError::Credentials { secret: secret.clone(), source }
}

/// Reads a cluster's objects, and writes them with compare-and-swap.
struct Keeper<'a> {
    client: &'a Client,
    cluster: &'a KeyValueCluster,
}

impl Keeper<'_> {
    /// Re-signs the stored ring if it was signed with an older key. Nodes and the operator drop that key at the next certificate
    /// renewal, and the ring may not change before then.
    async fn sign_ring_again(&self, signer: &RingSigner, before: &Members) -> Result<(), ApplyError> {
        let keys = &before.bundle.ring_keys;
        if keys.trim() == signer.public_key() {
            return Ok(());
        }
        let name = self.cluster.name_any();
        let found = self.read::<ConfigMap>(&build::ring_config_map_name(&name)).await?;
        let Some((found, ring)) = found.and_then(|found| build::signed_ring(&found).map(|ring| (found, ring)))
        else {
            return Ok(());
        };
        let known = RingKeys::parse(keys).is_ok_and(|keys| keys.verify(&ring.document, &ring.signature));
        let signature = signer.sign(&ring.document);
        let signature = signature.map_err(unusable(&build::authority_secret_name(&name)))?;
        if !known || signature == ring.signature {
            return Ok(());
        }
        let mut signed = found.clone();
        signed.binary_data = Some([(build::SIGNATURE_KEY.to_owned(), ByteString(signature))].into());
        self.write(Some(&found), signed).await
    }

    async fn find<T: Object>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        match self.read::<T>(name).await? {
            // Never reuse the keys of an earlier cluster.
            Some(found) if ownership::stayed_behind(self.cluster, found.meta()) => Ok(None),
            Some(found) if !ownership::controls(self.cluster, found.meta()) => {
                Err(ownership::foreign(self.cluster, &T::kind(&()), found.meta()).into())
            }
            found => Ok(found),
        }
    }

    async fn read<T: Object>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        let what = || format!("{} {name}", T::kind(&()));
        self.api::<T>().get_opt(name).await.map_err(|source| ApplyError::Read { what: what(), source })
    }

    /// Returns the object with this name that an earlier cluster left behind. Fails while that cluster's pods could still read
    /// it.
    async fn left<T: Object>(&self, name: &str) -> Result<Option<T>, ApplyError> {
        let left = self.read::<T>(name).await?;
        let Some(left) = left.filter(|left| ownership::stayed_behind(self.cluster, left.meta())) else {
            return Ok(None);
        };
        let cluster = self.cluster.name_any();
        let workload = self.read::<StatefulSet>(&cluster).await?;
        let pods = self.api::<Pod>().list(&ListParams::default().labels(&build::selector_text(&cluster))).await;
        let pods = pods.map_err(|source| ApplyError::Read { what: "pods".to_owned(), source })?;
        let uid = self.cluster.uid();
        let is_left = |pod: &Pod| ownership::runs_for(pod).is_some_and(|other| Some(other) != uid.as_ref());
        let is_used = workload.is_some_and(|found| ownership::stayed_behind(self.cluster, found.meta()));
        if is_used || pods.items.iter().any(is_left) {
            return Err(ApplyError::Predecessor);
        }
        Ok(Some(left))
    }

    /// Writes an object. It replaces `found`, or an object that an earlier cluster left behind, and is otherwise created.
    async fn write<T: Object + Serialize>(&self, found: Option<&T>, mut object: T) -> Result<(), ApplyError> {
        let name = object.name_any();
        let left = if found.is_none() { self.left::<T>(&name).await? } else { None };
        object.meta_mut().resource_version = found.or(left.as_ref()).and_then(ResourceExt::resource_version);
        let what = || format!("{} {name}", T::kind(&()));
        store(&self.api(), &object).await.map_err(|source| ApplyError::Write { what: what(), source })
    }

    fn api<T: Object>(&self) -> Api<T> {
        Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests may panic")]

    use super::*;

    const CLUSTER: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";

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
        members: Option<Members>,
    }

    impl Operator {
        fn new() -> Self {
            let (authority, signer) = (Authority::create(CLUSTER, at(0)).unwrap(), RingSigner::create().unwrap());
            Self { authority, signer, members: None }
        }

        /// Reconciles once, and returns the nodes' credentials.
        fn look(&mut self, everywhere: bool, now: UnixTime) -> Bundle {
            let Self { authority, signer, members } = self;
            let next = next(CLUSTER, authority, signer, &subject(), members.as_ref(), everywhere, now).unwrap();
            members.insert(next).bundle.clone()
        }
    }

    /// Returns whether nodes with these credentials can authenticate each other.
    fn understand(one: &Bundle, other: &Bundle, now: UnixTime) -> bool {
        let shown = |to: &Bundle, by: &Bundle| Bundle { authorities: to.authorities.clone(), ..by.clone() };
        let lets_in = |to, by| Identity::new(CLUSTER, &shown(to, by), now).is_ok();
        lets_in(one, other) && lets_in(other, one)
    }

    #[test]
    fn certificates_are_renewed_ten_days_before_they_expire() {
        let mut operator = Operator::new();
        let first = operator.look(true, days(0));
        assert_eq!(operator.look(true, days(19)), first);
        let second = operator.look(true, days(21));
        assert_ne!(second.certificate, first.certificate);
        assert!(understand(&first, &second, days(21)));
        assert_eq!(second.authorities, first.authorities);
        let third = operator.look(false, days(90));
        assert!(understand(&third, &third, days(90)), "recreated after an operator was away for too long");
    }

    #[test]
    fn changed_dns_names_reissue_the_certificate() {
        let mut operator = Operator::new();
        let first = operator.look(true, days(0));
        let subject = Subject { dns_names: vec!["other".to_owned()], ..subject() };
        let Operator { authority, signer, members } = &operator;
        let next = next(CLUSTER, authority, signer, &subject, members.as_ref(), true, days(1)).unwrap();
        assert_ne!(next.bundle.certificate, first.certificate);
    }

    /// Nodes reload their credentials at different times, so consecutive steps must be compatible. Each step depends only on the
    /// stored result of the previous one, as after an operator restart.
    #[test]
    fn ca_rotation_proceeds_in_compatible_steps() {
        let mut operator = Operator::new();
        let mut given = vec![operator.look(true, days(0))];
        let Operator { members, .. } = operator;
        let mut operator = Operator { members, ..Operator::new() };
        let now = days(1).as_secs() - at(0).as_secs();
        let looks = [
            (0, true, 2),
            (1, false, 2),
            (119, true, 2),
            (3000, false, 2),
            (3001, true, 3),
            (3100, false, 3),
            (3101, true, 4),
        ];
        for (seconds, everywhere, steps) in looks {
            let bundle = operator.look(everywhere, at(now + seconds));
            if given.last() != Some(&bundle) {
                assert!(understand(given.last().unwrap(), &bundle, at(now + seconds)), "after {seconds} s");
                given.push(bundle);
            }
            assert_eq!(given.len(), steps, "after {seconds} s");
        }
        let [old, both, new, last] = given.as_slice() else { panic!("{} steps", given.len()) };
        assert_eq!(both.certificate, old.certificate);
        assert!(!understand(old, new, days(1)));
        assert_eq!(
            (&last.certificate, &last.authorities[..]),
            (&new.certificate, operator.authority.certificate())
        );
        assert_eq!(last.ring_keys.lines().count(), 2, "rings that were signed before are passed on");
        assert_eq!(operator.look(true, days(2)), *last);
        assert_eq!(operator.look(true, days(22)).ring_keys.lines().count(), 1);
    }

    /// All nodes must accept guests at every step of a CA rotation, and a guest's certificate must outlast the longest restore.
    #[test]
    fn guests_can_authenticate_throughout_ca_rotation() {
        let mut operator = Operator::new();
        let guest = |operator: &Operator, before: Option<&Bundle>, now| {
            let members = &operator.members.as_ref().unwrap().bundle;
            of_guests(CLUSTER, &operator.authority, members, before, now).unwrap()
        };
        let mut nodes = operator.look(true, days(0));
        let mut given = guest(&operator, None, days(0));
        assert_ne!((&given.certificate, &given.key), (&nodes.certificate, &nodes.key));
        assert_eq!(guest(&operator, Some(&given), days(19)), given);
        assert_ne!(guest(&operator, Some(&given), days(21)).certificate, given.certificate);
        let Operator { members, .. } = operator;
        let mut operator = Operator { members, ..Operator::new() };
        for minutes in [0, 3, 60, 120] {
            let now = at(minutes * 60);
            let next = operator.look(true, now);
            let next_given = guest(&operator, Some(&given), now);
            for nodes in [&nodes, &next] {
                assert!(understand(nodes, &next_given, now), "after {minutes} minutes");
            }
            (nodes, given) = (next, next_given);
        }
        assert_eq!(given.authorities, operator.authority.certificate(), "the change has come to its end");
    }

    #[test]
    fn ca_rotation_stops_waiting_for_a_down_node_before_certificates_expire() {
        let mut operator = Operator::new();
        let old = operator.look(true, days(0));
        let Operator { members, .. } = operator;
        let mut operator = Operator { members, ..Operator::new() };
        for day in 1..27 {
            assert_eq!(operator.look(false, days(day)).certificate, old.certificate, "day {day}");
        }
        assert_ne!(operator.look(false, days(28)).certificate, old.certificate);
    }
}
