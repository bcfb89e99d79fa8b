use super::*;

const ROOM_BYTES: usize = 1 << 20;

fn request(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let strings: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{strings}", words.len())
}

fn new() -> Session {
    Session::new(&Room::new(ROOM_BYTES), Instant::now())
}

impl Session {
    fn requests(&mut self, bytes: &[u8]) {
        self.note_requests(bytes, self.heard);
    }

    fn replies(&mut self, bytes: &[u8]) {
        assert_eq!(self.note_replies(bytes, self.heard), bytes.len());
        self.note_passed_on(self.heard);
    }

    fn can_go_on(&mut self) -> bool {
        self.after(End::InOrder) == Next::GoOn
    }
}

/// Returns a session that has seen these requests and these reply bytes.
fn after(requests: &[&str], replies: &str) -> Session {
    let mut session = new();
    let sent: String = requests.iter().map(|line| request(line)).collect();
    sent.as_bytes().chunks(7).for_each(|bytes| session.requests(bytes));
    replies.as_bytes().chunks(3).for_each(|bytes| session.replies(bytes));
    session
}

#[test]
fn unanswered_requests_are_replayed() {
    let mut session = after(&["GET a", "INCR b", "INCR c"], "$1\r\nx\r\n:1\r\n");
    session.requests(b"*1\r\n$4\r\nPI");
    assert!(session.can_go_on() && session.is_waiting());
    assert_eq!(session.unanswered(session.heard), format!("{}*1\r\n$4\r\nPI", request("INCR c")).into_bytes());
    session.requests(b"NG\r\n");
    session.replies(b":1\r\n+PO");
    assert!(!session.can_go_on(), "the client has a part of the reply");
    session.replies(b"NG\r\n");
    assert!(session.can_go_on() && !session.is_waiting() && session.unanswered(session.heard).is_empty());
}

#[test]
fn connection_settings_are_replayed() {
    let requests =
        ["HELLO 3", "SELECT 1", "CLIENT SETINFO lib-name a", "CLIENT SETINFO lib-ver 1", "SELECT 2", "GET a"];
    let mut session = after(&requests, "%1\r\n+proto\r\n:3\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n_\r\n");
    let expected: String =
        ["HELLO 3", requests[2], requests[3], "SELECT 2"].iter().map(|line| request(line)).collect();
    assert_eq!(session.agreements(), expected.as_bytes());
    assert!(session.can_go_on());
    for (last, agrees) in [("+OK\r\n", true), ("-WRONGPASS\r\n", false)] {
        let mut anew = new();
        anew.requests(expected.as_bytes());
        anew.replies(b"%1\r\n+proto\r\n:3\r\n+OK\r\n+OK\r\n");
        assert!(anew.is_waiting());
        anew.replies(last.as_bytes());
        assert_eq!((anew.is_waiting(), anew.agreements() == expected.as_bytes()), (false, agrees));
    }
}

#[test]
fn later_setup_requests_do_not_displace_a_login_or_name() {
    let long = format!("HELLO 3 SETNAME {} AUTH u p", "a".repeat(HEAD_BYTES));
    let cases: [(&[&str], &[usize]); 6] = [
        (&["HELLO 3 SETNAME a AUTH u p", "HELLO 3 SETNAME b"], &[0, 1]),
        (&[long.as_str(), "HELLO 3 SETNAME b"], &[0, 1]),
        (&["HELLO 3 AUTH u p", "HELLO 3 SETNAME auth"], &[0, 1]),
        (&["HELLO 3 AUTH u p SETNAME a", "HELLO 3 AUTH u p"], &[0, 1]),
        (&["HELLO 3 AUTH u p SETNAME a", "HELLO 3 setname b auth u q"], &[1]),
        (&["AUTH u p", "SELECT 1", "AUTH u q"], &[2, 1, 2]),
    ];
    for (requests, replayed) in cases {
        let replayed: Vec<&str> = replayed.iter().map(|&index| requests[index]).collect();
        let expected: String = replayed.iter().map(|line| request(line)).collect();
        // The replay must result in the same setup requests.
        for sent in [requests, replayed.as_slice()] {
            let session = after(sent, &"+OK\r\n".repeat(sent.len()));
            assert_eq!(String::from_utf8(session.agreements()).unwrap(), expected, "{sent:?}");
        }
    }
}

#[test]
fn unanswered_or_failed_setup_requests_are_not_recorded() {
    let mut session =
        after(&["SELECT 1", "SELECT 99", "HELLO", "SET a 1", "SELECT 2", "SET b 2"], "+OK\r\n-ERR\r\n*0\r\n");
    assert_eq!(session.agreements(), request("SELECT 1").into_bytes());
    let left = ["SET a 1", "SELECT 2", "SET b 2"].map(request).concat();
    assert_eq!(session.unanswered(session.heard), left.into_bytes());
    session.replies(b"+OK\r\n+OK\r\n");
    assert_eq!(session.agreements(), request("SELECT 2").into_bytes());
    assert!(!after(&["MULTI", "SELECT 1"], "").can_go_on());
}

#[test]
fn transaction_fails_over_as_a_whole_or_not_at_all() {
    let requests = ["WATCH a", "MULTI", "INCR a", "EXEC"];
    let replies = ["+OK\r\n", "+OK\r\n", "+QUEUED\r\n", "*1\r\n:1\r\n"];
    for answered in 0..=4 {
        let mut session = after(&requests, &replies[..answered].concat());
        assert_eq!(session.can_go_on(), answered == 0 || answered == 4, "after {answered} replies");
    }
    assert!(!after(&requests[..2], "+OK\r\n+OK\r\n").can_go_on());
    assert!(after(&["WATCH a", "UNWATCH"], "+OK\r\n+OK\r\n").can_go_on());
    assert!(after(&["WATCH a", "UNWATCH", "UNWATCH"], "+OK\r\n+OK\r\n").can_go_on(), "there is none to end");
    let queued = ["WATCH a", "MULTI", "UNWATCH"];
    assert!(!after(&queued, "+OK\r\n+OK\r\n+QUEUED\r\n").can_go_on(), "UNWATCH waits for EXEC");
}

#[test]
fn proxy_can_reject_unanswered_requests() {
    let mut session = after(&["SELECT 1", "GET a", "GET b"], "+OK\r\n");
    session.requests(b"*1\r\n$4\r\nPI");
    assert_eq!(session.refuse(), Some(2));
    assert!(!session.is_waiting());
    assert_eq!(session.unanswered(session.heard), b"*1\r\n$4\r\nPI");
    session.requests(b"NG\r\n");
    session.replies(b"+PONG\r\n");
    assert_eq!(session.refuse(), Some(0));
    assert_eq!(after(&["SUBSCRIBE a"], "").refuse(), None);
}

#[test]
fn pinned_connections_do_not_fail_over() {
    for line in ["SUBSCRIBE a", "CLIENT TRACKING on", "CLIENT REPLY off", "RESET", "PSUBSCRIBE a*"] {
        assert!(!after(&[line], "").can_go_on(), "{line}");
    }
    let mut inline = new();
    inline.requests(b"PING\r\n");
    assert!(!inline.can_go_on());
    assert!(!after(&["PING"], "+PONG\r\n+PONG\r\n").can_go_on(), "a reply to nothing");
}

#[test]
fn requests_too_large_to_buffer_are_rejected_after_graceful_close() {
    let mut session = after(&["GET a", &format!("SET a {}", "x".repeat(ROOM_BYTES)), "GET b"], "_\r\n");
    assert_eq!(session.after(End::InOrder), Next::Refuse);
    assert_eq!(session.refuse(), Some(2));
    session.requests(request("GET c").as_bytes());
    assert!(session.can_go_on());
    assert_eq!(session.unanswered(session.heard), request("GET c").into_bytes());
    session.requests(format!("*2\r\n$3\r\nGET\r\n$9999999\r\n{}", "x".repeat(ROOM_BYTES)).as_bytes());
    assert_eq!(session.refuse(), None, "a part of the request is gone");
}

/// After a broken connection, it is unknown whether the node executed the unanswered requests.
#[test]
fn after_a_broken_connection_only_reads_are_repeated_and_only_once() {
    assert_eq!(after(&["SET a 1"], "+OK\r\n").after(End::Broken), Next::GoOn, "nothing is under way");
    for line in ["SET a 1", "INCR a", "PUBLISH a b", "FLUSHALL", "EVAL x 0", "BLPOP a 0", "EXEC"] {
        assert_eq!(after(&["GET a", line], "_\r\n").after(End::Broken), Next::End, "{line}");
        assert!(after(&["GET a", line], "_\r\n").can_go_on(), "{line}");
    }
    let mut session = after(&["INCR a", "GET a", "PING", "MGET a b"], ":1\r\n");
    assert_eq!((session.after(End::Broken), session.after(End::Broken)), (Next::GoOn, Next::End));
    session.replies(b"$1\r\n1\r\n");
    assert_eq!(session.after(End::Broken), Next::GoOn, "another one is the first now");
    assert_eq!(after(&["GET a"], "$5\r\nab").after(End::Broken), Next::End, "the client has a part of the reply");
}

#[test]
fn unresponsive_node_is_left_sooner_if_requests_can_be_replayed() {
    let silence_max = |requests: &[&str], replies| {
        let session = after(requests, replies);
        let began = session.heard;
        let later = began + Duration::from_secs(1);
        session.silent_at(later).map(|at| at - began)
    };
    assert_eq!(silence_max(&["GET a"], "_\r\n"), None);
    assert_eq!(silence_max(&["GET a"], ""), Some(SILENCE_MAX));
    assert_eq!(silence_max(&["GET a", "SET a 1"], "_\r\n"), Some(LAST_SILENCE_MAX));
    let asked_later = Duration::from_secs(1);
    assert_eq!(silence_max(&["BLPOP a 0"], ""), Some(asked_later + LAST_SILENCE_MAX), "it may take long");
    assert_eq!(silence_max(&["KEYS *"], ""), Some(asked_later + SILENCE_MAX));
    let mut session = after(&["GET a", "GET b"], "");
    session.note_replies(b"_\r\n", session.heard);
    let later = session.heard + Duration::from_secs(60);
    assert_eq!(session.silent_at(later), Some(later + SILENCE_MAX), "it is the client that is slow");
}

#[test]
fn blocked_client_waits_only_its_remaining_time_after_failover() {
    let mut session = after(&["GET a", "BLPOP a 20", "GET b"], "_\r\n");
    let later = session.heard + Duration::from_secs(5);
    let expected = [request("BLPOP a 15.000"), request("GET b")].concat();
    assert_eq!(session.unanswered(later), expected.into_bytes());
    let expected = [request("BLPOP a 12.000"), request("GET b")].concat();
    assert_eq!(session.unanswered(later + Duration::from_secs(3)), expected.into_bytes());
}

#[test]
fn killed_client_does_not_see_the_marker_or_fail_over() {
    for requests in [&["GET a"][..], &["GET a", "BLPOP a 0"]] {
        let mut session = after(requests, "");
        assert_eq!(session.note_replies(b"_\r\n-KILLED\r\n", session.heard), 3);
        assert_eq!(session.after(End::InOrder), Next::End);
    }
}

#[test]
fn protocol_error_prevents_failover() {
    let mut session = after(&["SET a 1", "GET b"], "-ERR Protocol error: invalid bulk length\r\n");
    assert_eq!(session.after(End::InOrder), Next::End);
}
