//! `HOTKEYS`: a tracking session that covers all nodes, because a client's next connection may reach another one.

use crate::catalogue::help;
use crate::database::Database;
use crate::hot_keys::{KeyUsage, Report, Settings, Usage};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::token::SLOTS;

const DEFAULT_COUNT: u64 = 10;

/// `HOTKEYS START … | GET | STOP | RESET`
pub(crate) async fn answer(
    server: &Server,
    user: Option<&User>,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let hot_keys = &server.hot_keys;
    let is_active = async || hot_keys.session().await.is_some_and(|report| report.is_active);
    match (arguments[1].to_ascii_lowercase().as_slice(), &arguments[2..]) {
        (b"start", options) => {
            let settings = parse_settings(options, server.store.now_ms())?;
            if is_active().await {
                return Err(CommandError::Fixed("ERR hotkey tracking session already in progress"));
            }
            hot_keys.start_session(settings).await;
        }
        (b"get", []) => return Ok(hot_keys.session().await.map_or(Reply::Null, |report| describe(&report, user))),
        (b"stop", []) => {
            // Stop even if no session appears to be active. A node that has missed commands may still have an
            // earlier session.
            let was_active = is_active().await;
            hot_keys.stop_session().await;
            return Ok(if was_active { Reply::OK } else { Reply::Null });
        }
        (b"reset", []) if is_active().await => {
            return Err(CommandError::Fixed("ERR hotkey tracking session in progress, stop tracking first"));
        }
        (b"reset", []) => hot_keys.discard_session().await,
        _ => return help::or_unknown("HOTKEYS", arguments),
    }
    Ok(Reply::OK)
}

/// Parses `METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio]`.
fn parse_settings(options: &[Bytes], started_ms: u64) -> Result<Settings, CommandError> {
    let number = |word: &Bytes, max: u64, error: &'static str| {
        let number = integer(word).and_then(|number| u64::try_from(number).ok());
        number.filter(|number| (1..=max).contains(number)).ok_or(CommandError::Fixed(error))
    };
    let (count, rest) = match options {
        [keyword, count, rest @ ..] if keyword.eq_ignore_ascii_case(b"metrics") => (count, rest),
        _ => return Err(CommandError::Fixed("ERR METRICS parameter is required")),
    };
    let (metrics, rest) = rest
        .split_at_checked(number(count, 2, "ERR METRICS count must be > 0 and <= 2")? as usize)
        .ok_or(CommandError::Fixed("ERR METRICS count does not match number of metric types provided"))?;
    let is_listed =
        |name: &str| match metrics.iter().filter(|word| word.eq_ignore_ascii_case(name.as_bytes())).count() {
            times @ ..=1 => Ok(times == 1),
            _ => Err(CommandError::Other(format!("ERR METRICS {name} defined more than once!"))),
        };
    let (tracks_time, tracks_bytes) = (is_listed("CPU")?, is_listed("NET")?);
    if !tracks_time && !tracks_bytes {
        return Err(CommandError::Fixed("ERR METRICS no valid metrics passed. Supported: CPU|NET"));
    }
    let mut count = DEFAULT_COUNT;
    let mut duration_seconds = None;
    let mut sample_ratio = 1;
    for option in rest.chunks(2) {
        match (option[0].to_ascii_lowercase().as_slice(), option.get(1)) {
            (b"count", Some(word)) => count = number(word, 64, "ERR COUNT must be between 1 and 64")?,
            (b"duration", Some(word)) => {
                duration_seconds = Some(number(word, 1_000_000, "ERR DURATION must be between 1 and 1000000")?);
            }
            (b"sample", Some(word)) => {
                sample_ratio = number(word, i32::MAX as u64, "ERR SAMPLE ratio must be positive")?
            }
            (b"slots", Some(_)) => {
                let command = String::from("hotkeys start slots");
                let reason = "is not available: a session covers all hash slots";
                return Err(CommandError::Unsupported { command, reason });
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(Settings { started_ms, tracks_time, tracks_bytes, count, duration_seconds, sample_ratio })
}

/// Returns the reply to `HOTKEYS GET`, with the keys that the user may read.
fn describe(report: &Report, user: Option<&User>) -> Reply {
    let settings = report.settings.unwrap_or_default();
    let list = |keys: &[KeyUsage], figure: fn(&Usage) -> u64| {
        let readable = keys.iter().filter(|found| user.is_some_and(|user| user.may_read_stored(&found.key)));
        let pair = |KeyUsage { key, usage }: &KeyUsage| {
            [Reply::Bulk(Database::decode_key(key).1), Reply::number(figure(usage))]
        };
        Reply::Array(readable.take(settings.count as usize).flat_map(pair).collect())
    };
    let all_slots = Reply::Array(vec![Reply::Integer(0), Reply::Integer(i64::from(SLOTS) - 1)]);
    let mut fields = vec![
        ("tracking-active", Reply::Integer(report.is_active.into())),
        ("sample-ratio", Reply::number(settings.sample_ratio)),
        ("selected-slots", Reply::Array(vec![all_slots])),
        ("all-commands-all-slots-us", Reply::number(report.total.micros)),
        ("net-bytes-all-commands-all-slots", Reply::number(report.total.bytes)),
        ("collection-start-time-unix-ms", Reply::number(settings.started_ms)),
        ("collection-duration-ms", Reply::number(report.period_ms)),
    ];
    fields.extend(settings.tracks_bytes.then(|| ("total-net-bytes", Reply::number(report.total.bytes))));
    fields.extend(settings.tracks_time.then(|| ("by-cpu-time-us", list(&report.keys, |usage| usage.micros))));
    fields
        .extend(settings.tracks_bytes.then(|| ("by-net-bytes", list(&report.keys_by_bytes, |usage| usage.bytes))));
    Reply::Array(vec![Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Word(name), value)).collect())])
}
