//! Checks the command lines with which the operator runs `annulus-node`: in the nodes, the Jobs and the check of a volume.
//!
//! `spec.image` may pin the previous release, which exits if it gets an unknown flag. A spec that works with that release must therefore
//! never cause a new flag. The command lines are also recorded in `node_arguments.txt`, which a test of the node parses.

use crate::backups::{arguments, cluster, defaults};
use annulus_operator::build::{NewVolume, REQUEST_ANNOTATION, Successor, build, cron_job, jobs, volume_check};
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus, RingStatus};
use annulus_operator::validate::check_backups;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/operator/node_arguments.txt");
const RECORD_HEADER: &str =
    "# The command lines that the operator passes to its pods. `make reference` generates this file.\n";
const RELEASED_INTERFACE: &str = include_str!("../../../tests/released/interface/annulus-node.txt");
const URL: &str = "s3://backups/demo";
const TIME: &str = "2026-03-01T12:00:00Z";

/// The flags that the previous release rejects, such as `serve --flag`. Only a new field of the spec may cause them.
const UNRELEASED: [&str; 0] = [];

/// Returns clusters whose specs together make the operator use every flag.
fn clusters() -> Vec<KeyValueCluster> {
    let specs = [
        json!({}),
        json!({"auth": {"mode": "None"}, "tls": {"clients": "Required", "secretName": "own"}}),
        json!({"redis": {"crossSlotTransactions": "Batch"}}),
        json!({"redis": {"crossSlotTransactions": "Refuse"}}),
        json!({"backup": {"to": URL, "schedule": "0 3 * * *", "now": "first", "keep": 3}}),
        json!({"restore": {"from": URL}}),
        json!({"restore": {"from": URL, "onlyMissing": true}}),
        json!({"restore": {"from": "redis://old:6379"}}),
        json!({"backup": {"to": URL, "now": "first", "keepDays": 7}}),
        json!({"restore": {"from": URL, "follow": true}}),
        json!({"tls": {"secretName": "own", "dnsNames": ["a.example", "b.example"]}}),
        json!({"redis": {"crossSlotTransactions": "Atomic"}, "consistency": {"readLeases": false}}),
        json!({"redis": {"pipelineOrder": "Connection", "reportStandalone": true}}),
        json!({"redis": {"pipelineOrder": "Key"}}),
        json!({"redis": {"pipelineOrder": "Full"}}),
        json!({"backup": {"to": URL, "continuous": {"interval": "5s", "keepDays": 7, "workers": 2}}}),
        json!({"restore": {"from": URL, "until": TIME, "workers": 2}}),
        json!({"zones": {"topologyKey": "zone", "localReads": true}}),
        json!({"redis": {"refuseCluster": true}}),
    ];
    let requests = [
        json!({"backup": {}}),
        json!({"backups": {"check": true}}),
        json!({"restore": {"from": "latest", "keys": "*"}}),
        json!({"restore": {"from": "latest", "keys": "*", "onlyMissing": true}}),
        json!({"backups": {"archives": true}}),
        json!({"restore": {"from": URL, "keys": "*", "until": TIME}}),
        json!({"restore": {"from": "latest", "keys": "*", "databases": [0, 1], "dryRun": true}}),
    ];
    specs.iter().map(with_spec).chain(requests.iter().map(with_request)).collect()
}

/// Returns a cluster that has a ring, unless it starts with a restore.
fn with_spec(spec: &Value) -> KeyValueCluster {
    let mut cluster = cluster(spec);
    assert_eq!(check_backups(&cluster), Ok(()));
    if cluster.spec.restore.is_none() {
        let ring = Some(RingStatus { epoch: 1, partitions: 64, members: 3 });
        cluster.status = Some(KeyValueClusterStatus { ring, ..KeyValueClusterStatus::default() });
    }
    cluster
}

fn with_request(command: &Value) -> KeyValueCluster {
    let mut cluster = with_spec(&json!({"backup": {"to": URL}}));
    let request = json!({"id": "a", "command": command});
    cluster.annotations_mut().insert(REQUEST_ANNOTATION.to_owned(), request.to_string());
    cluster
}

/// Returns the arguments of each pod that the operator builds for a cluster.
fn command_lines(cluster: &KeyValueCluster) -> Vec<Vec<String>> {
    let stateful_set = build(cluster, &defaults(), /* claim_size */ None).stateful_set;
    let successor = Successor {
        old_claims: Vec::new(),
        pod: None,
        is_moving: false,
        crowded: Default::default(),
        crowding_pods: Vec::new(),
        volume: NewVolume::Provisioned { free_bytes: 0 },
    };
    let check =
        volume_check(cluster, &stateful_set, &successor, /* size */ None, /* limit_ranges */ &[]);
    let (jobs, request_error) = jobs(cluster, &defaults());
    assert_eq!(request_error, None);
    let scheduled = cron_job(cluster, &defaults()).and_then(|cron_job| cron_job.spec?.job_template.spec);
    let job_specs = jobs.into_values().chain([check]).filter_map(|job| job.spec).chain(scheduled);
    let pods = job_specs.map(|spec| spec.template).chain([stateful_set.spec.unwrap().template]);
    pods.map(|pod| arguments(&pod)).collect()
}

fn all_command_lines() -> BTreeSet<String> {
    let lines = clusters().into_iter().flat_map(|cluster| command_lines(&cluster));
    lines.map(|arguments| arguments.join(" ")).collect()
}

/// Returns the *items* that the previous release accepts: a subcommand, optionally followed by a flag, and by one of its fixed values.
fn released_items() -> BTreeSet<&'static str> {
    let items = RELEASED_INTERFACE.lines().filter_map(|line| line.strip_prefix("annulus-node "));
    items.map(|item| item.trim_end_matches(" VALUE")).collect()
}

/// Returns the items that a command line uses.
fn items(arguments: &[String], released: &BTreeSet<&str>) -> Vec<String> {
    let subcommand = &arguments[0];
    let words: Vec<&str> = arguments[1..].iter().flat_map(|argument| argument.splitn(2, '=')).collect();
    let mut items = vec![subcommand.clone()];
    for (index, flag) in words.iter().enumerate().filter(|(_, word)| word.starts_with('-')) {
        let item = format!("{subcommand} {flag}");
        let has_fixed_values = released.iter().any(|known| known.starts_with(&format!("{item} ")));
        items.push(if has_fixed_values { format!("{item} {}", words[index + 1]) } else { item });
    }
    items
}

#[test]
fn previous_release_accepts_its_arguments() {
    let released = released_items();
    for item in clusters().iter().flat_map(command_lines).flat_map(|arguments| items(&arguments, &released)) {
        assert!(
            released.contains(&*item) || UNRELEASED.contains(&&*item),
            "the previous release rejects `{item}`: pass an environment variable instead, or pass the flag only if a new field of \
             the spec asks for it, and add it to UNRELEASED"
        );
    }
}

#[test]
fn every_flag_in_the_source_is_checked() {
    let lines = all_command_lines();
    let checked: BTreeSet<&str> = lines.iter().flat_map(|line| line.split([' ', '='])).collect();
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/build")).unwrap() {
        let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for literal in source.split("\"--").skip(1) {
            let flag = format!("--{}", literal.split(['"', '=']).next().unwrap());
            assert!(checked.contains(&*flag), "add a spec that causes `{flag}` to `clusters`");
        }
    }
}

#[test]
fn command_lines_are_recorded_for_the_parser_of_the_node() {
    let mut actual = String::from(RECORD_HEADER);
    for line in all_command_lines() {
        actual += &format!("annulus-node {line}\n");
    }
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        std::fs::write(RECORD, &actual).unwrap();
    }
    let recorded = std::fs::read_to_string(RECORD).unwrap();
    let changed = Vec::from_iter(actual.lines().filter(|line| !recorded.lines().any(|known| known == *line)));
    assert!(actual == recorded, "if these arguments are intended, run `make reference`: {changed:#?}");
}
