//! Keeps track of the servers that have the source's keys, while a Redis Cluster fails over and moves slots.
//!
//! `CLUSTER SLOTS` names the *owner* of each slot. It omits the *importer*, to which a slot is moving, although that server already
//! has some of the slot's keys. Only the owner's redirections name it. A server is followed as soon as any reply names it.
//!
//! A change of the topology can show or hide keys without any command in a replication stream, and a scan can miss keys that move.
//! The caller must therefore compare all keys after each change. It cannot finish while the cluster is [inconsistent](Inconsistency).

use super::changes::StreamPosition;
use super::config::{Address, SourceConfig};
use super::identity::{ServerInfo, identify};
use super::link::{Link, SourceError};
use super::server::{Feeds, Server};
use super::slots::{ClusterNode, Redirect, RedirectKind, SlotRange, probe_key};
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

const SLOTS_MOVED: &str = "the source has moved hash slots";
const STRAY_KEYS: &str = "the source had keys that its clients could not reach";

/// A state in which a cluster's clients do not reach all of its keys.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Inconsistency {
    #[error(
        "the source's servers disagree about the owners of hash slots. If this lasts, run redis-cli --cluster fix"
    )]
    DisputedOwners,
    /// A failover causes this during a move, because a replica does not know that its primary's slot is moving.
    #[error(
        "{address} has keys of hash slot {slot}, to which no server redirects. If this lasts, run redis-cli --cluster fix --cluster-search-multiple-owners"
    )]
    StrayKeys { address: Address, slot: u16 },
}

/// The servers of a source, and their hash slots.
pub struct Topology {
    pub feeds: Feeds,
    /// A server keeps its index, even after it has lost all its slots.
    pub servers: Vec<Server>,
    /// Whether every server has resumed where the previous connection ended, with the same slots, so that no change was missed.
    pub is_resumed: bool,
    layout: Layout<usize>,
    /// The cluster's replicas.
    replicas: BTreeSet<Address>,
    /// Why changes may have been missed since the last call of `take_change`.
    change: Option<&'static str>,
    /// Whether the servers named different owners at the last refresh.
    is_disputed: bool,
    /// A server and a slot in which the latest scan has found stray keys.
    stray_keys: Option<(usize, u16)>,
    /// Why moving slots cannot be detected.
    probe_refusal: Option<String>,
    earlier_positions: Vec<Arc<StreamPosition>>,
}

/// Which server has which hash slots. `S` identifies a server. Both fields are empty for a standalone source.
#[derive(PartialEq, Eq)]
struct Layout<S> {
    /// Ranges of slots in ascending order, each with its owner.
    owners: Vec<(RangeInclusive<u16>, S)>,
    /// The slots that are moving, each with its importer.
    importers: BTreeMap<u16, S>,
}

/// The state that is needed to reconnect to a source and resume.
#[derive(Default)]
pub struct ResumeState {
    /// The position in the replication stream of each server that has a stream.
    positions: Vec<Arc<StreamPosition>>,
    /// All servers of the source. They are tried if the configured server is unreachable.
    addresses: BTreeSet<Address>,
    slotless: Vec<Slotless>,
    /// The last layout, unless the caller has yet to learn of a change.
    layout: Option<Layout<Address>>,
}

/// A server without slots. It can have keys of a move that a failover has interrupted, even if no reply names it.
struct Slotless {
    address: Address,
    /// See [`Server::may_have_own_keys`].
    may_have_own_keys: bool,
}

/// The first server that a new connection has reached.
struct Contact {
    link: Link,
    info: ServerInfo,
    /// Empty for a standalone server.
    ranges: Vec<SlotRange>,
}

impl Topology {
    /// Connects to all servers, and starts to follow their changes.
    pub async fn open(feeds: Feeds, previous: &ResumeState) -> Result<Self, SourceError> {
        let Contact { link, info, ranges } = contact_any(&feeds.config, previous).await?;
        let mut topology = Self {
            feeds,
            servers: Vec::new(),
            is_resumed: false,
            layout: Layout { owners: Vec::new(), importers: BTreeMap::new() },
            replicas: BTreeSet::new(),
            change: None,
            is_disputed: false,
            stray_keys: None,
            probe_refusal: None,
            earlier_positions: previous.positions.clone(),
        };
        if ranges.is_empty() {
            topology.servers.push(Server::follow(&topology.feeds, (link, info), &previous.positions).await?);
        } else {
            topology.layout.owners = topology.follow_owners(ranges).await?;
            topology.probe_all_slots().await?;
            for Slotless { address, may_have_own_keys } in &previous.slotless {
                if let Err(error) = topology.follow_slotless(address).await
                    && *may_have_own_keys
                {
                    return Err(SourceError::Transient(format!(
                        "{address} may have keys that no other server has, and cannot be read ({error}). If it is gone for good, restart the migration"
                    )));
                }
            }
            topology.check_for_own_keys().await?;
        }
        topology.is_resumed = topology.servers.iter().all(|server| server.feed.is_resumed())
            && previous.layout == Some(topology.layout_by_address());
        topology.change = None;
        Ok(topology)
    }

    /// Returns the state that is needed to reconnect and resume.
    pub fn resume_state(&self) -> ResumeState {
        let slotless = self.servers.iter().enumerate().filter(|(index, _)| !self.owns_slots(*index));
        let slotless = slotless.map(|(_, server)| Slotless {
            address: server.address().clone(),
            may_have_own_keys: server.may_have_own_keys,
        });
        let is_settled = self.change.is_none() && self.inconsistency().is_none();
        ResumeState {
            slotless: slotless.collect(),
            positions: self.servers.iter().filter_map(|server| server.feed.position().cloned()).collect(),
            addresses: self.servers.iter().map(Server::address).chain(&self.replicas).cloned().collect(),
            layout: is_settled.then(|| self.layout_by_address()),
        }
    }

    /// Whether the source is not a Redis Cluster.
    pub fn is_standalone(&self) -> bool {
        self.layout.owners.is_empty()
    }

    /// Returns why all keys must be compared, if that has become necessary since the last call.
    pub fn take_change(&mut self) -> Option<&'static str> {
        self.change.take()
    }

    pub fn inconsistency(&self) -> Option<Inconsistency> {
        let stray_keys = self.stray_keys.map(|(server, slot)| Inconsistency::StrayKeys {
            address: self.servers[server].address().clone(),
            slot,
        });
        self.is_disputed.then_some(Inconsistency::DisputedOwners).or(stray_keys)
    }

    /// Returns why the replication streams cannot prove that all changes were copied, so that the cutover must compare all keys.
    pub fn missing_proof(&self) -> Option<&str> {
        self.servers.iter().find_map(|server| server.missing_proof.as_deref()).or(self.probe_refusal.as_deref())
    }

    /// Returns the index of the server to ask first for the keys of a slot.
    pub fn owner(&self, slot: u16) -> usize {
        let owners = &self.layout.owners;
        let range = owners.partition_point(|(range, _)| *range.end() < slot);
        owners.get(range).map_or(0, |(_, server)| *server)
    }

    /// Returns the indexes of the servers whose keys must be counted and scanned.
    pub fn servers_with_keys(&self) -> Vec<usize> {
        (0..self.servers.len()).filter(|&server| !self.has_only_copies(server)).collect()
    }

    /// Whether `server` is a cluster's replica without slots, whose primary is followed too.
    ///
    /// Such a replica is followed if a server that has not yet learned of a failover names it as a primary. A scan would mistake its
    /// keys for stray keys. If its primary is not followed, they are stray keys, and only the replica shows them.
    fn has_only_copies(&self, server: usize) -> bool {
        !self.is_standalone() && !self.owns_slots(server) && self.follows_primary_of(self.servers[server].info())
    }

    /// Whether `info` describes a replica whose primary is followed.
    fn follows_primary_of(&self, info: &ServerInfo) -> bool {
        self.servers.iter().any(|server| info.is_replica_of(server.info()))
    }

    /// Starts a scan, which looks for stray keys again. Returns the indexes of the servers, in an order in which the scan misses no
    /// key that moves from an owner to its importer.
    pub fn start_scan(&mut self) -> Vec<usize> {
        self.stray_keys = None;
        // A replication stream reports each key that arrives. An importer without one is scanned again after all owners.
        let importers = self.layout.importers.values().copied().filter(|&server| !self.has_only_copies(server));
        let again: BTreeSet<usize> =
            importers.filter(|&server| self.servers[server].feed.position().is_none()).collect();
        self.servers_with_keys().into_iter().chain(again).collect()
    }

    /// Checks that clients can reach `slots`, in which a scan has found keys on `server`.
    pub async fn check_scanned(&mut self, server: usize, slots: BTreeSet<u16>) -> Result<(), SourceError> {
        if self.is_standalone() || self.probe_refusal.is_some() {
            return Ok(());
        }
        let unexpected =
            slots.into_iter().filter(|&slot| self.owner(slot) != server && !self.imports(server, slot));
        let keys: Vec<&[u8]> = unexpected.map(probe_key).collect();
        let redirects = self.servers[server].reader.redirects(&keys).await?;
        let moved = redirects.iter().filter(|redirect| redirect.kind == RedirectKind::Moved);
        let foreign: Vec<u16> = moved.map(|redirect| redirect.slot).collect();
        if foreign.is_empty() {
            return Ok(());
        }
        // These slots may just have started to move.
        self.probe(self.layout.importers.keys().chain(&foreign).copied().collect()).await?;
        if let Some(slot) = foreign.into_iter().find(|&slot| !self.imports(server, slot)) {
            self.stray_keys = Some((server, slot));
        }
        Ok(())
    }

    fn owns_slots(&self, server: usize) -> bool {
        self.layout.owners.iter().any(|(_, owner)| *owner == server)
    }

    fn imports(&self, server: usize, slot: u16) -> bool {
        self.layout.importers.get(&slot) == Some(&server)
    }

    /// Fails if a server has changed its role or history. Asks each server of a cluster who owns the slots.
    pub async fn refresh(&mut self) -> Result<(), SourceError> {
        try_join_all(self.servers.iter_mut().map(Server::verify)).await?;
        if self.is_standalone() {
            return Ok(());
        }
        let replies = self.servers.iter_mut().map(|server| slot_ranges(&mut server.reader.link));
        let mut views = Vec::new();
        for ranges in try_join_all(replies).await? {
            views.push(self.follow_owners(ranges).await?);
        }
        views.dedup();
        let was_disputed = std::mem::replace(&mut self.is_disputed, views.len() > 1);
        if let [owners] = &views[..]
            && (was_disputed || *owners != self.layout.owners)
        {
            self.layout.owners.clone_from(owners);
            self.change = Some(SLOTS_MOVED);
        }
        if self.stray_keys.is_some() {
            // Only another scan can show that the stray keys are gone.
            self.change = Some(STRAY_KEYS);
        }
        self.probe(self.layout.importers.keys().copied().collect()).await?;
        self.check_for_own_keys().await
    }

    /// Updates [`Server::may_have_own_keys`] for all servers of a cluster.
    async fn check_for_own_keys(&mut self) -> Result<(), SourceError> {
        for server in 0..self.servers.len() {
            let is_importer = self.layout.importers.values().any(|importer| *importer == server);
            self.servers[server].may_have_own_keys = self.owns_slots(server)
                || is_importer
                || !self.has_only_copies(server) && !self.servers[server].reader.keyspace().await?.is_empty();
        }
        Ok(())
    }

    /// Finds all moving slots. This costs a request for each slot, so it is done only on connecting and at the cutover.
    pub async fn probe_all_slots(&mut self) -> Result<(), SourceError> {
        self.probe(self.layout.owners.iter().flat_map(|(range, _)| range.clone()).collect()).await
    }

    /// Asks the owners of `slots` whether they are moving, and follows the importers. All other slots are assumed not to move.
    async fn probe(&mut self, slots: Vec<u16>) -> Result<(), SourceError> {
        let mut keys = vec![Vec::new(); self.servers.len()];
        for slot in slots {
            keys[self.owner(slot)].push(probe_key(slot));
        }
        // Every request is awaited, because a connection with unread replies could not be used after a refusal.
        let requests = self.servers.iter_mut().zip(&keys).map(|(server, keys)| server.reader.redirects(keys));
        let mut moving = BTreeSet::new();
        for replies in join_all(requests).await {
            let redirects = match replies {
                Err(SourceError::Refused(why)) => {
                    self.probe_refusal = Some(format!("moving hash slots cannot be detected ({why})"));
                    return Ok(());
                }
                replies => replies?,
            };
            for redirect in redirects {
                self.follow_redirect(&redirect).await?;
                moving.insert(redirect.slot);
            }
        }
        if self.layout.importers.keys().any(|slot| !moving.contains(slot)) {
            self.layout.importers.retain(|slot, _| moving.contains(slot));
            self.change = Some(SLOTS_MOVED);
        }
        Ok(())
    }

    /// Records a redirection, and returns the index of the server that it names.
    pub async fn follow_redirect(&mut self, redirect: &Redirect) -> Result<usize, SourceError> {
        let server = self.follow(ClusterNode { address: redirect.address.clone(), id: None }).await?;
        self.servers[server].may_have_own_keys = true;
        let is_known = match redirect.kind {
            RedirectKind::Ask => self.layout.importers.insert(redirect.slot, server) == Some(server),
            // A `MOVED` to the known owner is no change: an importer sends it if the request lacks a successful
            // `ASKING`. If the slot has a new owner, the next refresh records it.
            RedirectKind::Moved => self.owner(redirect.slot) == server,
        };
        if !is_known {
            self.change = Some(SLOTS_MOVED);
        }
        Ok(server)
    }

    /// Follows the primaries of `ranges`, and returns the owner of each range.
    async fn follow_owners(
        &mut self,
        ranges: Vec<SlotRange>,
    ) -> Result<Vec<(RangeInclusive<u16>, usize)>, SourceError> {
        self.replicas = ranges.iter().flat_map(|range| &range.replicas).map(|node| node.address.clone()).collect();
        let mut owners = Vec::new();
        for range in ranges {
            owners.push((range.slots, self.follow(range.primary).await?));
        }
        owners.sort_by_key(|(range, _)| *range.start());
        Ok(owners)
    }

    /// Follows a server without slots, unless it has left the cluster, or is a replica of a server that is followed.
    async fn follow_slotless(&mut self, address: &Address) -> Result<(), SourceError> {
        let (mut link, info) = identify(&self.feeds.config, address).await?;
        let has_left = link.request(&[b"CLUSTER", b"SLOTS"]).await?.elements().is_empty();
        if !has_left && !self.follows_primary_of(&info) {
            self.follow(ClusterNode { address: address.clone(), id: None }).await?;
        }
        Ok(())
    }

    /// Returns the index of a node's server, and connects to it if it is new. A node is also recognized by its ID, because it may
    /// list itself at an address that it no longer has.
    async fn follow(&mut self, node: ClusterNode) -> Result<usize, SourceError> {
        let is_node =
            |server: &Server| *server.address() == node.address || node.id.is_some() && server.node_id == node.id;
        let index = self.servers.iter().position(is_node).unwrap_or(self.servers.len());
        if index == self.servers.len() {
            let connection = identify(&self.feeds.config, &node.address).await?;
            self.servers.push(Server::follow(&self.feeds, connection, &self.earlier_positions).await?);
            self.change = Some(SLOTS_MOVED);
        }
        if node.id.is_some() {
            self.servers[index].node_id = node.id;
        }
        Ok(index)
    }

    fn layout_by_address(&self) -> Layout<Address> {
        let address = |server: usize| self.servers[server].address().clone();
        Layout {
            owners: self.layout.owners.iter().map(|(range, server)| (range.clone(), address(*server))).collect(),
            importers: self.layout.importers.iter().map(|(slot, server)| (*slot, address(*server))).collect(),
        }
    }
}

/// Connects to the configured server. If that server is unreachable, or has left its cluster, tries the servers in `previous`.
async fn contact_any(config: &SourceConfig, previous: &ResumeState) -> Result<Contact, SourceError> {
    let configured = contact(config, &config.address).await;
    if matches!(configured, Err(SourceError::Transient(_))) {
        for address in previous.addresses.iter().filter(|address| **address != config.address) {
            if let Ok(contact) = contact(config, address).await {
                return Ok(contact);
            }
        }
    }
    configured
}

async fn contact(config: &SourceConfig, address: &Address) -> Result<Contact, SourceError> {
    let (mut link, info) = identify(config, address).await?;
    let ranges = match slot_ranges(&mut link).await {
        Ok(ranges) => ranges,
        Err(error) if link.request(&[b"INFO", b"cluster"]).await?.text().contains("cluster_enabled:1") => {
            return Err(error);
        }
        Err(_) => Vec::new(),
    };
    Ok(Contact { link, info, ranges })
}

/// Returns the reply to `CLUSTER SLOTS`. Fails if it is empty.
async fn slot_ranges(link: &mut Link) -> Result<Vec<SlotRange>, SourceError> {
    let reply = link.request(&[b"CLUSTER", b"SLOTS"]).await?.elements();
    let ranges: Option<Vec<_>> = reply.into_iter().map(|range| SlotRange::parse(range, link.address())).collect();
    let no_primary = || SourceError::Transient(format!("CLUSTER SLOTS on {} lists no primary", link.address()));
    ranges.filter(|ranges| !ranges.is_empty()).ok_or_else(no_primary)
}
