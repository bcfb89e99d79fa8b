//! Set operations and long replies on collections with many pages. The store supplies a page only after a run of the program has requested it, as a
//! leader does for the pages of other hash slots.

use crate::long_replies::{fill, query};
use crate::memory::MemoryStore;
use crate::server::{open_connection, serve};
use annulus_redis::config::Limits;
use std::sync::atomic::Ordering::SeqCst;

/// Each run repeats the work of the previous ones.
const RUNS_MAX: u64 = 16;

#[tokio::test]
#[ignore = "slow: make unit-system"]
async fn set_operation_across_slots_requests_its_pages_together() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    fill(&mut client, "SADD many", "#", 36_990..336_990).await;
    let mut costs = Vec::new();
    for (family, element) in [("Z", "# #"), ("S", "#")] {
        let few = format!("{family}few");
        fill(&mut client, &format!("{family}ADD {few}"), element, 0..37_000).await;
        let days = Vec::from_iter((0..12).map(|day| format!("{family}day{day}")));
        for (day, key) in days.iter().enumerate() {
            fill(&mut client, &format!("{family}ADD {key}"), element, day..day + 1000).await;
        }
        let days = days.join(" ");
        for (operation, keys, expected) in [
            ("INTER", format!("{few} many"), 10),
            ("DIFF", format!("{few} many"), 36_990),
            ("UNION", days.clone(), 1011),
            ("DIFF", format!("{few} {days}"), 37_000 - 1011),
        ] {
            let count = if family == "Z" { format!(" {}", keys.split(' ').count()) } else { String::new() };
            let line = format!("{family}{operation}STORE out{count} {keys}");
            query::<()>(&mut client, "DEL out").await.unwrap();
            server.store.program_runs.store(0, SeqCst);
            assert_eq!(query(&mut client, &line).await, Ok(expected), "{line}");
            costs.push((format!("{line:.30}"), server.store.program_runs.load(SeqCst)));
        }
    }
    println!("{costs:?}");
    assert!(costs.iter().all(|(_, runs)| *runs <= RUNS_MAX), "{costs:?}");
}

#[tokio::test]
#[ignore = "slow: make unit-system"]
async fn read_in_several_steps_requests_its_pages_together() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    fill(&mut client, "RPUSH list", "#", 0..200_000).await;
    fill(&mut client, "SADD set", "#", 0..100_000).await;
    fill(&mut client, "SADD disjoint", "#", 100_000..200_000).await;
    let mut costs = Vec::new();
    for line in
        ["LRANGE list 0 -1", "SMEMBERS set", "SINTERCARD 2 set disjoint", "SINTERCARD 2 set disjoint LIMIT 1"]
    {
        let mut transaction = redis::pipe();
        transaction
            .atomic()
            .incr("counter", 1)
            .add_command(redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).clone());
        server.store.program_runs.store(0, SeqCst);
        transaction.exec_async(&mut client).await.unwrap();
        costs.push((line, server.store.program_runs.load(SeqCst)));
    }
    println!("{costs:?}");
    let (_, limited_runs) = costs.pop().unwrap();
    assert!(costs.iter().all(|(_, runs)| *runs <= RUNS_MAX), "{costs:?}");
    let (_, unlimited_runs) = costs.pop().unwrap();
    assert!(limited_runs <= unlimited_runs + 4, "a limit that is not reached may add only one short step");
}

#[tokio::test]
#[ignore = "slow: make unit-system"]
async fn lookups_may_read_more_pages_than_fit_into_memory() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    let member = format!("#{}", "x".repeat(2000));
    fill(&mut client, "SADD set", &member, 0..20_000).await;
    fill(&mut client, "ZADD sorted", &format!("# {member}"), 1000..22_000).await;
    fill(&mut client, "SADD part", &member, 19_000..26_000).await;
    for (line, expected) in [
        ("SINTERCARD 2 set set", 20_000),
        ("ZINTERCARD 2 set sorted", 19_000),
        ("ZINTERCARD 3 part set sorted LIMIT 1001", 1000),
    ] {
        assert_eq!(query(&mut client, line).await, Ok(expected), "{line}");
    }
    for (line, expected) in [("SINTER set part", 1000), ("SDIFF part set", 6000), ("ZDIFF 2 part sorted", 4000)] {
        assert_eq!(query::<Vec<String>>(&mut client, line).await.unwrap().len(), expected, "{line}");
    }
}
