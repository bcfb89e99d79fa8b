//! Keeps track of the servers that have the source's keys, while a Redis Cluster fails over and moves slots.
//!
//! `CLUSTER SLOTS` names the *owner* of each slot. It omits the *importer*, to which a slot is moving, although that server already
//! has some of the slot's keys. Only the owner's redirections name it. A server is followed as soon as any reply names it.
//!
//! A change of the topology can show or hide keys without any command in a replication stream, and a scan can miss keys that move.
//! The caller must therefore compare all keys after each change.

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
const OWNERS_DISPUTED: &str =
    "the source's servers disagree about their hash slots (if this lasts, run redis-cli --cluster check)";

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
    /// The last layout, unless the caller has yet to learn of a change.
    layout: Option<Layout<Address>>,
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
            probe_refusal: None,
            earlier_positions: previous.positions.clone(),
        };
        if ranges.is_empty() {
            topology.servers.push(Server::follow(&topology.feeds, (link, info), &previous.positions).await?);
        } else {
            topology.layout.owners = topology.follow_owners(ranges).await?;
            topology.probe_all_slots().await?;
        }
        topology.is_resumed = topology.servers.iter().all(|server| server.feed.is_resumed())
            && previous.layout == Some(topology.layout_by_address());
        topology.change = None;
        Ok(topology)
    }

    /// Returns the state that is needed to reconnect and resume.
    pub fn resume_state(&self) -> ResumeState {
        ResumeState {
            positions: self.servers.iter().filter_map(|server| server.feed.position().cloned()).collect(),
            addresses: self.servers.iter().map(Server::address).chain(&self.replicas).cloned().collect(),
            layout: self.change.is_none().then(|| self.layout_by_address()),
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

    /// Returns the indexes of the servers in an order in which a scan misses no key that moves from an owner to its importer.
    pub fn scan_order(&self) -> impl DoubleEndedIterator<Item = usize> {
        // A replication stream reports each key that arrives. An importer without one is scanned again after all owners.
        let importers = self.layout.importers.values().copied();
        let again: BTreeSet<usize> =
            importers.filter(|&server| self.servers[server].feed.position().is_none()).collect();
        (0..self.servers.len()).chain(again)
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
        if views.len() > 1 {
            self.change = Some(OWNERS_DISPUTED);
        } else if let Some(owners) = views.pop().filter(|owners| *owners != self.layout.owners) {
            self.layout.owners = owners;
            self.change = Some(SLOTS_MOVED);
        }
        self.probe(self.layout.importers.keys().copied().collect()).await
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
        let is_known = match redirect.kind {
            RedirectKind::Ask => self.layout.importers.insert(redirect.slot, server) == Some(server),
            // An importer redirects to the owner if it may not be asked. A new owner is recorded by the next refresh.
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
