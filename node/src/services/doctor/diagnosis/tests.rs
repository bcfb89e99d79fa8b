use super::*;
use crate::services::doctor::durations::from_histogram;
use annulus_proto::v1::{Durations, Symptom, figures};
use annulus_redis::hot_keys::Sender;
use annulus_store::histogram::Histogram;

/// A histogram with these counts of these durations in microseconds.
fn durations(parts: &[(u64, u64)]) -> Option<Durations> {
    let histogram = Histogram::default();
    parts
        .iter()
        .for_each(|&(count, micros)| (0..count).for_each(|_| histogram.record(Duration::from_micros(micros))));
    from_histogram(&histogram)
}

fn healthy() -> Evidence {
    let name = |number| format!("kv-{number}");
    let peer = |number| figures::Peer { name: name(number), round_trips: durations(&[(1000, 200)]), marked_ms: 0 };
    let node = |number| Figures {
        name: name(number),
        period_ms: 60_000,
        requests: durations(&[(1000, 800), (2, 20_000)]),
        stalls: durations(&[(5, 20_000)]),
        disk_reads: durations(&[(500, 400)]),
        commits: durations(&[(1000, 900), (10, 20_000)]),
        peers: (0..3).filter(|&other| other != number).map(peer).collect(),
        client_hosts: vec![host("10.0.0.1", 300)],
        ..Figures::default()
    };
    Evidence { nodes: (0..3).map(node).collect(), ..Evidence::default() }
}

fn slow() -> Evidence {
    let mut evidence = healthy();
    evidence.nodes[0].requests = durations(&[(900, 800), (100, 30_000)]);
    evidence
}

fn host(address: &str, micros: u64) -> figures::ClientHost {
    figures::ClientHost {
        user: "shop".into(),
        address: address.into(),
        round_trip_min_micros: micros,
        round_trip_max_micros: micros,
        packets: 1000,
        retransmissions: 0,
    }
}

fn mark(evidence: &mut Evidence, from: usize, to: usize) {
    let peer = evidence.nodes[from].peers.iter_mut().find(|peer| peer.name == format!("kv-{to}")).unwrap();
    peer.marked_ms = 10_000;
    peer.round_trips = durations(&[(800, 200), (200, 30_000)]);
}

fn expensive(command: &str, bytes: u64, slots: u64) -> ExpensiveRequests {
    let sender = Sender { user: "shop".into(), address: "10.0.0.7".into(), name: "importer".into() };
    let count = 60;
    ExpensiveRequests {
        command: command.into(),
        sender,
        key: Some("big".into()),
        count,
        bytes: count * bytes,
        micros: count * 80_000,
        slots,
        is_large: bytes > 1 << 20,
    }
}

/// Checks that there is one finding for each phrase, in that order.
#[track_caller]
fn assert_findings(evidence: &Evidence, phrases: &[&str]) {
    let findings = diagnose(evidence).findings;
    assert_eq!(findings.len(), phrases.len(), "{findings:#?}");
    findings.iter().zip(phrases).for_each(|(finding, phrase)| assert!(finding.contains(phrase), "{finding}"));
}

#[test]
fn healthy_ring_is_fast_and_an_unexplained_delay_is_admitted() {
    assert_eq!(
        diagnose(&healthy()).to_string(),
        "The store was fast. In the last 60 s, 3 nodes served 3006 requests, 99% of them within 1 ms. The network to its clients adds \
         at most 0.3 ms. If an application is slow anyway, check its own CPU and connection pool.\n"
    );
    assert_findings(&slow(), &[]);
    assert!(
        diagnose(&slow()).summary.contains("3.5% of them took over 10 ms. The figures cannot tell the cause.")
    );
    assert_eq!(diagnose(&Evidence::default()).summary, "In the last 0 s, 0 nodes served no requests.");
}

#[test]
fn throttled_node_is_named_instead_of_its_effects() {
    let mut evidence = slow();
    let node = &mut evidence.nodes[1];
    node.stalls = durations(&[(600, 45_000)]);
    node.saturated_ms = 50_000;
    node.commits = durations(&[(500, 30_000)]);
    node.symptoms = vec![Symptom { reason: "SlowCpu".into(), message: "it gets too little CPU time".into() }];
    mark(&mut evidence, 0, 1);
    mark(&mut evidence, 2, 1);
    assert_findings(
        &evidence,
        &["kv-1 did not run for 27 s, in 600 pauses of 45 ms on average. A CPU limit is not"],
    );
    evidence.nodes[1].throttled_micros = 30_000_000;
    assert_findings(&evidence, &["Raise or remove that limit."]);
}

#[test]
fn saturated_ring_is_told_to_scale_out_unless_that_would_not_help() {
    let mut evidence = slow();
    evidence.nodes.iter_mut().for_each(|node| node.saturated_ms = 30_000);
    assert_findings(
        &evidence,
        &["kv-0, kv-1 and kv-2. Requests had to queue during 30 s of this period. Scale out"],
    );
    evidence.hottest_key = Some(HotKey { key: Some("hot".into()), share: 0.8 });
    assert_findings(&evidence, &["More nodes would not help, because the key \"hot\" gets 80%"]);

    let mut evidence = healthy();
    evidence.nodes[2].saturated_ms = 30_000;
    assert_findings(&evidence, &[]);
    evidence.nodes[2].requests = durations(&[(9000, 30_000)]);
    assert_findings(&evidence, &["Spread their connections"]);
}

#[test]
fn brief_delay_on_a_node_that_has_just_started_is_no_finding() {
    let after_ten_seconds = |delay: &dyn Fn(&mut Figures)| {
        let mut evidence = slow();
        evidence.nodes[1].period_ms = 10_000;
        delay(&mut evidence.nodes[1]);
        evidence
    };
    let queued = |seconds: u64| after_ten_seconds(&|node| node.saturated_ms = seconds * 1000);
    let throttled = |seconds: u64| after_ten_seconds(&|node| node.throttled_micros = seconds * 1_000_000);
    let syncing =
        |seconds: u64| after_ten_seconds(&|node| node.commits = durations(&[(5000, 900), (seconds * 25, 40_000)]));

    assert_findings(&queued(2), &[]);
    assert_findings(&throttled(2), &[]);
    assert_findings(&syncing(2), &[]);

    assert_findings(&queued(8), &["The load exceeds the capacity of kv-1."]);
    assert_findings(&throttled(8), &["does not get enough CPU time on kv-1."]);
    assert_findings(&syncing(8), &["Syncs to the disk are slow on kv-1."]);
}

#[test]
fn marks_name_a_link_or_a_node_but_not_after_their_fault() {
    let mut evidence = healthy();
    evidence.nodes[0].peers[0].marked_ms = 60_000;
    assert_findings(&evidence, &[]);
    mark(&mut evidence, 0, 1);
    assert_findings(
        &evidence,
        &["The link between kv-0 and kv-1 is slow or loses packets. 10% of the round trips"],
    );
    mark(&mut evidence, 2, 1);
    evidence.nodes[1].client_hosts = vec![host("10.0.0.1", 30_000)];
    assert_findings(&evidence, &["The network of kv-1"]);

    let mut evidence = slow();
    evidence
        .nodes
        .iter_mut()
        .flat_map(|node| &mut node.peers)
        .for_each(|peer| peer.round_trips = durations(&[(100, 20_000)]));
    assert_findings(&evidence, &["The network between all nodes"]);
}

#[test]
fn each_kind_of_disk_wait_is_told_apart() {
    let mut evidence = slow();
    evidence.nodes.iter_mut().for_each(|node| node.commits = durations(&[(300, 30_000)]));
    evidence.nodes[0].disk_reads = durations(&[(300, 5000)]);
    evidence.nodes[1].compaction_stall_micros = 9_000_000;
    assert_findings(
        &evidence,
        &["Reads wait for the disk on kv-0.", "compactions on kv-1,", "Syncs to the disk are slow on kv-2."],
    );
}

#[test]
fn expensive_requests_are_named_with_their_client_and_key() {
    let mut evidence = slow();
    evidence.expensive = vec![expensive("SET", 4 << 20, 0)];
    let source = "60 SET requests came from the client \"importer\" at 10.0.0.7 (user shop), for example for the key \"big\". On average, each transferred 4.0 MiB";
    assert_findings(&evidence, &[source]);
    let mut with_slow_disk = evidence.clone();
    with_slow_disk.nodes[1].commits = durations(&[(60, 200_000)]);
    assert_findings(&with_slow_disk, &["Large requests"]);
    with_slow_disk.nodes[1].commits = durations(&[(900, 30_000)]);
    assert_findings(&with_slow_disk, &["Syncs to the disk are slow on kv-1", "Large requests"]);
    evidence.expensive = vec![expensive("EVAL", 9000, 480)];
    assert_findings(&evidence, &["Some requests run for a long time. 60 EVAL"]);
    evidence.nodes[2].lock_waits = durations(&[(200, 40_000)]);
    assert_findings(&evidence, &["They locked up to 480 slots"]);
    evidence.expensive[0].key = None;
    evidence.expensive[0].sender = Sender::default();
    assert_findings(&evidence, &["60 EVAL requests came from a client of another user. They"]);

    evidence.expensive.clear();
    evidence.hottest_key = Some(HotKey { key: None, share: 0.5 });
    assert_findings(&evidence, &["one hash slot: one key gets 50%"]);
}

#[test]
fn client_with_a_slow_or_lossy_network_is_compared_with_the_others() {
    let mut evidence = healthy();
    evidence.nodes[1].client_hosts.push(host("10.0.0.9", 31_000));
    let finding = "The store was fast, but the network to the client at 10.0.0.9 (user shop) is slow. Its round trips take at least 31 ms. \
                   Those of the fastest other client take at most 0.3 ms.";
    assert_findings(&evidence, &[finding]);
    evidence.nodes[1].client_hosts[1] = figures::ClientHost { retransmissions: 100, ..host("10.0.0.9", 300) };
    assert_findings(&evidence, &["have lost 10% of their packets"]);
}

#[test]
fn silent_node_is_a_finding() {
    let mut evidence = healthy();
    evidence.absent = vec!["kv-4".into()];
    assert_findings(&evidence, &["No response from kv-4."]);
}

#[test]
fn store_whose_few_requests_time_out_is_not_called_fast() {
    let mut evidence = healthy();
    evidence.nodes.iter_mut().for_each(|node| node.requests = durations(&[(3, 6_000_000)]));
    assert!(
        diagnose(&evidence)
            .summary
            .starts_with("In the last 60 s, 3 nodes served 9 requests, and 100% of them took over 10 ms.")
    );
}

#[test]
fn client_that_may_only_delay_its_acknowledgements_or_is_rarely_used_is_no_finding() {
    let mut evidence = healthy();
    let shell = figures::ClientHost { packets: 5, ..host("10.0.0.8", 6000) };
    evidence.nodes[0]
        .client_hosts
        .extend([shell, figures::ClientHost { round_trip_max_micros: 40_000, ..host("10.0.0.9", 300) }]);
    assert_findings(&evidence, &[]);
    assert!(
        diagnose(&evidence)
            .summary
            .contains("10.0.0.9 (user shop) take between 0.3 ms and 40 ms. The figures cannot tell")
    );
}
