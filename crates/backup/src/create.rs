//! Takes a backup: reads the hash slots in order, in ranges called *spans*, and writes their keys to files. Checkpoints in
//! `unfinished.json` let an interrupted backup resume. When the backup is complete, obsolete backups are deleted.
//!
//! Each start or resumption is an *attempt*. Clients keep writing during a backup, so the backup reads from a *cut*: a set
//! of snapshots, one per node, that contains no partial transaction.

use crate::cleanup::{
    discard_for_lack_of_space, is_abandoned, mark_before_loss, remove_abandoned, remove_obsolete,
};
use crate::cluster::Cluster;
use crate::cut::{self, NO_CUT_WARNING};
use crate::encryption::Recipient;
use crate::fence::{self, UNFENCED_WARNING};
use crate::file::DataFileWriter;
use crate::lineage::Lineage;
use crate::manifest::{default_name, rfc3339};
use crate::progress::{Phase, Progress};
use crate::promotion::Promotion;
use crate::reader::{Batch, FileBatch, POLL_INTERVAL, Reader, no_ring_error, span_slots};
use crate::retention::Retention;
use crate::{Error, Location, Manifest};
use dynamo::ring::Ring;
use dynamo::token::SLOTS;
use ring::digest::{SHA256, digest};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// Maximum number of spans that are read concurrently, ahead of the writer.
const SPANS_AHEAD: usize = 4;
/// Maximum number of pieces (batches of encoded keys) that are buffered for each span.
const PIECES_AHEAD: usize = 4;
/// Maximum number of consecutive attempts without progress, for example when replicas fail in the middle of a hash slot.
const ATTEMPTS_MAX: u32 = 20;
/// Up to this attempt, a backup that has lost its snapshots restarts with a new cut. Later attempts continue without a cut, so
/// that the backup eventually completes.
const NEW_CUT_ATTEMPT_MAX: u32 = 5;

/// Options for taking a backup.
#[derive(Clone, Debug)]
pub struct Options {
    /// The backup's name, or `None` to use the current time.
    pub name: Option<String>,
    /// Run ID, such as a Job's UID. If a complete backup with the same name and run ID exists, `create` returns it, so that a
    /// retried Job succeeds. If that backup has another run ID or none, `create` fails.
    pub run: Option<String>,
    /// Which older backups are retained when this one is complete.
    pub keep: Retention,
    /// Whether the cluster has lost data, and no administrator has confirmed the loss yet.
    pub after_loss: bool,
    /// When the loss was detected (RFC 3339), if that is known.
    pub lost_at: Option<String>,
    /// The name of the last backup from before the latest data loss. That backup is always retained. The caller must name it,
    /// because the manifests reveal a loss only if some backup was taken with `after_loss` set.
    pub before_loss: Option<String>,
    /// Maximum read rate from all members together. `None` uses the ring's rate limit for copying data between nodes.
    pub bytes_per_second: Option<u64>,
    /// How long to wait for unreachable members.
    pub wait_max: Duration,
    /// If a standby has replaced the cluster: how long to wait for the operator to make the nodes reject writes.
    pub fence_wait_max: Duration,
    /// Approximate size of each file.
    pub file_bytes: u64,
    /// The public key to encrypt the backup for, or `None` for no encryption.
    pub recipient: Option<Recipient>,
    /// Where the cluster's data came from, if that is known.
    pub lineage: Option<Lineage>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            name: None,
            run: None,
            keep: Retention::default(),
            after_loss: false,
            lost_at: None,
            before_loss: None,
            bytes_per_second: None,
            wait_max: Duration::from_secs(600),
            fence_wait_max: Duration::ZERO,
            file_bytes: 256 << 20,
            recipient: None,
            lineage: None,
        }
    }
}

/// Takes a backup in its own subdirectory of `destination`, or resumes an interrupted one. The backup is valid only when it
/// is complete.
///
/// The backup contains every write that was acknowledged before the backup started. Each hash slot is read at a single point in
/// time, so a transaction on one slot is included completely or not at all. With a [`Cut`](crate::Cut), that also holds for
/// transactions across slots.
///
/// # Errors
/// Fails with [`Error`], and leaves existing backups unchanged.
pub async fn create(
    cluster: Arc<dyn Cluster>,
    destination: &Location,
    options: &Options,
    progress: &Progress,
) -> Result<Manifest, Error> {
    let name = options.name.clone().unwrap_or_else(|| default_name(cluster.now_ms()));
    check_name(&name)?;
    let view = cluster.ring().ok_or_else(no_ring_error)?;
    let cluster_uid = view.ring().cluster;
    let data = data_id(view.ring());
    // Report whether a disaster-recovery standby has been promoted to replace this cluster. The operator then fences it.
    let taken_over = Promotion::find(destination, [data, cluster_uid]).await?;
    let is_replaced = taken_over.is_some();
    progress.update(|report| (report.name, report.taken_over) = (name.clone(), taken_over));
    // Mark the last backup from before a data loss first, because this backup is likely to fail after a loss.
    let before_loss = options.before_loss.as_deref();
    if let Err(error) = mark_before_loss(destination, cluster_uid, before_loss).await {
        tracing::warn!(%error, "cannot mark the last backup from before the data loss");
    }
    let directory = destination.child(&name);
    if let Some(existing) = Manifest::read(&directory).await? {
        if options.run.is_some() && existing.run == options.run {
            progress.update(|report| report.message = warnings(&existing, is_replaced, None));
            return Ok(existing);
        }
        let why = format!("backup {name} already exists, from {}; choose another name", existing.started_at);
        return Err(Error::Invalid(why));
    }
    let fenced = is_replaced && fence::wait(&*cluster, options.fence_wait_max, progress).await;
    let now_ms = cluster.now_ms();
    let interrupted = Manifest::read_unfinished(&directory).await?;
    if interrupted.is_none() && !directory.is_empty().await? {
        let why = "is not empty, and contains no backup to resume. Nothing was written; choose another name, or empty that directory";
        return Err(Error::Invalid(format!("{} {why}", directory.path())));
    }
    let attempt = interrupted.as_ref().map_or(0, |interrupted| interrupted.attempt + 1);
    let encrypted_for = options.recipient.map(|recipient| recipient.to_string());
    let interrupted = if is_abandoned(&directory, now_ms).await? { None } else { interrupted };
    let reader = Arc::new(Reader::new(cluster.clone(), options.bytes_per_second, options.wait_max));
    let cluster_bytes = reader.wait_for_replicas(progress).await?;
    let new = Manifest {
        encrypted_for,
        fenced,
        lineage: options.lineage.clone(),
        ..Manifest::new(&name, cluster_uid, now_ms)
    };
    let manifest = resume_or_start(interrupted, new);
    let after_loss = options.after_loss || manifest.after_loss;
    let run = options.run.clone();
    let lost_at = options.lost_at.clone().or(manifest.lost_at.clone());
    let manifest = Manifest { data, attempt, run, name: name.clone(), after_loss, lost_at, ..manifest };
    tracing::info!(name, first_slot = manifest.next_slot, "starting a backup");
    if let Err(error) = remove_abandoned(destination, cluster_uid, now_ms).await {
        tracing::warn!(%error, "cannot remove earlier incomplete backups");
    }
    progress.update(|report| (report.phase, report.message) = (Phase::Running, String::new()));
    let written = match write_all(&reader, &directory, manifest, options, cluster_bytes, progress).await {
        Err(error) if error.is_out_of_space() => Err(discard_for_lack_of_space(&directory, &error).await),
        // After any other error, a later attempt may resume the backup, so return without releasing its snapshots.
        written => Ok(written?),
    };
    if let Some(snapshots) = reader.snapshots() {
        snapshots.release(&*cluster).await;
    }
    let manifest = written?;
    let cleanup =
        remove_obsolete(destination, &manifest, options.keep, before_loss).await.unwrap_or_else(|failure| {
            tracing::warn!(error = failure, "cleanup after the backup failed");
            Some(failure)
        });
    progress.update(|report| report.message = warnings(&manifest, is_replaced, cleanup.as_deref()));
    Ok(manifest)
}

/// Returns the manifest of the `interrupted` backup if that backup can be resumed, and otherwise starts the `new` one.
fn resume_or_start(interrupted: Option<Manifest>, new: Manifest) -> Manifest {
    let can_resume = |interrupted: &Manifest| {
        interrupted.cluster == new.cluster
            && interrupted.encrypted_for == new.encrypted_for
            // Files from before the fence lack the last writes.
            && interrupted.fenced == new.fenced
    };
    interrupted.filter(can_resume).unwrap_or(new)
}

/// Returns the message for a complete backup: the guarantees that it lacks, and the warning from its `cleanup`.
fn warnings(manifest: &Manifest, is_replaced: bool, cleanup: Option<&str>) -> String {
    let consistency = manifest.cut.is_none().then_some(NO_CUT_WARNING);
    let fence = (is_replaced && !manifest.fenced).then_some(UNFENCED_WARNING);
    let omitted: u64 = manifest.files.iter().map(|file| file.omitted_siblings).sum();
    let siblings = (omitted > 0).then(|| {
        format!("the backup omits {omitted} concurrent values (siblings); only a continuous archive keeps them")
    });
    [fence, consistency, siblings.as_deref(), cleanup].into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Points the reader at the backup's cut. If there is no cut yet, or its snapshots are lost, the backup restarts with a new cut.
/// See `NEW_CUT_ATTEMPT_MAX` for the limit on restarts. A backup that has already written slots without a cut continues without one.
async fn prepare_cut(reader: &Reader, manifest: Manifest) -> Result<Manifest, Error> {
    let started_without_cut = manifest.cut.is_none() && manifest.next_slot > 0;
    if started_without_cut {
        return Ok(manifest);
    }
    if let Some(cut) = &manifest.cut {
        reader.read_from(cut::resume(reader, cut).await?);
        if reader.snapshots().is_some() {
            return Ok(manifest);
        }
        tracing::warn!("too few nodes still have the snapshots of the backup");
    }
    let may_restart = manifest.attempt <= NEW_CUT_ATTEMPT_MAX || manifest.next_slot == 0;
    reader.read_from(if may_restart { cut::take(reader).await? } else { None });
    Ok(match reader.snapshots() {
        Some(new) => {
            Manifest { cut: Some(new.cut), next_slot: 0, keys: 0, bytes: 0, files: Vec::new(), ..manifest }
        }
        None => Manifest { cut: None, ..manifest },
    })
}

/// Returns an ID of the cluster's data. Unlike the cluster's UID, it stays the same when a new cluster reuses the volumes. It is
/// derived from the ring's hash key, a random value that is chosen when the ring is created.
pub(crate) fn data_id(ring: &Ring) -> Uuid {
    let mut id = [0; 16];
    id.copy_from_slice(&digest(&SHA256, &ring.hash_key.0).as_ref()[..16]);
    Uuid::from_bytes(id)
}

/// Reads and writes the remaining hash slots, and completes the backup. `cluster_bytes`, the size of the cluster's data, determines
/// the number of slots in a span.
async fn write_all(
    reader: &Arc<Reader>,
    directory: &Location,
    manifest: Manifest,
    options: &Options,
    cluster_bytes: u64,
    progress: &Progress,
) -> Result<Manifest, Error> {
    // Record the longest span of any attempt. It tells a restore how far the keys in the files can be out of slot order.
    let span_slots = manifest.span_slots.max(span_slots(cluster_bytes));
    let manifest = prepare_cut(reader, Manifest { span_slots, ..manifest }).await?;
    manifest.write_unfinished(directory).await?;
    let checkpointed_files = manifest.files.len();
    let directory = directory.clone();
    let file_bytes = options.file_bytes;
    let recipient = options.recipient;
    let mut writer = Writer { directory, manifest, open: None, checkpointed_files, file_bytes, recipient };
    cut::renew_during(reader, write_slots_with_retries(reader, &mut writer, cluster_bytes, progress)).await?;
    writer.manifest.lacks_cut = writer.manifest.cut.is_none();
    // Standbys and retention order backups by their start times, in whole seconds, so the next one must start in a later second.
    let now_ms = reader.cluster.now_ms();
    if writer.manifest.started_at == rfc3339(now_ms) {
        tokio::time::sleep(Duration::from_millis(1000 - now_ms % 1000)).await;
    }
    writer.finish(reader.cluster.now_ms()).await
}

/// Runs `write_slots`. If a replica fails in the middle of a hash slot, or a file cannot be written, resumes after the last
/// complete file.
async fn write_slots_with_retries(
    reader: &Arc<Reader>,
    writer: &mut Writer,
    cluster_bytes: u64,
    progress: &Progress,
) -> Result<(), Error> {
    let mut attempts = 0;
    let mut resumed_at = writer.manifest.next_slot;
    while let Err(error) = write_slots(reader, writer, cluster_bytes, progress).await {
        writer.abort().await;
        if error.is_permanent() {
            return Err(error);
        }
        progress.update(|report| report.message = error.to_string());
        writer.roll_back(reader).await?;
        let next = writer.manifest.next_slot;
        attempts = if next > resumed_at { 1 } else { attempts + 1 };
        resumed_at = next;
        if attempts == ATTEMPTS_MAX {
            return Err(error);
        }
        tracing::warn!(%error, next_slot = next, "resuming from the last complete file");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Checks that `name` is a valid directory name in every store. It must not end in `.rdb`, because a restore would treat it as a
/// file.
fn check_name(name: &str) -> Result<(), Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = name.len() <= 63 && name.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric);
    if is_valid && name.bytes().all(is_allowed) && name != "latest" && !name.ends_with(".rdb") {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{name:?} is not a valid backup name: use up to 63 letters, digits, '.', '_' and '-', starting with a letter or digit; it cannot be latest or end in .rdb"
    )))
}

/// Reads and writes the remaining hash slots. The first attempt reads several spans ahead of the writer. Further attempts do not,
/// because read-ahead may have caused the failure: if the object store is slow, the streams of the waiting spans sit idle, and nodes
/// abort idle streams.
async fn write_slots(
    reader: &Arc<Reader>,
    writer: &mut Writer,
    cluster_bytes: u64,
    progress: &Progress,
) -> Result<(), Error> {
    let slots_per_span = span_slots(cluster_bytes);
    let spans_max = if writer.manifest.attempt == 0 { SPANS_AHEAD } else { 1 };
    let mut ahead = VecDeque::new();
    let mut next = writer.manifest.next_slot;
    loop {
        while ahead.len() < spans_max && next < SLOTS {
            let last = next.saturating_add(slots_per_span - 1).min(SLOTS - 1);
            let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
            let reading = tokio::spawn(reader.clone().read(next..=last, sender));
            ahead.push_back((last, pieces, AbortOnDropHandle::new(reading)));
            next = last + 1;
        }
        let Some((last, mut pieces, reading)) = ahead.pop_front() else { return Ok(()) };
        while let Some(piece) = pieces.recv().await {
            writer.write(piece).await?;
            writer.report_progress(progress);
        }
        reading.await.map_err(|error| Error::Cluster(error.to_string()))??;
        writer.finish_slots(last + 1).await?;
    }
}

/// Writes the files of a backup, and records the point from which an interrupted backup can resume.
struct Writer {
    directory: Location,
    /// Lists the complete files.
    manifest: Manifest,
    /// The file that is being written.
    open: Option<DataFileWriter>,
    /// Number of files recorded in `unfinished.json`. Another attempt would resume after these files.
    checkpointed_files: usize,
    file_bytes: u64,
    recipient: Option<Recipient>,
}

impl Writer {
    async fn write(&mut self, piece: FileBatch) -> Result<(), Error> {
        // The reader may send a piece without keys. Do not create a file for it.
        if piece.bytes() == 0 {
            return Ok(());
        }
        let extension = if self.recipient.is_some() { ".age" } else { "" };
        let attempt = match self.manifest.attempt {
            0 => String::new(),
            attempt => format!("-{attempt}"),
        };
        let name = format!("{:05}{attempt}.rdb.gz{extension}", self.manifest.files.len() + 1);
        let mut open = match self.open.take() {
            Some(open) => open,
            None => DataFileWriter::create(&self.directory, name, self.recipient.as_ref()).await?,
        };
        let written = open.write(piece).await;
        let is_full = open.bytes() >= self.file_bytes;
        self.open = Some(open);
        written?;
        if is_full { self.close_file().await } else { Ok(()) }
    }

    async fn close_file(&mut self) -> Result<(), Error> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let file = open.finish().await?;
        self.manifest.keys += file.keys;
        self.manifest.bytes += file.bytes;
        self.manifest.files.push(file);
        Ok(())
    }

    /// Records that all hash slots before `next` have been written. A backup can resume only where a file ends at a slot boundary,
    /// so the open file is closed here if it is at least half full. It is also closed if the previous file filled up in the middle of
    /// a slot, because the previous file can be checkpointed only together with the rest of that slot.
    async fn finish_slots(&mut self, next: u16) -> Result<(), Error> {
        let has_files_to_checkpoint = self.checkpointed_files < self.manifest.files.len();
        let is_half_full = self.open.as_ref().is_some_and(|open| open.bytes() >= self.file_bytes / 2);
        if is_half_full || has_files_to_checkpoint || next == SLOTS {
            self.close_file().await?;
        }
        if self.open.is_none() {
            self.manifest.next_slot = next;
            if self.checkpointed_files < self.manifest.files.len() {
                // Fails if another process has taken over the backup.
                self.read_own_checkpoint().await?;
                self.manifest.write_unfinished(&self.directory).await?;
                self.checkpointed_files = self.manifest.files.len();
            }
        }
        Ok(())
    }

    /// Reads `unfinished.json`, and checks that this process still owns the backup. Another process may have resumed the backup,
    /// for example because this process appeared to be dead.
    async fn read_own_checkpoint(&self) -> Result<Manifest, Error> {
        let checkpoint = Manifest::read_unfinished(&self.directory).await?;
        let is_own = |checkpoint: &Manifest| {
            (&checkpoint.run, checkpoint.attempt) == (&self.manifest.run, self.manifest.attempt)
        };
        let conflict =
            || Error::Invalid(format!("another process is writing or has removed {}", self.directory.path()));
        checkpoint.filter(is_own).ok_or_else(conflict)
    }

    /// Aborts the file that is being written.
    async fn abort(&mut self) {
        if let Some(open) = self.open.take() {
            open.abort().await;
        }
    }

    /// Rolls back to the last checkpoint, and starts a new attempt.
    async fn roll_back(&mut self, reader: &Reader) -> Result<(), Error> {
        let checkpoint = self.read_own_checkpoint().await?;
        let manifest = prepare_cut(reader, Manifest { attempt: checkpoint.attempt + 1, ..checkpoint }).await?;
        // Taking a cut may take minutes, during which another process may have resumed the backup.
        self.read_own_checkpoint().await?;
        self.manifest = manifest;
        self.checkpointed_files = self.manifest.files.len();
        self.manifest.write_unfinished(&self.directory).await
    }

    fn report_progress(&self, progress: &Progress) {
        let (keys, bytes) = self.open.as_ref().map_or((0, 0), |open| (open.keys(), open.bytes()));
        progress.update(|report| {
            report.keys = self.manifest.keys + keys;
            report.bytes = self.manifest.bytes + bytes;
            report.message.clear();
        });
    }

    async fn finish(mut self, now_ms: u64) -> Result<Manifest, Error> {
        self.read_own_checkpoint().await?;
        self.manifest.finished_at = rfc3339(now_ms);
        self.manifest.write(&self.directory).await?;
        Ok(self.manifest)
    }
}
