//! The `backups` command. Its Job prints one JSON line for each archive and each RDB backup, and this module reads them from its log.

use crate::backups::{check_success, read_log, run_request};
use crate::cluster::Kubernetes;
use serde_json::{Value, json};
use std::fmt::Write;

/// The number of databases that `FLUSHALL` flushes.
const DATABASES: usize = 16;

/// Arguments of `backups`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the KeyValueCluster.
    name: String,
    /// List only the continuous archives.
    #[arg(long)]
    archives: bool,
    /// Read all files, and fail if any is missing or corrupt.
    #[arg(long)]
    check: bool,
    /// Backup directory, such as s3://BUCKET/PREFIX (default: spec.backup.to).
    #[arg(long, value_name = "URL")]
    at: Option<String>,
    /// Secret with the credentials and endpoint for --at.
    #[arg(long, value_name = "SECRET", requires = "at")]
    secret_name: Option<String>,
}

/// Prints the backups and archives. If the Job fails, for example because it has found damage, prints what it has listed.
pub async fn list(kubernetes: &Kubernetes, arguments: &Arguments) -> anyhow::Result<()> {
    let Arguments { at, secret_name, archives, check, .. } = arguments;
    let command = json!({"backups": {"at": at, "secretName": secret_name, "archives": archives, "check": check}});
    let job = run_request(kubernetes, &arguments.name, &command).await?;
    let listing = read_log(kubernetes, &job, |phase| phase == format!("{:?}", job.phase))
        .await
        .map(|log| format_listing(&log));
    if let Ok(Some(listing)) = &listing {
        crate::print(listing)?;
    }
    check_success(&job)?;
    if listing?.is_none() {
        crate::print(if arguments.archives { "there are no archives" } else { "there are no backups" })?;
    }
    Ok(())
}

/// Formats the backups and archives in a pod's log, if there are any. Other lines are ignored.
fn format_listing(log: &str) -> Option<String> {
    let lines = log.lines().filter_map(|line| serde_json::from_str(line).ok()).filter(Value::is_object);
    let (archives, backups): (Vec<Value>, Vec<Value>) = lines.partition(|line| line["archive"].is_string());
    let table = (!backups.is_empty()).then(|| format_table(&backups));
    table.into_iter().chain(archives.iter().map(format_archive)).reduce(|all, part| format!("{all}\n\n{part}"))
}

fn format_table(backups: &[Value]) -> String {
    let mut table = format!("{:<32} {:<24} {:>12} {:>16}", "NAME", "FINISHED", "KEYS", "BYTES");
    for backup in backups {
        let number =
            |name: &str| backup[name].as_u64().map_or_else(|| "-".to_owned(), |number| number.to_string());
        let (name, finished) = (string_field(backup, "name"), string_field(backup, "finishedAt"));
        let notes =
            [("afterLoss", "  after data loss"), ("ofFuture", "  timestamp in the future; not used as latest")];
        let notes: String =
            notes.into_iter().filter(|(flag, _)| backup[flag] == true).map(|(_, note)| note).collect();
        let _ = write!(table, "\n{name:<32} {finished:<24} {:>12} {:>16}{notes}", number("keys"), number("bytes"));
        table.push_str(&format_damage(backup));
    }
    table
}

/// Formats an archive, starting with its path below the backup directory.
fn format_archive(archive: &Value) -> String {
    let mut text =
        format!("_archive/{} of cluster {}", string_field(archive, "archive"), string_field(archive, "cluster"));
    if let Some(parent) = archive["parent"].as_str() {
        let _ = write!(text, ", restored from {parent}");
    }
    if let Some(at) = archive["lostAt"].as_str() {
        let _ = write!(text, "\n  unconfirmed data loss, detected at {at}");
    }
    if elements(archive, "windows").next().is_none() {
        text.push_str("\n  no recovery point yet");
    }
    for window in elements(archive, "windows") {
        let keys =
            window["keys"].as_u64().map(|keys| format!(", with about {keys} keys at the end")).unwrap_or_default();
        let _ = write!(
            text,
            "\n  restorable from {} to {}{keys}",
            string_field(window, "from"),
            string_field(window, "to")
        );
        for flush in elements(window, "flushes") {
            let databases: Vec<String> = elements(flush, "databases").map(Value::to_string).collect();
            let at = string_field(flush, "at");
            let last_point = flush["lastPoint"].as_str();
            let until = last_point.unwrap_or(at);
            let _ = match databases.len() {
                DATABASES => write!(text, "\n    FLUSHALL, undone by --until {until}"),
                _ => write!(text, "\n    FLUSHDB, undone by --until {until} --database {}", databases.join(",")),
            };
            if last_point.is_some() {
                let _ = write!(text, "\n      the archive lacks the writes from then until the flush at {at}");
            }
        }
        if window["hasMoreFlushes"] == true {
            text.push_str("\n    and earlier flushes");
        }
    }
    text + &format_damage(archive)
}

fn format_damage(listed: &Value) -> String {
    elements(listed, "damaged").filter_map(Value::as_str).map(|damage| format!("\n  damaged: {damage}")).collect()
}

/// Returns a field of a JSON object, or an empty string.
fn string_field<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

fn elements<'a>(object: &'a Value, name: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object[name].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_table_ignores_other_log_lines() {
        let log = "2026-01-02 INFO reads s3://backups/demo\n\
                   {\"name\":\"before-2.0\",\"finishedAt\":\"2026-01-02T03:00:00Z\",\"keys\":7,\"bytes\":70}\n\
                   {\"name\":\"2026-01-01\",\"afterLoss\":true}\n";
        let table = format_listing(log).unwrap();
        let lines: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["NAME", "FINISHED", "KEYS", "BYTES"]);
        assert_eq!(
            lines[1..],
            [
                vec!["before-2.0", "2026-01-02T03:00:00Z", "7", "70"],
                vec!["2026-01-01", "-", "-", "after", "data", "loss"]
            ]
        );
        assert_eq!(format_listing("nothing\n"), None);
    }

    #[test]
    fn archives_are_listed_with_their_windows_flushes_and_damage() {
        let flushes =
            json!([{"at": "T4.250Z", "databases": [8]}, {"at": "T3.001Z", "databases": Vec::from_iter(0..16)}]);
        let late = json!([{"at": "T1.900Z", "databases": [0], "lastPoint": "T0.500Z"}]);
        let windows = json!([
            {"from": "T2", "to": "T5", "keys": 7, "flushes": flushes},
            {"from": "T0", "to": "T1", "flushes": late},
        ]);
        let current =
            json!({"archive": "a", "cluster": "c", "windows": windows, "damaged": ["segment 9 is missing"]});
        let just_started = json!({"archive": "b", "cluster": "d", "windows": []});
        let expected = "\
_archive/a of cluster c
  restorable from T2 to T5, with about 7 keys at the end
    FLUSHDB, undone by --until T4.250Z --database 8
    FLUSHALL, undone by --until T3.001Z
  restorable from T0 to T1
    FLUSHDB, undone by --until T0.500Z --database 0
      the archive lacks the writes from then until the flush at T1.900Z
  damaged: segment 9 is missing

_archive/b of cluster d
  no recovery point yet";
        assert_eq!(format_listing(&format!("{current}\n{just_started}\n")).unwrap(), expected);
    }
}
