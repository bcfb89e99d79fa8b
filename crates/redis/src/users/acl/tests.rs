//! Tests of ACL rules and of logins.

use super::*;
use crate::catalogue::table::Spec;
use crate::users::acl_file::parse;
use bytes::Bytes;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tracing::span::{Attributes, Id, Record};

/// Returns whether `user` may run `line`, a command with space-separated arguments.
fn permits(user: &User, line: &str) -> bool {
    let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    user.permits(crate::database::Database::default(), Spec::find(&arguments[0]).unwrap(), &arguments).is_ok()
}

#[test]
fn rules_apply_from_left_to_right() {
    let users = parse(
        "# a comment\n\nuser default off\nuser app on >secret ~app:* +@all -flushall\n\
         user reader on nopass allkeys +@read +ping\n",
    )
    .unwrap();
    let (app, reader) = (&users["app"], &users["reader"]);
    assert!(permits(app, "set app:1 x") && permits(app, "mget app:1 app:2") && permits(app, "ping"));
    assert!(!permits(app, "get other") && !permits(app, "mset app:1 x other y") && !permits(app, "flushall"));
    assert!(permits(reader, "get a") && permits(reader, "hgetall a") && !permits(reader, "set a b"));
    let reparsed = parse(&app.to_acl_line()).unwrap();
    assert_eq!(reparsed["app"], *app, "`to_acl_line` must round-trip");
}

#[test]
fn parser_accepts_bom_crlf_and_any_case() {
    let plain = parse("user a on nopass ~* &* +@all\nuser b off\n").unwrap();
    for text in [
        "\u{feff}user a on nopass ~* &* +@all\r\nuser b off\r\n",
        "User a ON NoPass AllKeys ALLCHANNELS +@ALL\n\n  \t\nUSER b OFF",
        "user a on nopass\tallkeys allchannels AllCommands  \n# b\n  # c\nuser b off\n\u{c}\n",
    ] {
        assert_eq!(parse(text).unwrap(), plain, "{text:?}");
    }
}

#[test]
fn permissions_depend_on_how_a_command_accesses_each_key() {
    let users = parse("user a on nopass ~own:* %R~in:* %W~out:* +@all\n").unwrap();
    let a = &users["a"];
    for line in [
        "copy in:a own:a",
        "copy in:a out:a",
        "rename own:a out:a",
        "renamenx own:a out:a",
        "lmove own:a out:a left left",
        "rpoplpush own:a out:a",
        "smove own:a out:a x",
        "bitop and out:a in:a in:b",
        "pfmerge own:a in:a",
        "sunionstore out:a in:a in:b",
        "sinterstore out:a in:a in:b",
        "sdiffstore out:a in:a",
        "zunionstore out:a 2 in:a in:b",
        "zinterstore out:a 1 in:a",
        "zdiffstore out:a 1 in:a",
        "zrangestore out:a in:a 0 1",
        "sort in:a store out:a",
        "sort in:a",
        "xreadgroup group g c streams in:a >",
        "lpush out:a x",
        "zadd out:a 1 x",
        "xadd out:a * a b",
        "del out:a",
    ] {
        assert!(permits(a, line), "{line}");
    }
    for line in [
        "copy out:a own:a",
        "copy own:a in:a",
        "rename in:a own:a",
        "rename own:a in:a",
        "lmove in:a own:a left left",
        "smove out:a own:a x",
        "bitop and in:a in:b",
        "pfmerge out:a in:a",
        "sunionstore in:a in:b",
        "sunionstore out:a out:b",
        "zunionstore out:a 2 in:a out:b",
        "zunionstore in:a 1 in:b",
        "zrangestore in:a own:a 0 1",
        "sort in:a store in:b",
        "sort out:a store own:a",
        "lpop out:a",
        "getset out:a x",
    ] {
        assert!(!permits(a, line), "{line}");
    }
}

#[test]
fn key_permissions_combine_only_for_identical_patterns() {
    let users = parse("user a on nopass %R~x %W~x %R~y* %W~y ~z %R~z +@all\n").unwrap();
    let a = &users["a"];
    for line in ["incr x", "getdel x", "get y", "set y 1", "exists y", "get y1", "incr z"] {
        assert!(permits(a, line), "{line}");
    }
    for line in ["incr y", "getdel y", "set y 1 get", "set y1 1"] {
        assert!(!permits(a, line), "{line}");
    }
    assert!(a.to_acl_line().contains(" ~x %R~y* %W~y ~z "), "{}", a.to_acl_line());
}

#[test]
fn subcommand_and_read_write_permissions_are_enforced() {
    let users = parse(
        "user most on nopass %R~in:* %W~out:* %RW~both:* +@all -config|set -client +client|id +client|setinfo\n\
         user few on nopass allkeys -@all +config|get +@string -get\n",
    )
    .unwrap();
    let (most, few) = (&users["most"], &users["few"]);
    assert!(permits(most, "config get x") && !permits(most, "config SET x y"));
    assert!(permits(most, "client ID") && !permits(most, "client list"));
    assert!(permits(most, "get in:a") && !permits(most, "set in:a x") && !permits(most, "incr in:a"));
    assert!(permits(most, "set out:a x") && !permits(most, "get out:a") && !permits(most, "set out:a x get"));
    assert!(permits(most, "incr both:a") && permits(most, "exists in:a out:a") && !permits(most, "exists other"));
    assert!(permits(few, "config get x") && !permits(few, "config resetstat") && !permits(few, "get a"));
    for user in [most, few] {
        assert_eq!(parse(&user.to_acl_line()).unwrap()[&user.name], *user, "`to_acl_line` must round-trip");
    }
}

#[test]
fn channel_permissions_are_enforced() {
    let users = parse(
        "user app on nopass ~app:* &app:* +@all\nuser all on nopass allkeys &x allchannels +@all\n\
         user none on nopass allkeys &x resetchannels +@all\n",
    )
    .unwrap();
    let (app, all, none) = (&users["app"], &users["all"], &users["none"]);
    for (line, allowed) in [
        ("publish app:1 x", true),
        ("subscribe app:1 app:2", true),
        ("ssubscribe app:1", true),
        ("psubscribe app:*", true),
        ("unsubscribe other", true),
        ("publish other x", false),
        ("spublish other x", false),
        ("subscribe app:1 other", false),
        ("ssubscribe other", false),
        // As in Redis, `PSUBSCRIBE` needs exactly the pattern of a rule. Both a wider and a narrower pattern are rejected.
        ("psubscribe *", false),
        ("psubscribe app:1*", false),
    ] {
        assert_eq!(permits(app, line), allowed, "{line}");
        assert!(permits(all, line), "{line}");
        assert_eq!(permits(none, line), line.starts_with("unsubscribe"), "{line}");
    }
    for user in [app, all, none] {
        assert_eq!(parse(&user.to_acl_line()).unwrap()[&user.name], *user, "`to_acl_line` must round-trip");
    }
}

#[test]
fn user_without_dangerous_commands_cannot_read_password_hashes() {
    let users = parse("user app on >secret allkeys +@all -@dangerous\n").unwrap();
    let app = &users["app"];
    for dangerous in ["acl list", "ACL GETUSER app", "acl users", "config get x", "client list", "keys *", "info"]
    {
        assert!(!permits(app, dangerous), "{dangerous}");
    }
    for harmless in ["acl whoami", "client id", "client setname x", "get a", "command docs", "cluster slots"] {
        assert!(permits(app, harmless), "{harmless}");
    }
    assert_eq!(parse(&app.to_acl_line()).unwrap()["app"], *app, "`to_acl_line` must round-trip");
}

/// Attempts a login, always from the same address.
fn login(acl: &Acl, name: &str, password: &str) -> Result<(), LoginError> {
    let from = SocketAddr::from(([10, 0, 0, 1], 1));
    acl.authenticate(name.as_bytes(), password.as_bytes(), Some(from)).map(|_| ())
}

fn with_one_user() -> (tempfile::NamedTempFile, Acl) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "user app on >secret allkeys +@all\n").unwrap();
    let settings = RedisSettings { acl_file: Some(file.path().to_owned()), ..RedisSettings::default() };
    (file, Acl::open(&settings))
}

/// Counts log events.
#[derive(Clone, Default)]
struct LogCounter(Arc<AtomicUsize>);

impl tracing::Subscriber for LogCounter {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }

    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Relaxed);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[test]
fn missing_file_is_logged_once() {
    let (file, acl) = with_one_user();
    drop(file);
    let events = LogCounter::default();
    tracing::subscriber::with_default(events.clone(), || assert!((0..3).all(|_| acl.error().is_some())));
    assert_eq!(events.0.load(Relaxed), 1);
}

/// If a changed ACL file contains the line `# overlap`, the previous passwords stay valid for `PASSWORD_OVERLAP`.
#[tokio::test(start_paused = true)]
async fn replaced_password_stays_valid_during_the_overlap() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let write = |text: &str, modified_at_seconds: u64| {
        std::fs::write(file.path(), text).unwrap();
        let modified_at = SystemTime::UNIX_EPOCH + Duration::from_secs(modified_at_seconds);
        file.as_file().set_modified(modified_at).unwrap();
    };
    write("user default on >first +@all\n", 1);
    let acl = Acl::open(&RedisSettings { acl_file: Some(file.path().to_owned()), ..RedisSettings::default() });
    let first_login = acl.authenticate(b"default", b"first", /* client address */ None).unwrap();
    write("# overlap\nuser default on >second +@all\n", 2);
    assert_eq!([login(&acl, "default", "first"), login(&acl, "default", "second")], [Ok(()), Ok(())]);
    assert!(matches!(acl.login_check()(&first_login), LoginState::Current));
    tokio::time::advance(PASSWORD_OVERLAP).await;
    assert_eq!(
        [login(&acl, "default", "first"), login(&acl, "default", "second")],
        [Err(LoginError::Wrong), Ok(())]
    );
    assert!(matches!(acl.login_check()(&first_login), LoginState::Revoked));
    write("user default on >third +@all\n", 3);
    assert_eq!(
        [login(&acl, "default", "second"), login(&acl, "default", "third")],
        [Err(LoginError::Wrong), Ok(())]
    );
}

/// The rate limit applies after 100 wrong passwords from one address, whether or not the user exists.
#[test]
fn failed_logins_do_not_reveal_whether_a_user_exists() {
    for name in ["app", "nobody"] {
        let (_file, acl) = with_one_user();
        let wrong = (0..150).filter(|_| login(&acl, name, "wrong") == Err(LoginError::Wrong)).count();
        assert_eq!(wrong, 100, "{name}");
        for name in ["app", "nobody", "another"] {
            assert_eq!(login(&acl, name, "wrong"), Err(LoginError::TooMany), "{name}");
        }
    }
}

#[test]
fn invented_user_names_do_not_reset_the_rate_limit() {
    let (_file, acl) = with_one_user();
    let guess = |name: &str, times: usize| (0..times).all(|_| login(&acl, name, "wrong").is_err());
    assert!(guess("app", 100) && (0..30_000).all(|number| guess(&format!("invented{number}"), 3)));
    // The rate limit allows one more attempt each second. Use up the attempts that have accrued during the loop above.
    assert!(guess("app", 50));
    assert_eq!(login(&acl, "app", "secret"), Err(LoginError::TooMany));
}

#[test]
fn unknown_rules_are_errors_that_do_not_reveal_passwords() {
    const HIDDEN: &str = "; it is hidden because it may be a password, which must start with '>'";
    let hash_with_plus_signs = format!("user a #{}", "+f".repeat(32));
    for (text, expected) in [
        ("user a on +@nonsense", "line 1: rule 2, '+@nonsense', is not supported"),
        ("user a on +nonsense", "line 1: rule 2, '+nonsense', is not supported"),
        ("\nuser a on %X~a", "line 2: rule 2, '%X~a', is not supported"),
        ("user a on -config|sett", "line 1: rule 2, '-config|sett', is not supported"),
        ("user a on +get|x", "line 1: rule 2, '+get|x', is not supported"),
        ("user a <secret", &format!("line 1: rule 1, '<…', is not supported{HIDDEN}")),
        ("user a on secret +@all", &format!("line 1: rule 2, '…', is not supported{HIDDEN}")),
        ("user a #12", &format!("line 1: rule 1, '#…', is not supported{HIDDEN}")),
        (&hash_with_plus_signs, &format!("line 1: rule 1, '#…', is not supported{HIDDEN}")),
        ("user a on (~x +get)", "line 1: rule 2, '(~x', is not supported"),
        ("usr a on", "line 1: expected 'user NAME rules'"),
        ("user a on\nuser a off", "line 2: user 'a' appears twice"),
    ] {
        assert_eq!(parse(text).unwrap_err().to_string(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn service_account_login_expires() {
    // `tokens.json` has Kubernetes `ServiceAccount` tokens, and the public keys that verify them.
    let tokens: serde_json::Value = serde_json::from_str(include_str!("../tokens.json")).unwrap();
    let (users, keys) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&users, "user system:serviceaccount:search:web on ~* +@all\n").unwrap();
    std::fs::write(&keys, tokens["keys"].to_string()).unwrap();
    let settings = RedisSettings {
        acl_file: Some(users.path().to_owned()),
        token_keys: Some(keys.path().to_owned()),
        ..RedisSettings::default()
    };
    let acl = Acl::open(&settings);
    let token = tokens["rs256"].as_str().unwrap().as_bytes();
    let login = acl.authenticate(b"system:serviceaccount:search:web", token, None).unwrap();
    tokio::time::advance(TOKEN_LOGIN_MAX / 2).await;
    assert!(matches!(acl.login_check()(&login), LoginState::Current));
    tokio::time::advance(TOKEN_LOGIN_MAX).await;
    assert!(matches!(acl.login_check()(&login), LoginState::Revoked));
    std::fs::write(&users, "user other on ~* +@all\n").unwrap();
    let acl = Acl::open(&settings);
    let refused = acl.authenticate(b"system:serviceaccount:search:web", token, None).unwrap_err();
    assert_eq!(refused, LoginError::Token(TokenError::NoPermissions));
    assert_eq!(acl.authenticate(b"app", token, None).unwrap_err(), LoginError::Wrong);
}

/// Returns an ACL that reads two files, and the path of the second file. The first file defines the user `app`. The second contains
/// `operator_users`, and stands for the file that the Kubernetes operator writes for `KeyValueUser` resources.
fn with_operator_users(directory: &Path, operator_users: &str) -> (Acl, PathBuf) {
    let (acl_file, path) = (directory.join("own.acl"), directory.join("users.acl"));
    std::fs::write(&acl_file, "user app on >secret allkeys +@all\n").unwrap();
    std::fs::write(&path, operator_users).unwrap();
    std::fs::File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let settings = RedisSettings {
        acl_file: Some(acl_file),
        operator_users_file: Some(path.clone()),
        ..RedisSettings::default()
    };
    (Acl::open(&settings), path)
}

/// Each pass over a user's rules logs a warning if it finds an unknown rule, so the number of warnings is the number of passes.
#[test]
fn unknown_rules_of_an_operator_user_are_skipped_in_one_pass() {
    let (directory, warnings) = (tempfile::tempdir().unwrap(), Arc::new(LogCounter::default()));
    let unknown: String = (0..446).map(|number| format!(" +x{number}")).collect();
    let line = format!("user a.long on ~* +@read{unknown} +set >secret\n");
    let user = tracing::subscriber::with_default(warnings.clone(), || {
        with_operator_users(directory.path(), &line).0.users()["a.long"].clone()
    });
    assert!(permits(&user, "get a") && permits(&user, "set a 1") && !permits(&user, "del a"));
    assert_eq!(warnings.0.load(Relaxed), 1);
}

#[test]
fn logins_do_not_wait_while_operator_users_are_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let (acl, path) = with_operator_users(directory.path(), "user a.old on >secret\n");
    let acl = Arc::new(acl);
    assert_eq!(login(&acl, "a.old", "secret"), Ok(()));
    // Replace the file with a named pipe, so that reloading it blocks until this test writes to the pipe.
    std::fs::remove_file(&path).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    let (done, result) = std::sync::mpsc::channel();
    let shared = acl.clone();
    std::thread::spawn(move || done.send(["app", "a.old"].map(|name| login(&shared, name, "secret"))));
    assert_eq!(result.recv_timeout(Duration::from_secs(30)), Ok([Ok(()), Ok(())]));
    let mut pipe = std::fs::File::options().write(true).open(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    std::io::Write::write_all(&mut pipe, b"user a.new on >secret\n").unwrap();
    drop(pipe);
    while !acl.has_user(b"a.new") {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(login(&acl, "a.old", "secret"), Err(LoginError::Wrong));
}

#[test]
fn put_and_delete_with_a_context_also_need_the_permission_for_set_and_del() {
    for (rules, expected) in [
        ("~* +@all", [true, true, true]),
        ("~* +@read", [true, false, false]),
        ("~* +@read +@write", [true, true, true]),
        ("~* +annulus", [true, false, false]),
        ("~* +@all -del", [true, true, false]),
        ("~* +@all -set", [true, false, true]),
        ("%R~* +@all", [true, false, false]),
        ("%W~* +@all", [false, true, true]),
    ] {
        let user = &parse(&format!("user app on nopass {rules}")).unwrap()["app"];
        let permitted =
            ["annulus get k", "annulus put k v", "annulus del k context"].map(|line| permits(user, line));
        assert_eq!(permitted, expected, "{rules}");
    }
}
