//! Classifies a client's requests: how each changes the state of its connection, and whether it can be replayed.

use super::timeout::split_arguments;
use annulus_redis::{Access, Id, Plan, Spec, changes_subscriptions, pins_to_node};

/// The effect of a request on the state of its connection.
pub(super) enum Effect {
    /// It changes nothing that a failover must restore.
    None,
    /// It changes the setting with this name.
    ChangesSetting(Vec<u8>),
    /// It starts a transaction, with MULTI or WATCH.
    StartsTransaction { by_multi: bool },
    /// It ends a transaction: EXEC or DISCARD after MULTI, and UNWATCH otherwise.
    EndsTransaction(Id),
    /// It subscribes or unsubscribes.
    ChangesSubscriptions,
    /// It pins the connection to its node.
    Pins,
}

/// Determines a request's command and its effect on the connection from its first bytes. `request` is the whole request, or
/// empty if it was too large to buffer.
pub(super) fn classify(head: &[u8], request: &[u8]) -> (Option<&'static Spec>, Effect) {
    // Skip the argument count and the length lines: `*2`, `$3`, `GET`, `$1`, …
    let mut words = head.split(|byte| *byte == b'\n').skip(2).step_by(2).map(<[u8]>::trim_ascii_end);
    let Some(name) = words.next() else { return (None, Effect::Pins) };
    let spec = Spec::of(&[name, words.clone().next().unwrap_or_default()]);
    (spec, spec.map_or(Effect::None, |spec| effect(spec, words, request)))
}

/// Whether a command is safe to execute twice.
pub(super) fn is_repeatable(spec: &Spec, request: &[u8]) -> bool {
    match spec.access {
        // In `XREAD`, the ID `$` stands for the stream's last entry at the time of execution. A replay would skip
        // the entries that were added since the first execution.
        _ if spec.id == Id::Xread => split_arguments(request).is_some_and(|words| !words.contains(&&b"$"[..])),
        // A command without keys is safe if the node answers it without accessing the store.
        Access::None => spec.plan == Plan::Local,
        Access::Read => true,
        Access::Write => false,
        // These commands access keys that are not among their arguments, as `SCAN` and `FLUSHDB` do.
        Access::All => !spec.is_flush(),
    }
}

/// Whether a working node answers a command within seconds, or else sends heartbeats.
pub(super) fn is_fast(spec: &Spec) -> bool {
    !spec.is_blocking() && spec.access != Access::All && !matches!(spec.group, "scripting" | "transactions")
}

fn effect<'a>(spec: &Spec, mut words: impl Iterator<Item = &'a [u8]>, request: &[u8]) -> Effect {
    let subcommand = words.next().unwrap_or_default().to_ascii_lowercase();
    let setting = |subcommand: &[u8]| Effect::ChangesSetting([spec.name.as_bytes(), b" ", subcommand].concat());
    match spec.id {
        id if pins_to_node(id, &subcommand) => Effect::Pins,
        id if changes_subscriptions(id) => Effect::ChangesSubscriptions,
        // HELLO without arguments is a query, and changes no setting.
        Id::Hello if subcommand.is_empty() => Effect::None,
        // A HELLO replaces only an earlier HELLO with the same options, because omitted options stay in effect.
        Id::Hello => setting(hello_options(request).as_bytes()),
        Id::Auth | Id::Select => setting(b""),
        // Without options, it is a query.
        Id::Annulus if subcommand == b"consistency" && words.next().is_some_and(|word| !word.is_empty()) => {
            setting(b"")
        }
        Id::Client => match subcommand.as_slice() {
            b"setname" | b"no-touch" | b"no-evict" => setting(&subcommand),
            // The library name and version are separate settings.
            b"setinfo" => setting(&words.next().unwrap_or_default().to_ascii_lowercase()),
            _ => Effect::None,
        },
        Id::Multi | Id::Watch => Effect::StartsTransaction { by_multi: spec.id == Id::Multi },
        Id::Exec | Id::Discard | Id::Unwatch => Effect::EndsTransaction(spec.id),
        Id::Reset | Id::Quit => Effect::Pins,
        _ => Effect::None,
    }
}

/// Returns the names of the options of a HELLO request, in a fixed order.
fn hello_options(request: &[u8]) -> &'static str {
    let words = split_arguments(request).unwrap_or_default();
    let mut has_auth = false;
    let mut has_name = false;
    let mut index = 2_usize;
    while let Some(option) = words.get(index) {
        let is_auth = option.eq_ignore_ascii_case(b"auth");
        has_auth |= is_auth;
        has_name |= !is_auth;
        index += if is_auth { 3 } else { 2 };
    }
    match (has_auth, has_name) {
        (true, true) => "auth setname",
        (true, false) => "auth",
        (false, true) => "setname",
        (false, false) => "",
    }
}
