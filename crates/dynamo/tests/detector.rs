//! Tests that the failure detector detects paused and stalled members, and does not suspect healthy ones.
//!
//! The *observer* is the node that runs the detector. A request is *prompt* if a healthy member always answers it quickly, and *slow*
//! otherwise. A member is *silent* while it sends nothing, and *stalled* while it answers none of its outstanding prompt requests.

#![allow(clippy::unwrap_used, reason = "tests may panic, in functions that tests share too")]

use dynamo::detector::{Detector, SilenceTimer};
use proptest::prelude::*;
use std::time::Duration;

/// Values of the detector's `is_prompt` parameter.
const PROMPT: bool = true;
const SLOW: bool = false;

/// The kinds of random events: a request is sent, gets a response, or is abandoned.
const SEND: u8 = 0;
const RESPOND: u8 = 1;
const ABANDON: u8 = 2;

/// The value of `outstanding_since` while no request is outstanding.
const IDLE: Option<Duration> = None;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

proptest! {
    /// Compares the detector with a model, over a random sequence of events.
    #[test]
    fn stall_time_is_measured_while_prompt_requests_are_outstanding(
        events in prop::collection::vec((0u64..400, 0u8..3, any::<bool>()), 0..60),
        silence_ms in 0u64..3000,
    ) {
        let mut detector = Detector::new(ms(0));
        // The counts are of outstanding requests. `stalled_since` is when `prompt_count` became non-zero, or when a prompt request
        // last got a response, whichever is later. It is `None` while `prompt_count` is 0.
        let (mut now, mut prompt_count, mut stalled_since) = (0, 0u32, None);
        // `busy_since` is when requests of either kind became outstanding; `None` while both counts are 0.
        let (mut slow_count, mut busy_since) = (0u32, None);
        for (delay_ms, event, prompt) in events {
            now += delay_ms;
            detector.record_message(ms(now));
            match (event, prompt) {
                (SEND, PROMPT) => {
                    detector.record_request(PROMPT, ms(now));
                    prompt_count += 1;
                    stalled_since = stalled_since.or(Some(now));
                }
                (SEND, SLOW) => {
                    detector.record_request(SLOW, ms(now));
                    slow_count += 1;
                }
                (_, SLOW) if slow_count > 0 => {
                    detector.record_response(SLOW, ms(now));
                    slow_count -= 1;
                }
                (RESPOND, PROMPT) if prompt_count > 0 => {
                    detector.record_response(PROMPT, ms(now));
                    prompt_count -= 1;
                    stalled_since = (prompt_count > 0).then_some(now);
                }
                (ABANDON, PROMPT) if prompt_count > 0 => {
                    detector.record_abandoned(PROMPT);
                    prompt_count -= 1;
                    stalled_since = stalled_since.filter(|_| prompt_count > 0);
                }
                _ => {}
            }
            busy_since = busy_since.or(Some(now)).filter(|_| prompt_count + slow_count > 0);
        }
        let at = now + silence_ms;
        prop_assert_eq!(detector.silent_for(ms(at)), ms(silence_ms));
        prop_assert_eq!(detector.stalled_for(ms(at)), stalled_since.map_or(ms(0), |stalled_since| ms(at - stalled_since)));
        prop_assert_eq!(detector.outstanding_since(), busy_since.map(ms));
        prop_assert_eq!(detector.silent_while_outstanding(ms(at)), busy_since.map_or(ms(0), |_| ms(silence_ms)));
    }
}

#[test]
fn silence_is_measured_from_when_a_request_is_sent() {
    let mut detector = Detector::new(ms(0));
    assert_eq!(detector.silent_while_outstanding(ms(9000)), ms(0));
    detector.record_request(SLOW, ms(9000));
    assert_eq!(detector.silent_while_outstanding(ms(9700)), ms(700));
    detector.record_message(ms(9500));
    assert_eq!(detector.silent_while_outstanding(ms(9700)), ms(200));
    let (busy_timeout, idle_timeout, lateness_max) = (ms(1000), ms(16_000), ms(250));
    let mut silence = SilenceTimer::new(busy_timeout, idle_timeout, lateness_max, ms(0));
    assert!(!silence.has_expired(IDLE, ms(15_999)));
    assert!(silence.has_expired(IDLE, ms(16_000)));
    let outstanding_since = Some(ms(9000));
    assert!(!silence.has_expired(outstanding_since, ms(9999)));
    assert!(silence.has_expired(outstanding_since, ms(10_000)));
}

#[test]
fn paused_observer_restarts_timeout_instead_of_suspecting_peer() {
    let (timeout, lateness_max) = (ms(1000), ms(250));
    let mut silence = SilenceTimer::new(timeout, timeout, lateness_max, ms(0));
    assert!(!silence.has_expired(IDLE, ms(999)));
    assert!(silence.has_expired(IDLE, ms(1000)));
    assert!(silence.has_expired(IDLE, ms(1250)));
    silence.record_message(ms(500));
    assert_eq!(silence.deadline(IDLE), ms(1500));
    assert!(!silence.has_expired(IDLE, ms(1400)));
    // This check is more than `lateness_max` after the deadline, so the observer assumes that it was paused itself.
    assert!(!silence.has_expired(IDLE, ms(30_000)));
    assert_eq!(silence.deadline(IDLE), ms(31_000));
    // The restarted timeout passes without a message.
    assert!(silence.has_expired(IDLE, ms(31_000)));
}
