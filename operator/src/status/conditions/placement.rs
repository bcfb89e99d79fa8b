//! The conditions that follow from where the replicas are: which failures the cluster survives, and whether all pods add capacity.

use super::{ConditionValue, hibernation_message};
use crate::build::{HOST_LABEL, ZONE_LABEL};
use crate::crd::HIBERNATED;
use crate::status::{Health, StatusInput};
use annulus_planner::{
    Domain, Failure, HOST_SETTLING_SECONDS, Outage, Reason, can_spread, is_spread_over_hosts, spreads_over_hosts,
    worst_failures,
};
use dynamo::moves;
use dynamo::ring::{MemberState, Quorums, Ring};
use std::collections::BTreeSet;

/// The `FaultTolerant` condition: every partition keeps its quorums without any one pod, host or zone.
pub(super) fn fault_tolerant(input: &StatusInput<'_>, health: &Health) -> ConditionValue {
    let condition = |is_true, reason, message| ConditionValue { type_: "FaultTolerant", is_true, reason, message };
    if input.is_hibernating() {
        return condition(false, HIBERNATED, hibernation_message(input));
    }
    let Some(ring) = input.ring else { return condition(false, "NoRing", "there is no usable ring".to_owned()) };
    let Some(failure) = health.worst_failures.iter().find(|failure| failure.partitions > 0) else {
        let domains = match health.worst_failures.last().map(|failure| failure.domain) {
            Some(Domain::Zone) => "pod, host or zone",
            Some(Domain::Host) => "pod or host",
            Some(Domain::Pod) | None => "pod",
        };
        return condition(true, "SurvivesOneFailure", format!("any one {domains} can be lost"));
    };
    let Failure { domain, name, partitions } = failure;
    let is_due_to_placement = || {
        let failures = worst_failures(input.observed, ring, &Outage::default());
        failures.iter().any(|failure| failure.domain == *domain && failure.partitions > 0)
    };
    let (reason, remedy) = match domain {
        _ if ring.quorums.tolerated_failures() == 0 => ("QuorumNeedsAllReplicas", quorum_remedy(ring.quorums)),
        _ if ring.has_lost_replicas() || input.observed.members_to_rebuild().next().is_some() => {
            ("ReplicasDown", "lost replicas are being rebuilt".to_owned())
        }
        _ if !is_due_to_placement() => {
            let down = [health.unresponsive.as_slice(), &health.restarting].concat().join(", ");
            let silence = (!down.is_empty()).then(|| format!("there is already no response from {down}"));
            ("ReplicasDown", [silence.as_slice(), &health.impairments].concat().join("; "))
        }
        Domain::Pod => ("QuorumNeedsAllReplicas", "more replicas are being copied".to_owned()),
        Domain::Host => ("ReplicasShareHost", placement_remedy(input, ring, *domain)),
        Domain::Zone => ("ReplicasShareZone", placement_remedy(input, ring, *domain)),
    };
    let Quorums { n, r, w, .. } = ring.quorums;
    let quorum = if r.max(w) > n / 2 + 1 { "quorum" } else { "majority" };
    let domain = domain.noun();
    let total = ring.partitions.len();
    let message = format!(
        "losing {domain} {name} would leave {partitions} of {total} partitions without a {quorum}; {remedy}"
    );
    condition(false, reason, message)
}

fn quorum_remedy(Quorums { n, .. }: Quorums) -> String {
    let remedy = match n {
        ..3 => "raise spec.replicationFactor to 3".to_owned(),
        _ => format!("keep spec.consistency.read and spec.consistency.write below {n}"),
    };
    format!("so does each restart or drain. To avoid that, {remedy}")
}

/// Says how to stop one host or zone from storing too many replicas of a partition.
fn placement_remedy(input: &StatusInput<'_>, ring: &Ring, domain: Domain) -> String {
    let n = usize::from(ring.quorums.n);
    let tolerated = ring.quorums.tolerated_failures();
    let has_zones = input.cluster.spec.zones.as_ref().is_some_and(|zones| zones.topology_key != HOST_LABEL);
    let setting = match domain {
        Domain::Zone => (!has_zones).then(|| format!("set spec.zones.topologyKey to {ZONE_LABEL}")),
        _ => (!spreads_over_hosts(ring)).then(|| "set spec.failureDomain to Host".to_owned()),
    };
    let has_enough_places =
        can_spread(ring.quorums, domain.members(input.observed, ring).values().map(BTreeSet::len));
    let spread_pods = format!("spread the pods evenly over at least {} {}s", n.div_ceil(tolerated), domain.noun());
    let lacks_space = input.plan.waiting.iter().find(|reason| matches!(reason, Reason::DiskTooSmall { .. }));
    match setting {
        Some(setting) if !has_enough_places => format!("{spread_pods}, and {setting}"),
        None if !has_enough_places => spread_pods,
        _ if let Some(reason) = lacks_space => reason.to_string(),
        Some(setting) => format!("{setting}, which moves data"),
        None if domain == Domain::Host && !is_spread_over_hosts(input.observed, ring) => {
            format!(
                "replicas will move once the pods have stayed on their hosts for {} minutes",
                HOST_SETTLING_SECONDS / 60
            )
        }
        None if ring.target.is_some() => "replicas are moving".to_owned(),
        None => spread_pods,
    }
}

/// The `Balanced` condition. It is false if pods share hosts or zones so unevenly that a node stores over 10% more
/// than its weight implies. That matters because the fullest node limits the cluster's capacity.
pub(super) fn balanced(input: &StatusInput<'_>) -> ConditionValue {
    let condition = |is_true, reason, message| ConditionValue { type_: "Balanced", is_true, reason, message };
    let Some(ring) = input.ring else { return condition(false, "NoRing", "there is no usable ring".to_owned()) };
    let n = usize::from(ring.quorums.n);
    let partitions = ring.partitions.len();
    let loads = moves::target_replicas(ring);
    let members: Vec<_> = ring.members.iter().filter(|member| member.state != MemberState::Leaving).collect();
    let weights: usize = members.iter().map(|member| member.weight as usize).sum();
    let loads = members.iter().filter_map(|member| Some((member, *loads.get(&member.index)?)));
    // Tolerate n extra partitions, because whole partitions cannot be distributed more evenly than that.
    let overloaded = loads.filter(|(member, load)| {
        10 * load.saturating_sub(n) * weights > 11 * n * partitions * member.weight as usize
    });
    let zones: BTreeSet<_> = members.iter().filter_map(|member| member.zone.as_ref()).collect();
    let hosts: BTreeSet<_> = members.iter().filter_map(|member| member.host.as_ref()).collect();
    let pods = members.len();
    // Hosts matter only if a zone has several replicas of a partition.
    let is_due_to_hosts = zones.len() < n && (2..pods).contains(&hosts.len());
    let (domain, domains) = if is_due_to_hosts { ("host", hosts.len()) } else { ("zone", zones.len()) };
    let Some((member, load)) = overloaded.max_by_key(|(_, load)| *load).filter(|_| (2..pods).contains(&domains))
    else {
        return condition(true, "EvenShares", "hosts and zones do not limit the capacity of any pod".to_owned());
    };
    let name = &member.name;
    let percent = 100 * load / partitions;
    let useful = (n * partitions + load / 2) / load;
    let message = format!(
        "{name} stores {percent}% of the keys, because they were spread over {domains} {domain}s, so {pods} pods have the capacity of {useful}; for more capacity, scale out onto more {domain}s, or until each {domain} has equally many pods"
    );
    condition(false, "UnevenShares", message)
}
