//! Tests of `Session`, with which the sidecar proxy tracks a client's connection so that it can fail over to another node.
//!
//! After a failover, the proxy *replays* (resends) two kinds of requests: the *setup requests*, such as `AUTH` and `SELECT`, which
//! change the connection's settings, and then the unanswered requests. A *pinned* connection has state that cannot be replayed.

use super::*;
use annulus_redis::protocol::encode_request;

/// Memory for buffering unanswered requests.
const REPLAY_BUDGET_BYTES: usize = 1 << 20;

/// Encodes a command line as a RESP request.
fn request(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    String::from_utf8(encode_request(&words)).unwrap()
}

fn new_session() -> Session {
    Session::new(&ReplayBudget::new(REPLAY_BUDGET_BYTES), Instant::now())
}

impl Session {
    fn client_sends(&mut self, bytes: &[u8]) {
        self.record_requests(bytes, self.last_activity);
    }

    fn node_sends(&mut self, bytes: &[u8]) {
        assert_eq!(self.record_replies(bytes, self.last_activity), bytes);
        self.record_forwarded(self.last_activity);
    }

    fn can_fail_over(&mut self) -> bool {
        self.on_disconnect(Disconnect::Graceful) == Recovery::Replay
    }
}

/// Returns a session that has seen these requests and these reply bytes. Both arrive in small chunks, to exercise the parsers.
fn session_after(requests: &[&str], replies: &str) -> Session {
    let mut session = new_session();
    let sent: String = requests.iter().map(|line| request(line)).collect();
    sent.as_bytes().chunks(7).for_each(|bytes| session.client_sends(bytes));
    replies.as_bytes().chunks(3).for_each(|bytes| session.node_sends(bytes));
    session
}

#[test]
fn unanswered_requests_are_replayed() {
    let mut session = session_after(&["GET a", "INCR b", "INCR c"], "$1\r\nx\r\n:1\r\n");
    session.client_sends(b"*1\r\n$4\r\nPI");
    assert!(session.can_fail_over() && session.is_waiting());
    assert_eq!(
        session.unanswered_requests(session.last_activity),
        format!("{}*1\r\n$4\r\nPI", request("INCR c")).into_bytes()
    );
    session.client_sends(b"NG\r\n");
    session.node_sends(b":1\r\n+PO");
    assert!(!session.can_fail_over(), "the client has a part of the reply");
    session.node_sends(b"NG\r\n");
    assert!(
        session.can_fail_over()
            && !session.is_waiting()
            && session.unanswered_requests(session.last_activity).is_empty()
    );
}

#[test]
fn connection_settings_are_replayed() {
    let requests =
        ["HELLO 3", "SELECT 1", "CLIENT SETINFO lib-name a", "CLIENT SETINFO lib-ver 1", "SELECT 2", "GET a"];
    let mut session = session_after(&requests, "%1\r\n+proto\r\n:3\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n_\r\n");
    let expected: String =
        ["HELLO 3", requests[2], requests[3], "SELECT 2"].iter().map(|line| request(line)).collect();
    assert_eq!(session.setup_requests(), expected.as_bytes());
    assert!(session.can_fail_over());
    for (last_reply, is_accepted) in [("+OK\r\n", true), ("-WRONGPASS\r\n", false)] {
        let mut replayed = new_session();
        replayed.client_sends(expected.as_bytes());
        replayed.node_sends(b"%1\r\n+proto\r\n:3\r\n+OK\r\n+OK\r\n");
        assert!(replayed.is_waiting());
        replayed.node_sends(last_reply.as_bytes());
        assert_eq!(
            (replayed.is_waiting(), replayed.setup_requests() == expected.as_bytes()),
            (false, is_accepted)
        );
    }
}

#[test]
fn login_and_client_name_survive_later_setup_requests() {
    // A session inspects only the first `HEAD_BYTES` of most requests. Here, `AUTH` comes after them.
    let long = format!("HELLO 3 SETNAME {} AUTH u p", "a".repeat(HEAD_BYTES));
    // Each case has the requests that the client sends, and the indexes of those that are replayed, in replay order.
    let cases: [(&[&str], &[usize]); 6] = [
        (&["HELLO 3 SETNAME a AUTH u p", "HELLO 3 SETNAME b"], &[0, 1]),
        (&[long.as_str(), "HELLO 3 SETNAME b"], &[0, 1]),
        (&["HELLO 3 AUTH u p", "HELLO 3 SETNAME auth"], &[0, 1]),
        (&["HELLO 3 AUTH u p SETNAME a", "HELLO 3 AUTH u p"], &[0, 1]),
        (&["HELLO 3 AUTH u p SETNAME a", "HELLO 3 setname b auth u q"], &[1]),
        // The last login is also sent first, because `SELECT` may require a login.
        (&["AUTH u p", "SELECT 1", "AUTH u q"], &[2, 1, 2]),
    ];
    for (requests, replayed) in cases {
        let replayed: Vec<&str> = replayed.iter().map(|&index| requests[index]).collect();
        let expected: String = replayed.iter().map(|line| request(line)).collect();
        // A session that sees the replayed requests must record the same setup requests as the original session.
        for sent in [requests, replayed.as_slice()] {
            let session = session_after(sent, &"+OK\r\n".repeat(sent.len()));
            assert_eq!(String::from_utf8(session.setup_requests()).unwrap(), expected, "{sent:?}");
        }
    }
}

#[test]
fn unanswered_or_failed_setup_requests_are_not_recorded() {
    let mut session = session_after(
        &["SELECT 1", "SELECT 99", "HELLO", "SET a 1", "SELECT 2", "SET b 2"],
        "+OK\r\n-ERR\r\n*0\r\n",
    );
    assert_eq!(session.setup_requests(), request("SELECT 1").into_bytes());
    let unanswered = ["SET a 1", "SELECT 2", "SET b 2"].map(request).concat();
    assert_eq!(session.unanswered_requests(session.last_activity), unanswered.into_bytes());
    session.node_sends(b"+OK\r\n+OK\r\n");
    assert_eq!(session.setup_requests(), request("SELECT 2").into_bytes());
    assert!(!session_after(&["MULTI", "SELECT 1"], "").can_fail_over());
}

#[test]
fn transaction_fails_over_as_a_whole_or_not_at_all() {
    let requests = ["WATCH a", "MULTI", "INCR a", "EXEC"];
    let replies = ["+OK\r\n", "+OK\r\n", "+QUEUED\r\n", "*1\r\n:1\r\n"];
    for answered in 0..=4 {
        let mut session = session_after(&requests, &replies[..answered].concat());
        assert_eq!(session.can_fail_over(), answered == 0 || answered == 4, "after {answered} replies");
    }
    assert!(!session_after(&requests[..2], "+OK\r\n+OK\r\n").can_fail_over());
    assert!(session_after(&["WATCH a", "UNWATCH"], "+OK\r\n+OK\r\n").can_fail_over());
    assert!(
        session_after(&["WATCH a", "UNWATCH", "UNWATCH"], "+OK\r\n+OK\r\n").can_fail_over(),
        "no transaction is open"
    );
    let queued = ["WATCH a", "MULTI", "UNWATCH"];
    assert!(!session_after(&queued, "+OK\r\n+OK\r\n+QUEUED\r\n").can_fail_over(), "UNWATCH waits for EXEC");
}

#[test]
fn pipelined_transactions_fail_over_between_two_of_them() {
    let requests = ["MULTI", "INCR a", "EXEC"].repeat(3);
    let replies = ["+OK\r\n", "+QUEUED\r\n", "*1\r\n:1\r\n"].repeat(3);
    for answered in 0..=9 {
        let mut session = session_after(&requests, &replies[..answered].concat());
        assert_eq!(session.can_fail_over(), answered % 3 == 0, "after {answered} replies");
    }
}

/// `reject_unanswered` returns the number of requests that the proxy must answer with an error, or `None` if the connection cannot
/// continue.
#[test]
fn proxy_can_reject_unanswered_requests() {
    let mut session = session_after(&["SELECT 1", "GET a", "GET b"], "+OK\r\n");
    session.client_sends(b"*1\r\n$4\r\nPI");
    assert_eq!(session.reject_unanswered(), Some(2));
    assert!(!session.is_waiting());
    assert_eq!(session.unanswered_requests(session.last_activity), b"*1\r\n$4\r\nPI");
    session.client_sends(b"NG\r\n");
    session.node_sends(b"+PONG\r\n");
    assert_eq!(session.reject_unanswered(), Some(0));
    assert_eq!(session_after(&["SUBSCRIBE a"], "").reject_unanswered(), None);
}

#[test]
fn pinned_connections_do_not_fail_over() {
    for line in ["CLIENT TRACKING on", "CLIENT REPLY off", "RESET"] {
        assert!(!session_after(&[line], "").can_fail_over(), "{line}");
    }
    let mut inline = new_session();
    inline.client_sends(b"PING\r\n");
    assert!(!inline.can_fail_over());
    assert!(!session_after(&["PING"], "+PONG\r\n+PONG\r\n").can_fail_over(), "an unsolicited reply");
}

const CONFIRMATION: &str = "*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n";

/// Passes a handover to a session in small parts, none of which may reach the client.
fn hand_over(session: &mut Session, handover: &str) {
    for part in handover.as_bytes().chunks(3) {
        assert_eq!(session.record_replies(part, session.last_activity).len(), 0);
    }
    session.record_move();
}

#[test]
fn subscriber_fails_over_only_with_a_handover_and_replays_the_requests_that_its_node_has_not_read() {
    let message = "*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\n@\r\n";
    for line in ["SUBSCRIBE a", "PSUBSCRIBE a*"] {
        let replies = format!("+OK\r\n{CONFIRMATION}{message}{message}+PONG\r\n");
        let mut session = session_after(&["SELECT 1", line, "PING", "SUBSCRIBE b"], &replies);
        assert!(!session.can_fail_over() && !session.is_waiting() && !session.is_idle());
        hand_over(&mut session, "@2\r\nstate");
        assert_eq!(session.on_disconnect(Disconnect::Abrupt), Recovery::Close);
        assert!(session.can_fail_over() && session.setup_requests() == request("SELECT 1").as_bytes());
        assert_eq!(session.resume_request().unwrap(), b"state");
        session.record_resumption();
        assert_eq!(session.unanswered_requests(session.last_activity), request("SUBSCRIBE b").as_bytes());
        session.client_sends(request("PING").repeat(1000).as_bytes());
        assert!(session.buffer.all().len() < 5000);
        hand_over(&mut session, "@1\r\nstate");
        assert!(!session.can_fail_over(), "the unanswered requests are no longer buffered");
    }
}

#[test]
fn subscriber_with_untracked_settings_is_closed_without_seeing_its_handover() {
    for (lines, replies) in
        [(["SUBSCRIBE a", "SELECT 1"], CONFIRMATION), (["SUBSCRIBE b", "SUBSCRIBE a"], "-NOPERM\r\n")]
    {
        let mut session = session_after(&lines, replies);
        hand_over(&mut session, "@2\r\nstate");
        assert!(!session.can_fail_over(), "{lines:?}");
    }
}

#[test]
fn subscriber_is_closed_if_its_handover_exceeds_the_budget() {
    let mut session = session_after(&["SUBSCRIBE a"], CONFIRMATION);
    hand_over(&mut session, &format!("@1\r\n{}", "x".repeat(REPLAY_BUDGET_BYTES)));
    assert!(!session.can_fail_over());
}

#[test]
fn subscriber_restores_the_settings_that_its_node_has_accepted() {
    let lines = ["SELECT 1", "SUBSCRIBE a", "SELECT 2", "CLIENT SETNAME a", "SELECT 99", "SELECT 3"];
    let mut session = session_after(&lines, &format!("+OK\r\n{CONFIRMATION}"));
    hand_over(&mut session, "@4 +1 +2 -3\r\nstate");
    assert!(session.can_fail_over());
    assert_eq!(session.setup_requests(), (request("SELECT 2") + &request("CLIENT SETNAME a")).as_bytes());
    session.record_resumption();
    assert_eq!(session.unanswered_requests(session.last_activity), request("SELECT 3").as_bytes());
    hand_over(&mut session, "@1 +0\r\nstate");
    assert!(session.can_fail_over());
    assert_eq!(session.setup_requests(), (request("CLIENT SETNAME a") + &request("SELECT 3")).as_bytes());
}

#[test]
fn blocked_read_of_new_entries_is_replayed_only_with_the_id_that_its_node_has_resolved() {
    let blocked = || session_after(&["XREAD BLOCK 0 STREAMS s $", "PING"], "");
    assert_eq!(blocked().on_disconnect(Disconnect::Abrupt), Recovery::Close);
    let (mut session, resolved) = (blocked(), request("XREAD BLOCK 0 STREAMS s 5-0"));
    hand_over(&mut session, &format!("@\r\n{resolved}"));
    assert!(session.can_fail_over());
    assert_eq!(session.unanswered_requests(session.last_activity), (resolved + &request("PING")).as_bytes());
}

#[test]
fn requests_too_large_to_buffer_are_rejected_after_graceful_close() {
    let mut session =
        session_after(&["GET a", &format!("SET a {}", "x".repeat(REPLAY_BUDGET_BYTES)), "GET b"], "_\r\n");
    assert_eq!(session.on_disconnect(Disconnect::Graceful), Recovery::Reject);
    assert_eq!(session.reject_unanswered(), Some(2));
    session.client_sends(request("GET c").as_bytes());
    assert!(session.can_fail_over());
    assert_eq!(session.unanswered_requests(session.last_activity), request("GET c").into_bytes());
    session.client_sends(format!("*2\r\n$3\r\nGET\r\n$9999999\r\n{}", "x".repeat(REPLAY_BUDGET_BYTES)).as_bytes());
    assert_eq!(session.reject_unanswered(), None, "part of the request was dropped");
}

/// After a broken connection, it is unknown whether the node executed the unanswered requests.
#[test]
fn after_a_broken_connection_only_reads_are_repeated_and_only_once() {
    assert_eq!(
        session_after(&["SET a 1"], "+OK\r\n").on_disconnect(Disconnect::Abrupt),
        Recovery::Replay,
        "no request is in flight"
    );
    for line in ["SET a 1", "INCR a", "PUBLISH a b", "FLUSHALL", "EVAL x 0", "BLPOP a 0", "EXEC"] {
        assert_eq!(
            session_after(&["GET a", line], "_\r\n").on_disconnect(Disconnect::Abrupt),
            Recovery::Close,
            "{line}"
        );
        assert!(session_after(&["GET a", line], "_\r\n").can_fail_over(), "{line}");
    }
    let mut session = session_after(&["INCR a", "GET a", "PING", "MGET a b"], ":1\r\n");
    assert_eq!(
        (session.on_disconnect(Disconnect::Abrupt), session.on_disconnect(Disconnect::Abrupt)),
        (Recovery::Replay, Recovery::Close)
    );
    session.node_sends(b"$1\r\n1\r\n");
    assert_eq!(session.on_disconnect(Disconnect::Abrupt), Recovery::Replay, "the oldest request is a new one");
    assert_eq!(
        session_after(&["GET a"], "$5\r\nab").on_disconnect(Disconnect::Abrupt),
        Recovery::Close,
        "the client has a part of the reply"
    );
}

#[test]
fn unresponsive_node_times_out_sooner_if_requests_can_be_replayed() {
    // Calls `unresponsive_at` one second after the last activity, and returns the deadline relative to that activity. For a slow
    // command, the timeout counts from the call, so the result is one second longer.
    let timeout = |requests: &[&str], replies| {
        let session = session_after(requests, replies);
        let started = session.last_activity;
        let later = started + Duration::from_secs(1);
        session.unresponsive_at(later).map(|at| at - started)
    };
    assert_eq!(timeout(&["GET a"], "_\r\n"), None);
    assert_eq!(timeout(&["GET a"], ""), Some(UNRESPONSIVE_TIMEOUT));
    assert_eq!(timeout(&["GET a", "SET a 1"], "_\r\n"), Some(NO_REPLAY_TIMEOUT));
    let elapsed = Duration::from_secs(1);
    assert_eq!(timeout(&["BLPOP a 0"], ""), Some(elapsed + NO_REPLAY_TIMEOUT), "a blocking command may take long");
    assert_eq!(timeout(&["KEYS *"], ""), Some(elapsed + UNRESPONSIVE_TIMEOUT));
    let mut session = session_after(&["GET a", "GET b"], "");
    // The reply has arrived, but has not been forwarded to the client yet.
    session.record_replies(b"_\r\n", session.last_activity);
    let later = session.last_activity + Duration::from_secs(60);
    assert_eq!(
        session.unresponsive_at(later),
        Some(later + UNRESPONSIVE_TIMEOUT),
        "the client is slow, not the node"
    );
}

#[test]
fn heartbeats_postpone_the_failover_and_are_not_forwarded() {
    let replies = b"??$2\r\n??\r\n?+?\r\n?";
    for chunk_bytes in 1..=replies.len() {
        let mut session = session_after(&["GET a", "TYPE a", "SMEMBERS a"], "");
        let mut now = session.last_activity;
        let mut forwarded = Vec::new();
        for chunk in replies.chunks(chunk_bytes) {
            now += Duration::from_secs(1);
            forwarded.extend_from_slice(&session.record_replies(chunk, now));
            session.record_forwarded(now);
        }
        assert_eq!(forwarded, b"$2\r\n??\r\n+?\r\n");
        assert_eq!(session.unresponsive_at(now), Some(now + UNRESPONSIVE_TIMEOUT));
        assert_eq!(session.unanswered_requests(now), request("SMEMBERS a").into_bytes());
    }
}

#[test]
fn blocked_client_waits_only_its_remaining_time_after_failover() {
    let mut session = session_after(&["GET a", "BLPOP a 20", "GET b"], "_\r\n");
    let later = session.last_activity + Duration::from_secs(5);
    let expected = [request("BLPOP a 15.000"), request("GET b")].concat();
    assert_eq!(session.unanswered_requests(later), expected.into_bytes());
    let expected = [request("BLPOP a 12.000"), request("GET b")].concat();
    assert_eq!(session.unanswered_requests(later + Duration::from_secs(3)), expected.into_bytes());
}

/// A node sends `-KILLED` to tell the proxy that `CLIENT KILL` has closed the connection.
#[test]
fn killed_error_is_not_forwarded_and_prevents_failover() {
    for requests in [&["GET a"][..], &["GET a", "BLPOP a 0"]] {
        let mut session = session_after(requests, "");
        assert_eq!(*session.record_replies(b"_\r\n-KILLED\r\n", session.last_activity), *b"_\r\n");
        assert_eq!(session.on_disconnect(Disconnect::Graceful), Recovery::Close);
    }
}

#[test]
fn protocol_error_prevents_failover() {
    let mut session = session_after(&["SET a 1", "GET b"], "-ERR Protocol error: invalid bulk length\r\n");
    assert_eq!(session.on_disconnect(Disconnect::Graceful), Recovery::Close);
}

/// Returns the setup requests of the connection to which `bytes` would be routed, for a sidecar of the user `app`.
fn route(session: &Session, bytes: &str) -> Option<String> {
    let (settings, _) = session.routable_reads(bytes.as_bytes(), Some(&"app".into()))?;
    Some(String::from_utf8(settings.setup_requests.to_vec()).unwrap())
}

#[test]
fn only_complete_reads_of_one_key_are_routed() {
    let (session, get) = (new_session(), request("GET a"));
    assert!(route(&session, &(request("hget a b") + &get)).is_some());
    let others = ["SET a 1", "GETDEL a", "MGET a b", "WATCH a", "BLPOP a 0", "PING", "GET"].map(request);
    let malformed =
        [&get[..get.len() - 1], "GET a\r\n", "*2\n$3\nGET\r\n$1\na\r\n", "*1\r\n$18446744073709551615\r\n"];
    for bytes in others.iter().map(String::as_str).chain(malformed) {
        assert_eq!(route(&session, &format!("{get}{bytes}")), None, "{bytes:?}");
    }
}

#[test]
fn reads_are_routed_only_if_another_connection_would_give_the_same_reply() {
    let after =
        |requests: &[&str]| route(&session_after(requests, &"+OK\r\n".repeat(requests.len())), &request("GET a"));
    for line in [
        "MULTI",
        "WATCH a",
        "AUTH x",
        "AUTH other x",
        "HELLO 3 AUTH other x",
        "HELLO 3 SETNAME n AUTH other x",
        "CLIENT TRACKING ON",
        "CLIENT NO-TOUCH ON",
        "ANNULUS CONSISTENCY 1 1 STRICT",
        "SUBSCRIBE a",
        "RESET",
    ] {
        assert_eq!(after(&[line]), None, "{line}");
    }
    assert_eq!(route(&session_after(&["SET a 1"], ""), &request("GET a")), None, "the read overtakes a write");
    assert_eq!(after(&["MULTI", "EXEC", "AUTH app x", "CLIENT SETNAME n", "SELECT 0"]), Some(String::new()));
    assert_eq!(route(&session_after(&["MULTI", "DISCARD x"], "+OK\r\n-ERR\r\n"), &request("GET a")), None);
    let expected = request("HELLO 3") + &request("SELECT 2");
    assert_eq!(after(&["select 2", "HELLO 3 AUTH app x SETNAME n"]), Some(expected));
}

#[test]
fn only_a_single_write_that_does_not_block_is_routed() {
    let (session, set) = (new_session(), request("SET a 1"));
    assert!(session.routable_write(set.as_bytes(), None).is_some());
    let others = ["GET a", "BLPOP a 0", "EVAL x 1 a", "FLUSHALL SYNC", "WATCH a", "SELECT 1", "SET"].map(request);
    for bytes in others.into_iter().chain([set.repeat(2), format!("{set}*"), set[..set.len() - 1].to_owned()]) {
        assert_eq!(session.routable_write(bytes.as_bytes(), None), None, "{bytes:?}");
    }
    for busy in [session_after(&["MULTI"], "+OK\r\n"), session_after(&["GET a"], "")] {
        assert_eq!(busy.routable_write(set.as_bytes(), None), None);
    }
}

#[test]
fn only_the_reads_of_annulus_are_replayed_after_a_crash() {
    for (line, is_replayed) in
        [("ANNULUS GET k", true), ("ANNULUS PUT k v", false), ("annulus del k context", false)]
    {
        let recovery = session_after(&[line], "").on_disconnect(Disconnect::Abrupt);
        assert_eq!(recovery == Recovery::Replay, is_replayed, "{line}");
    }
}

#[test]
fn reading_the_consistency_does_not_replace_its_setting() {
    let session = session_after(&["ANNULUS CONSISTENCY 3 3 STRICT", "ANNULUS CONSISTENCY"], "+OK\r\n*0\r\n");
    assert_eq!(session.setup_requests(), request("ANNULUS CONSISTENCY 3 3 STRICT").into_bytes());
}

#[test]
fn transaction_that_a_request_has_failed_to_end_does_not_fail_over() {
    for (requests, is_open) in [
        (["WATCH a", "DISCARD"], true),
        (["WATCH a", "EXEC"], true),
        (["WATCH a", "UNWATCH a"], true),
        (["MULTI", "DISCARD a"], true),
        (["MULTI", "EXEC"], false),
        (["PING", "DISCARD"], false),
    ] {
        assert_eq!(session_after(&requests, "+OK\r\n-ERR\r\n").can_fail_over(), !is_open, "{requests:?}");
    }
}
