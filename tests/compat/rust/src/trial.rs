//! A *trial* writes through a client library while the ring is disrupted, and then checks that no acknowledged write was lost.

use std::env;
use std::future::Future;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// A result with any type of error.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Minimum duration of a trial.
const TRIAL_MIN: Duration = Duration::from_secs(6);
/// Minimum number of acknowledged writes. With fewer, a trial proves too little, and fails.
const WRITTEN_MIN: usize = 60;

/// The client library under test.
pub trait Store {
    /// Sets a key to a number.
    fn write(&self, key: String, value: u64) -> impl Future<Output = Outcome> + Send;
    /// Returns the number in a key, or `None` if the key does not exist.
    fn read(&self, key: String) -> impl Future<Output = Outcome<Option<u64>>> + Send;
}

/// Runs a trial: writes one new key after another while a disruption runs, and then reads back each acknowledged key.
///
/// `disruption` is `KILL` (kills a node), `RESIZE` (scales out and back in) or `TROUBLE` (both at once). Its shell command is in the
/// environment variable `ANNULUS_<disruption>`.
pub async fn write_during_disruption(client_name: &str, disruption: &str, store: &impl Store) -> Outcome {
    let (mut written, mut failed) = (Vec::new(), 0);
    let (mut longest_pause, mut last_success) = (Duration::ZERO, Instant::now());
    let mut script = Command::new("sh").arg("-c").arg(env::var(format!("ANNULUS_{disruption}"))?).spawn()?;
    let (started, mut number) = (Instant::now(), 0);
    while script.try_wait()?.is_none() || started.elapsed() < TRIAL_MIN {
        number += 1;
        match store.write(format!("{client_name}:{disruption}:{number}"), number).await {
            Ok(()) => {
                written.push(number);
                longest_pause = longest_pause.max(last_success.elapsed());
                last_success = Instant::now();
            }
            Err(error) => {
                failed += 1;
                println!("{client_name}: {error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    assert!(script.wait().await?.success(), "the script {disruption} failed");
    for &number in &written {
        let mut attempts = 0;
        let value = loop {
            match store.read(format!("{client_name}:{disruption}:{number}")).await {
                Ok(value) => break value,
                Err(error) if attempts == 100 => return Err(error),
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
            attempts += 1;
        };
        assert_eq!(value, Some(number), "{client_name}: an acknowledged write is lost");
    }
    println!(
        "{client_name}, {disruption}: {} written, {failed} failed, longest pause {longest_pause:.1?}",
        written.len()
    );
    assert!(written.len() >= WRITTEN_MIN, "{client_name}: too few writes were acknowledged");
    assert!(disruption != "RESIZE" || failed == 0, "{client_name}: writes failed although no node was killed");
    Ok(())
}
