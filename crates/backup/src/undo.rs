//! When a restore into a running cluster replaces values, this module keeps the old values recoverable. That
//! requires the cluster to have an archive.
//!
//! While it makes its plan, the restore records the version of each key. It then waits for a recovery point, and
//! replaces a key only if the key still has the recorded version. The recovery point therefore contains every
//! replaced value.

use crate::archive::{Archive, Corruption};
use crate::create::data_id;
use crate::progress::Progress;
use crate::retry::with_retries;
use crate::selection::{Plan, WriteMode};
use crate::sorter::file_error;
use crate::source::RestoreOptions;
use crate::{Error, Location};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Seek, Write};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for the skew between this process's clock and the archiver's.
const SKEW_MS: u64 = 200;
/// Precedes the flags that undo a restore. The kubectl plugin replaces these words with its command.
const UNDO_WORDS: &str = "restore the archive with";
/// Name of the metadata with the latest run, and the flags that undo each of its attempts.
const ATTEMPTS: &str = "restore-undo";
const REMEDY: &str = "to replace the keys irrevocably, add --without-undo";

/// A restore that is making its plan.
pub(crate) struct Undo<'a> {
    store: &'a dyn KeyValue,
    options: &'a RestoreOptions,
    /// The backup directory of the source.
    directory: Location,
    /// The version of each selected key, or zero. `None` if nothing must stay recoverable.
    versions: Option<BufWriter<File>>,
}

/// Says how each selected key may be written, in the order of the plan.
pub(crate) enum WriteModes {
    Same(WriteMode),
    Recorded(BufReader<File>),
}

impl<'a> Undo<'a> {
    pub(crate) fn new(
        store: &'a dyn KeyValue,
        options: &'a RestoreOptions,
        directory: Location,
    ) -> Result<Self, Error> {
        let is_needed = store.policy().key_log && !(options.is_full() || options.only_missing || options.is_final);
        let versions = is_needed.then(tempfile::tempfile).transpose().map_err(file_error)?.map(BufWriter::new);
        Ok(Self { store, options, directory, versions })
    }

    /// Records the version of the next selected key, if it exists.
    pub(crate) fn record(&mut self, version: Option<u64>) -> Result<(), Error> {
        let bytes = version.unwrap_or(0).to_le_bytes();
        self.versions.iter_mut().try_for_each(|file| file.write_all(&bytes)).map_err(file_error)
    }

    /// Waits for a recovery point if the plan replaces any key, and reports how to return to it.
    pub(crate) async fn prepare(mut self, plan: &Plan, progress: &Progress) -> Result<WriteModes, Error> {
        let Some(versions) = self.versions.take() else {
            if plan.replaces_keys() {
                progress.note(String::from("replacing is final: no archive keeps the current values"));
            }
            return Ok(WriteModes::of(self.options));
        };
        if !plan.replaces_keys() {
            return Ok(WriteModes::Same(WriteMode::IfUnchanged(None)));
        }
        let archive = self.find_archive().await?;
        if self.options.dry_run {
            progress.note(String::from("the current values will be archived first, so replacing can be undone"));
        } else {
            let cut_ms = self.next_recovery_point(&archive, progress).await?;
            let until = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(cut_ms + 1));
            let flags = format!("--until {until}{}", selection_flags(self.options, plan));
            progress.note(format!("to undo, {UNDO_WORDS} {flags}"));
            self.save_attempt(flags).await?;
        }
        let mut file = versions.into_inner().map_err(|error| file_error(error.into_error()))?;
        file.rewind().map(|()| WriteModes::Recorded(BufReader::new(file))).map_err(file_error)
    }

    async fn save_attempt(&self, flags: String) -> Result<(), Error> {
        let attempts = [earlier_attempts(self.store, self.options).await?, vec![flags]].concat();
        let text = serde_json::json!([self.options.run, attempts]).to_string();
        let write = || async { Ok(dataset::set_metadata(self.store, ATTEMPTS, text.clone().into()).await?) };
        with_retries(write).await?.map_err(Error::Cluster)
    }

    async fn find_archive(&self) -> Result<Archive, Error> {
        let own = self.store.ring().map(|view| data_id(view.ring())).unwrap_or_default();
        let archive = Archive::new(self.options.own_directory.as_ref().unwrap_or(&self.directory), own);
        let why = match archive.segments().await {
            Ok(Some(_)) => return Ok(archive),
            Ok(None) => String::from("it is not beside the source or in --backup-to"),
            Err(error) => error.to_string(),
        };
        Err(Error::Invalid(format!(
            "nothing was restored, because this cluster's archive cannot be read: {why}; {REMEDY}"
        )))
    }

    /// Waits for a recovery point with all writes so far, and returns the time of its cut.
    async fn next_recovery_point(&self, archive: &Archive, progress: &Progress) -> Result<u64, Error> {
        let after_ms = self.store.now_ms() + SKEW_MS;
        let deadline = Instant::now() + self.options.wait_max;
        progress
            .update(|report| report.message = format!("waiting until the current values are archived; {REMEDY}"));
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let newest = archive.summary().await?.newest;
            if let Some(point) = newest.filter(|point| point.is_recovery_point() && point.time_ms > after_ms) {
                // The archiver may not have noticed yet that files are missing.
                let windows = archive.inventory(&Corruption::default()).await?.windows;
                if !windows.iter().any(|window| window.numbers.contains(&point.number)) {
                    break;
                }
                progress.update(|report| report.message.clear());
                return Ok(point.cut_ms);
            }
        }
        Err(Error::Invalid(format!(
            "nothing was restored, because the archiver has stored no intact recovery point; {REMEDY}"
        )))
    }
}

impl WriteModes {
    /// Returns the modes of a restore that keeps nothing recoverable.
    pub(crate) fn of(options: &RestoreOptions) -> Self {
        Self::Same(if options.only_missing { WriteMode::IfAbsent } else { WriteMode::Replace })
    }

    pub(crate) fn next(&mut self) -> Result<WriteMode, Error> {
        let mut bytes = [0; size_of::<u64>()];
        match self {
            Self::Same(mode) => return Ok(*mode),
            Self::Recorded(file) => file.read_exact(&mut bytes).map_err(file_error)?,
        }
        Ok(WriteMode::IfUnchanged(Some(u64::from_le_bytes(bytes)).filter(|&version| version != 0)))
    }
}

/// Reports how to undo the interrupted attempts of this run, whose own reports are lost with their pods.
pub(crate) async fn report_earlier_attempts(
    store: &dyn KeyValue,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    for (number, flags) in (1..).zip(earlier_attempts(store, options).await?) {
        progress.note(format!("to return to before attempt {number}, {UNDO_WORDS} {flags}"));
    }
    Ok(())
}

async fn earlier_attempts(store: &dyn KeyValue, options: &RestoreOptions) -> Result<Vec<String>, Error> {
    let read = || async { Ok(dataset::metadata(store, ATTEMPTS).await?) };
    let text = with_retries(read).await?.map_err(Error::Cluster)?.unwrap_or_default();
    let (run, attempts): (String, _) = serde_json::from_slice(&text).unwrap_or_default();
    Ok(if !run.is_empty() && run == options.run { attempts } else { Vec::new() })
}

/// Returns the flags that select the replaced keys, quoted for a shell.
fn selection_flags(options: &RestoreOptions, plan: &Plan) -> String {
    let databases = Vec::from_iter(plan.databases_with_replaced_keys().map(|database| database.to_string()));
    let pattern =
        options.keys.as_ref().filter(|pattern| *pattern != "*").map(|pattern| String::from_utf8_lossy(pattern));
    let keys = pattern.map(|pattern| format!(" --keys '{}'", pattern.replace('\'', r"'\''")));
    format!(" --database {}{}", databases.join(","), keys.unwrap_or_default())
}
