//! Checks the command lines with which the operator runs `annulus-node`: in the nodes, the Jobs and the check of a volume.
//!
//! `spec.image` may pin an earlier release, which exits if it gets an unknown flag. A spec that works with a release must therefore
//! never cause a newer flag. The command lines are also recorded in `node_arguments.txt`, which a test of the node parses.

use crate::backups::{arguments, cluster, defaults};
use annulus_operator::build::{NewVolume, REQUEST_ANNOTATION, Successor, build, cron_job, jobs, volume_check};
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus, RingStatus};
use annulus_operator::validate::check_backups;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/operator/node_arguments.txt");
const RECORD_HEADER: &str =
    "# The command lines that the operator passes to its pods. `make reference` generates this file.\n";
const FIRST_VERSIONS: &str = include_str!("../../../tests/released/node_flags.txt");
const RELEASED_INTERFACE: &str = include_str!("../../../tests/released/interface/annulus-node.txt");
const URL: &str = "s3://backups/demo";
const TIME: &str = "2026-03-01T12:00:00Z";

/// Returns clusters whose specs together make the operator use every flag. Each cluster comes with the oldest node
/// version that its spec works with. Never raise one of these versions.
fn clusters() -> Vec<(&'static str, KeyValueCluster)> {
    let specs = [
        ("0.2.0", json!({})),
        ("0.2.0", json!({"auth": {"mode": "None"}, "tls": {"clients": "Required", "secretName": "own"}})),
        ("0.2.0", json!({"redis": {"crossSlotTransactions": "Batch"}})),
        ("0.2.0", json!({"redis": {"crossSlotTransactions": "Refuse"}})),
        ("0.3.0", json!({"backup": {"to": URL, "schedule": "0 3 * * *", "now": "first", "keep": 3}})),
        ("0.3.0", json!({"restore": {"from": URL}})),
        ("0.4.0", json!({"restore": {"from": URL, "onlyMissing": true}})),
        ("0.4.0", json!({"restore": {"from": "redis://old:6379"}})),
        ("0.5.0", json!({"backup": {"to": URL, "now": "first", "keepDays": 7}})),
        ("0.5.0", json!({"restore": {"from": URL, "follow": true}})),
        ("0.5.0", json!({"tls": {"secretName": "own", "dnsNames": ["a.example", "b.example"]}})),
        ("0.6.0", json!({"redis": {"crossSlotTransactions": "Atomic"}, "consistency": {"readLeases": false}})),
        ("0.7.0", json!({"redis": {"pipelineOrder": "Connection", "reportStandalone": true}})),
        ("0.7.0", json!({"redis": {"pipelineOrder": "Key"}})),
        ("0.7.0", json!({"redis": {"pipelineOrder": "Full"}})),
        ("0.7.0", json!({"backup": {"to": URL, "continuous": {"interval": "5s", "keepDays": 7, "workers": 2}}})),
        ("0.7.0", json!({"restore": {"from": URL, "until": TIME, "workers": 2}})),
        ("0.8.0", json!({"zones": {"topologyKey": "zone", "localReads": true}})),
        ("0.10.0", json!({"redis": {"refuseCluster": true}})),
    ];
    let requests = [
        ("0.3.0", json!({"backup": {}})),
        ("0.3.0", json!({"backups": {"check": true}})),
        ("0.3.0", json!({"restore": {"from": "latest", "keys": "*"}})),
        ("0.4.0", json!({"restore": {"from": "latest", "keys": "*", "onlyMissing": true}})),
        ("0.7.0", json!({"backups": {"archives": true}})),
        ("0.7.0", json!({"restore": {"from": URL, "keys": "*", "until": TIME}})),
        ("0.8.0", json!({"restore": {"from": "latest", "keys": "*", "databases": [0, 1], "dryRun": true}})),
    ];
    let with_specs = specs.map(|(version, spec)| (version, with_spec(&spec)));
    let with_requests = requests.map(|(version, command)| (version, with_request(&command)));
    with_specs.into_iter().chain(with_requests).collect()
}

/// Returns a cluster that has a ring, unless it starts with a restore.
fn with_spec(spec: &Value) -> KeyValueCluster {
    let mut cluster = cluster(spec);
    assert_eq!(check_backups(&cluster), Ok(()));
    if cluster.spec.restore.is_none() {
        let ring = Some(RingStatus { epoch: 1, partitions: 64, members: 3 });
        cluster.status =
            Some(KeyValueClusterStatus { ring, data_level: Some(6), ..KeyValueClusterStatus::default() });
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
    let lines = clusters().into_iter().flat_map(|(_, cluster)| command_lines(&cluster));
    lines.map(|arguments| arguments.join(" ")).collect()
}

/// Returns the first version that accepts each *item*: a subcommand, optionally followed by a flag, and by one of its fixed values.
fn first_versions() -> BTreeMap<String, &'static str> {
    let mut versions = BTreeMap::new();
    for line in FIRST_VERSIONS.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let [version, subcommand, ref flags @ ..] = words[..] else { panic!("invalid line: {line}") };
        versions.entry(subcommand.to_owned()).or_insert(version);
        versions.extend(flags.iter().map(|flag| (format!("{subcommand} {}", flag.replace('=', " ")), version)));
    }
    versions
}

/// Returns the items that a command line uses.
fn items(arguments: &[String], first_versions: &BTreeMap<String, &str>) -> Vec<String> {
    let subcommand = &arguments[0];
    let words: Vec<&str> = arguments[1..].iter().flat_map(|argument| argument.splitn(2, '=')).collect();
    let mut items = vec![subcommand.clone()];
    for (index, flag) in words.iter().enumerate().filter(|(_, word)| word.starts_with('-')) {
        let item = format!("{subcommand} {flag}");
        let has_fixed_values = first_versions.keys().any(|known| known.starts_with(&format!("{item} ")));
        items.push(if has_fixed_values { format!("{item} {}", words[index + 1]) } else { item });
    }
    items
}

fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|number| number.parse().unwrap()).collect()
}

#[test]
fn pinned_image_accepts_its_arguments() {
    let first_versions = first_versions();
    for (pinned, cluster) in clusters() {
        for item in command_lines(&cluster).iter().flat_map(|arguments| items(arguments, &first_versions)) {
            assert!(
                first_versions.get(&item).is_some_and(|first| numbers(first) <= numbers(pinned)),
                "according to tests/released/node_flags.txt, an image of version {pinned} rejects `{item}`: pass an environment \
                 variable instead, or pass the flag only if a new field of the spec asks for it"
            );
        }
    }
}

#[test]
fn flags_of_earlier_versions_were_released() {
    for (item, version) in
        first_versions().into_iter().filter(|(_, version)| *version != env!("CARGO_PKG_VERSION"))
    {
        let expected = format!("annulus-node {item}");
        let is_released = RELEASED_INTERFACE.lines().any(|line| line.trim_end_matches(" VALUE") == expected);
        assert!(is_released, "version {version} does not have `{item}`");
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
