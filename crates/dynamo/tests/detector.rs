//! Tests that the failure detector detects paused and stalled members, and does not suspect healthy ones.

#![allow(clippy::unwrap_used, reason = "tests may panic, in functions that tests share too")]

use dynamo::detector::{Detector, SilenceTimer};
use proptest::prelude::*;
use std::time::Duration;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

proptest! {
    /// Compares the detector with a model, over a random sequence of events.
    #[test]
    fn stall_time_is_measured_while_prompt_requests_are_outstanding(
        events in prop::collection::vec((0u64..400, 0u8..3, any::<bool>()), 0..60),
        then in 0u64..3000,
    ) {
        let mut detector = Detector::new(ms(0));
        // `from` is when prompt requests became outstanding or last got a response; `None` if none is outstanding.
        let (mut now, mut waiting, mut from) = (0, 0u32, None);
        // The number of outstanding slow requests, and the time since which any request has been outstanding.
        let (mut slow, mut busy_since) = (0u32, None);
        for (step, event, prompt) in events {
            now += step;
            detector.record_message(ms(now));
            match (event, prompt) {
                (0, true) => {
                    detector.record_request(true, ms(now));
                    waiting += 1;
                    from = from.or(Some(now));
                }
                (0, false) => {
                    detector.record_request(false, ms(now));
                    slow += 1;
                }
                (_, false) if slow > 0 => {
                    detector.record_response(false, ms(now));
                    slow -= 1;
                }
                (1, true) if waiting > 0 => {
                    detector.record_response(true, ms(now));
                    waiting -= 1;
                    from = (waiting > 0).then_some(now);
                }
                (2, true) if waiting > 0 => {
                    detector.record_abandoned(true);
                    waiting -= 1;
                    from = from.filter(|_| waiting > 0);
                }
                _ => {}
            }
            busy_since = busy_since.or(Some(now)).filter(|_| waiting + slow > 0);
        }
        let at = now + then;
        prop_assert_eq!(detector.silent_for(ms(at)), ms(then));
        prop_assert_eq!(detector.stalled_for(ms(at)), from.map_or(ms(0), |from| ms(at - from)));
        prop_assert_eq!(detector.outstanding_since(), busy_since.map(ms));
        prop_assert_eq!(detector.silent_while_outstanding(ms(at)), busy_since.map_or(ms(0), |_| ms(then)));
    }
}

#[test]
fn silence_is_measured_from_when_a_request_is_sent() {
    let mut detector = Detector::new(ms(0));
    assert_eq!(detector.silent_while_outstanding(ms(9000)), ms(0));
    detector.record_request(false, ms(9000));
    assert_eq!(detector.silent_while_outstanding(ms(9700)), ms(700));
    detector.record_message(ms(9500));
    assert_eq!(detector.silent_while_outstanding(ms(9700)), ms(200));
    let mut silence = SilenceTimer::new(ms(1000), ms(16_000), ms(250), ms(0));
    assert!(!silence.has_expired(None, ms(15_999)));
    assert!(silence.has_expired(None, ms(16_000)));
    assert!(!silence.has_expired(Some(ms(9000)), ms(9999)));
    assert!(silence.has_expired(Some(ms(9000)), ms(10_000)));
}

#[test]
fn paused_observer_restarts_timeout_instead_of_suspecting_peer() {
    let mut silence = SilenceTimer::new(ms(1000), ms(1000), ms(250), ms(0));
    assert!(!silence.has_expired(None, ms(999)));
    assert!(silence.has_expired(None, ms(1000)));
    assert!(silence.has_expired(None, ms(1250)));
    silence.record_message(ms(500));
    assert_eq!(silence.deadline(None), ms(1500));
    assert!(!silence.has_expired(None, ms(1400)));
    // The observer was paused, so it knows nothing about the peer.
    assert!(!silence.has_expired(None, ms(30_000)));
    assert_eq!(silence.deadline(None), ms(31_000));
    // After resuming, it still receives nothing.
    assert!(silence.has_expired(None, ms(31_000)));
}
