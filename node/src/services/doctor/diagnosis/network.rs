//! The rules about the network between nodes, and to their clients.

use super::wording::{self, percent, time};
use super::{Case, SLOW_COUNT_MIN};
use crate::services::doctor::durations::Distribution;
use annulus_proto::v1::{Figures, figures};
use annulus_redis::hot_keys::Sender;
use serde::Serialize;
use std::collections::HashMap;
use std::time::Duration;

/// A round trip above this is slow, even between zones.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(5);
/// A node *marks* a peer that it finds slow. A mark may outlast its fault by minutes, so it counts only if at
/// least this share of the round trips was slow.
const SLOW_SHARE_MIN: f64 = 0.005;
/// A client that has received fewer packets, such as an administrator's shell, does not matter.
const PACKETS_MIN: u64 = 100;
/// A client's network loses packets if this share of them was sent again.
const RETRANSMITTED_SHARE_MIN: f64 = 0.02;

/// What each node reports about each peer, by their names.
pub(super) struct Links<'a>(HashMap<(&'a str, &'a str), &'a figures::Peer>);

/// The round trips from one node to another.
#[derive(Debug, Serialize)]
pub(super) struct Link {
    mean_micros: u64,
    /// An upper bound.
    p99_micros: u64,
    /// Whether the first node has marked the second as slow.
    is_marked: bool,
}

impl<'a> Links<'a> {
    pub(super) fn new(nodes: &'a [Figures]) -> Self {
        let of_node =
            |node: &'a Figures| node.peers.iter().map(|peer| ((node.name.as_str(), peer.name.as_str()), peer));
        Self(nodes.iter().flat_map(of_node).collect())
    }

    /// Returns the links from each node to each other one.
    pub(super) fn matrix(&self, nodes: &'a [Figures]) -> Vec<Vec<Option<Link>>> {
        let link = |from, to| {
            let round_trips =
                Some(self.round_trips([(from, to)])).filter(|round_trips| round_trips.count() > 0)?;
            Some(Link {
                mean_micros: round_trips.mean().as_micros() as u64,
                p99_micros: round_trips.quantile(0.99).as_micros() as u64,
                is_marked: self.marks(from, to),
            })
        };
        nodes.iter().map(|from| nodes.iter().map(|to| link(from, to)).collect()).collect()
    }

    fn get(&self, from: &'a Figures, to: &'a Figures) -> Option<&'a figures::Peer> {
        self.0.get(&(from.name.as_str(), to.name.as_str())).copied()
    }

    fn round_trips(&self, links: impl IntoIterator<Item = (&'a Figures, &'a Figures)>) -> Distribution {
        Distribution::sum(links.into_iter().filter_map(|(from, to)| Some(&self.get(from, to)?.round_trips)))
    }

    fn marks(&self, from: &'a Figures, to: &'a Figures) -> bool {
        self.get(from, to).is_some_and(|peer| {
            peer.marked_ms > 0
                && Distribution::of(&peer.round_trips).share_above(SLOW_ROUND_TRIP) >= SLOW_SHARE_MIN
        })
    }
}

impl Case<'_> {
    /// Reports each node that most of its peers have marked as slow. The marks already exclude the delays that a
    /// node's own work causes.
    pub(super) fn find_slow_networks(&mut self) {
        let nodes = &self.evidence.nodes;
        for node in self.unexplained(|_| true) {
            if nodes.iter().filter(|from| self.links.marks(from, node)).count() * 2 > nodes.len() - 1 {
                let finding = format!(
                    "The network of {} is slow or loses packets. {} Check the network of its host, or move the pod.",
                    node.name,
                    describe(&self.links.round_trips(nodes.iter().map(|from| (from, node))), "to it"),
                );
                self.explain(&[node], finding);
            }
        }
    }

    pub(super) fn find_slow_links(&mut self) {
        let nodes = self.unexplained(|_| true);
        let pairs = nodes
            .iter()
            .enumerate()
            .flat_map(|(position, &left)| nodes[position + 1..].iter().map(move |&right| (left, right)));
        let slow = Vec::from_iter(
            pairs.filter(|&(left, right)| self.links.marks(left, right) || self.links.marks(right, left)),
        );
        let Some((left, right)) = slow.first() else { return };
        let subject = match slow.len() - 1 {
            0 => format!("The link between {} and {} is slow or loses packets.", left.name, right.name),
            others => format!(
                "The link between {} and {} is slow or loses packets, like {}.",
                left.name,
                right.name,
                wording::counted(others as u64, "other link")
            ),
        };
        let round_trips = self.links.round_trips([(*left, *right), (*right, *left)]);
        self.findings
            .push(format!("{subject} {} Check the network between their hosts.", describe(&round_trips, "on it")));
    }

    /// Reports a network that is slow between all nodes. The rules that use marks miss this case, because no node
    /// is marked if all are equally far apart.
    pub(super) fn find_distant_nodes(&mut self) {
        let round_trips = Distribution::sum(self.links.0.values().map(|peer| &peer.round_trips));
        if self.findings.is_empty() && self.is_store_slow() && round_trips.share_above(SLOW_ROUND_TRIP) >= 0.5 {
            self.findings.push(format!(
                "The network between all nodes is slow. {} Most requests need at least one. Keep the nodes within one region.",
                describe(&round_trips, "between them"),
            ));
        }
    }

    pub(super) fn find_slow_clients(&mut self) {
        let lost_share = |host: &figures::ClientHost| host.retransmissions as f64 / host.packets.max(1) as f64;
        let loses_packets = |host: &figures::ClientHost| {
            host.retransmissions >= SLOW_COUNT_MIN && lost_share(host) >= RETRANSMITTED_SHARE_MIN
        };
        let is_slow = |host: &&figures::ClientHost| {
            host.packets >= PACKETS_MIN && (at_least(host) > SLOW_ROUND_TRIP || loses_packets(host))
        };
        // Skip the nodes that a finding has explained, because a node with a slow network finds all its clients
        // slow.
        let hosts = Vec::from_iter(self.unexplained(|_| true).into_iter().flat_map(|node| &node.client_hosts));
        let Some(worst) = hosts.iter().copied().filter(is_slow).max_by_key(|host| at_least(host)) else { return };
        let verdict = if self.is_store_fast() { "The store was fast, but the" } else { "The" };
        let mut finding = format!(
            "{verdict} network to {} is slow. Its round trips take at least {}",
            client(worst),
            time(at_least(worst))
        );
        if loses_packets(worst) {
            finding += &format!(", and its connections have lost {} of their packets", percent(lost_share(worst)));
        }
        if let Some(fastest) =
            hosts.iter().filter(|host| host.address != worst.address).map(|host| at_most(host)).min()
        {
            finding += &format!(". Those of the fastest other client take at most {}", time(fastest));
        }
        self.findings.push(
            finding
                + ". Check the network between that client and the cluster, and whether its host is overloaded.",
        );
    }

    /// Describes the round trips of the clients, if none is known to be slow.
    pub(super) fn describe_clients(&self) -> String {
        let hosts = self.evidence.nodes.iter().flat_map(|node| &node.client_hosts);
        match hosts.max_by_key(|host| at_most(host)) {
            Some(host) if at_most(host) <= SLOW_ROUND_TRIP => format!(
                "The network to its clients adds at most {}. If an application is slow anyway, check its own CPU and connection pool.",
                time(at_most(host)),
            ),
            Some(host) => format!(
                "The round trips to {} take between {} and {}. The figures cannot tell more exactly, because clients delay their acknowledgements.",
                client(host),
                time(at_least(host)),
                time(at_most(host)),
            ),
            None => String::from("The figures cannot tell how fast the network to its clients is."),
        }
    }
}

fn describe(round_trips: &Distribution, place: &str) -> String {
    format!(
        "{} of the round trips {place} took over {}, and their mean was {}.",
        percent(round_trips.share_above(SLOW_ROUND_TRIP)),
        time(SLOW_ROUND_TRIP),
        time(round_trips.mean()),
    )
}

fn client(host: &figures::ClientHost) -> String {
    wording::client(&Sender { user: host.user.clone(), address: host.address.clone(), name: String::new() })
}

fn at_least(host: &figures::ClientHost) -> Duration {
    Duration::from_micros(host.round_trip_min_micros)
}

fn at_most(host: &figures::ClientHost) -> Duration {
    Duration::from_micros(host.round_trip_max_micros)
}
