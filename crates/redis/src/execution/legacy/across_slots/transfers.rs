//! Drives a [transfer](crate::execution::legacy::transfer): a command, such as `RENAME`, that moves a value to another hash slot
//! below data level 5. Each step is a `Program`, the body of a transaction on one slot, and uses keys that are hidden from clients:
//!
//! 1. **Take** moves the value to a hidden *content* key in the source slot, and writes an *intent* key that records the command.
//! 2. **Put** writes the value to the target key, and a *mark* key that records the outcome, so that Put is applied only once.
//! 3. Cleanup deletes the hidden keys. If the target refused the value, **Revert** first returns it to the source key.
//!
//! The node that received the command drives the steps. If that node fails, any node that later finds the intent resumes at Put.

use super::{CrossSlotExecutor, ObjectMap};
use crate::broker::events::KeyEvent;
use crate::catalogue::table::Id;
use crate::collections::{is_page, key_in_slot};
use crate::database::Database;
use crate::execution::legacy::backups::BackupRegistry;
use crate::execution::legacy::transfer::{LATE_AFTER_MS, UNREADABLE, is_success, uncertain};
use crate::keyspace::{ATTEMPTS_MAX, read_majority};
use crate::protocol::error::{CommandError, ProgramFailure};
use crate::protocol::reply::{Protocol, Reply};
use crate::store::{Consistency, KeyValue, READ_SET_BYTES_MAX, placeholder_actor};
use crate::transaction::messages::{ObjectWrite, ProgramResult, Step, Transfer};
use crate::transaction::program::{Program, RunOptions, Writes};
use annulus_store::hidden_keys::{HiddenKey, parse_retained_key};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Payload, Value, pack_string};
use dynamo::ring::DATA_LEVEL_4;
use dynamo::token::slot;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of transfers whose retained data is deleted in one transaction.
const DELETE_BATCH_MAX: usize = 128;
/// The protocol version for the replies of the Put and Revert steps.
const RESP2: u32 = 2;

impl CrossSlotExecutor {
    /// Executes a transfer. `objects` holds the data that a dry run of the command has read. `protocol` is the client's RESP version.
    pub(super) async fn transfer(
        self: &Arc<Self>,
        transfer: Transfer,
        protocol: u32,
        consistency: Consistency,
        objects: ObjectMap,
    ) -> Result<ProgramResult, CommandError> {
        let target = objects.get(&transfer.parse_command()?.target());
        let Hlc(target_timestamp) = target.and_then(Object::max_timestamp).unwrap_or_default();
        let target_existed = target.is_some_and(|target| target.visible(self.store.now_ms()).is_some());
        // Limit the number of concurrent transfers. The semaphore is never closed, so there is always a permit eventually.
        let permit = self.transfers.clone().acquire_owned().await.ok();
        let (reply_tx, reply) = oneshot::channel();
        let this = self.clone();
        let transfer = Transfer { started_ms: self.store.now_ms(), target_timestamp, target_existed, ..transfer };
        // Run in a separate task, so that a client that disconnects cannot interrupt the transfer.
        tokio::spawn(async move {
            let result = this.take_and_put(&transfer, protocol, consistency, objects).await;
            let is_moved = matches!(result, Ok((_, true)));
            let _ = reply_tx.send(result.map(|(answer, _)| answer));
            if is_moved {
                // If the cleanup fails, a node finds the intent later and retries.
                let _ = clean_up(&*this.store, &transfer).await;
            }
            drop(permit);
        });
        reply.await.unwrap_or_else(|_| Err(uncertain("this node is shutting down")))
    }

    /// Executes the Take and Put steps. Returns the reply to the client, and whether anything was moved.
    async fn take_and_put(
        &self,
        transfer: &Transfer,
        protocol: u32,
        consistency: Consistency,
        mut objects: ObjectMap,
    ) -> Result<(ProgramResult, bool), CommandError> {
        let command = transfer.parse_command()?;
        let source = command.source();
        let late_after = Instant::now() + Duration::from_millis(LATE_AFTER_MS);
        let taken = self
            .execute_step(transfer, Step::Take, protocol, transfer.source_slot_keys(&source), consistency)
            .await?;
        if !taken.replies.first().is_some_and(is_success) {
            return Ok((taken, false));
        }
        // A large collection is stored as *pages*, each under its own key. Reuse the source's pages that the dry run has read,
        // because Take leaves most of them unchanged.
        objects.retain(|key, _| is_page(key) && slot(key) == slot(&source));
        // The value has now been taken, so an error must not claim that nothing was done.
        let (refusal, put_events) =
            self.put(transfer, objects, late_after, consistency).await.map_err(uncertain)?;
        let Some(refusal) = refusal else {
            let is_list_move = matches!(command.command, Id::Lmove | Id::Blmove | Id::Rpoplpush | Id::Brpoplpush);
            // As in Redis, a list move reports the push before the pop.
            let events =
                if is_list_move { [put_events, taken.events] } else { [taken.events, put_events] }.concat();
            return Ok((ProgramResult { events, ..taken }, true));
        };
        self.revert(transfer).await.map_err(uncertain)?;
        Ok((ProgramResult { replies: vec![refusal], ..ProgramResult::default() }, false))
    }

    /// Completes a transfer that the node which started it did not finish.
    ///
    /// # Errors
    /// Returns an error message if the call must be retried later.
    pub async fn complete_transfer(&self, intent_key: &Bytes) -> Result<(), String> {
        let complete = async {
            let found = read_majority(&*self.store, intent_key).await?;
            let Some(intent) = found.visible_ignoring_expiry().map(|intent| intent.string()) else {
                return Ok(());
            };
            let transfer = Transfer::decode(intent).map_err(|_| UNREADABLE)?;
            // A resumed transfer is always late: see `put`.
            let late_after = Instant::now();
            let (refusal, _) = self.put(&transfer, ObjectMap::new(), late_after, Consistency::default()).await?;
            match refusal {
                None => clean_up(&*self.store, &transfer).await,
                Some(_) => self.revert(&transfer).await,
            }
        };
        complete.await.map_err(|error: CommandError| error.to_string())
    }

    /// Deletes the intents and content keys that completed transfers have retained for backups.
    /// `intents` are the keys of those intents, all in one slot. The backups must have ended.
    ///
    /// # Errors
    /// Returns an error message if the call must be retried later.
    pub async fn delete_retained(&self, intents: &[Bytes]) -> Result<(), String> {
        let delete_batch = |intents: &[Bytes]| {
            let with_content = |intent: &Bytes| {
                let (_backup_number, id) = parse_retained_key(intent)?;
                let transfer = Transfer { id, ..Transfer::default() };
                Some([transfer.stored_key(intent, HiddenKey::Content), intent.clone()])
            };
            delete(&*self.store, intents.iter().filter_map(with_content).flatten().collect())
        };
        for intents in intents.chunks(DELETE_BATCH_MAX) {
            // A batch may exceed what one transaction can read, so fall back to deleting one transfer at a time.
            if delete_batch(intents).await.is_err() {
                for intent in intents.chunks(1) {
                    delete_batch(intent).await.map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(())
    }

    async fn execute_step(
        &self,
        transfer: &Transfer,
        step: Step,
        protocol: u32,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<ProgramResult, CommandError> {
        let transfer = Transfer { step: step.into(), ..transfer.clone() };
        let returns_events = self.store.broker().events.has_subscribers();
        let options = RunOptions { protocol, returns_events, ..RunOptions::default() };
        // Below data level 4, the slot's leader may run a release that cannot execute steps. Execute the step on this node instead,
        // and retry it on conflicts.
        if self.store.level() < DATA_LEVEL_4 {
            return self.run_step(transfer, options, keys, consistency).await;
        }
        ProgramResult::parse(
            self.store.transact(keys, Program::Transfer(transfer, options).encode(), consistency).await?,
        )
    }

    /// Executes the Put step. Returns the encoded reply if the target refused the value, and the target's keyspace events.
    ///
    /// A Put is *late* if it runs after `late_after`. By that time, the client may have timed out and written the target key itself.
    /// A late Put that moves a whole key is therefore refused if the target has changed since the transfer started.
    async fn put(
        &self,
        transfer: &Transfer,
        mut objects: ObjectMap,
        late_after: Instant,
        consistency: Consistency,
    ) -> Result<(Option<Bytes>, Vec<KeyEvent>), CommandError> {
        let command = transfer.parse_command()?;
        let source = command.source();
        let target = command.target();
        // `stored_key` returns the transfer's hidden key of a given kind, in the slot of the given key.
        let keys = vec![transfer.stored_key(&target, HiddenKey::Mark), target];
        let [content, intent] =
            [HiddenKey::Content, HiddenKey::Intent].map(|kind| transfer.stored_key(&source, kind));
        let mut keys_to_read = vec![content.clone(), intent.clone()];
        // Empty unless the Put step must refuse the value with this reply.
        let mut refusal = Bytes::new();
        for _ in 0..ATTEMPTS_MAX {
            keys_to_read.iter().for_each(|key| drop(objects.remove(key)));
            let read_bytes: usize = objects.values().map(Object::encoded_len).sum();
            let put =
                match self.read_all(keys_to_read.clone(), READ_SET_BYTES_MAX.saturating_sub(read_bytes)).await {
                    Ok(found) => {
                        objects.extend(found);
                        // If the intent is gone, the transfer has finished, and any content is retained only for a backup. Treat the
                        // content as absent. Otherwise, once the mark is garbage-collected, Put would write the value again.
                        if objects.remove(&intent).is_some_and(|intent| intent.visible_ignoring_expiry().is_none())
                        {
                            objects.insert(content.clone(), Object::default());
                        }
                        let moved_objects =
                            objects.iter().map(|(key, object)| ObjectWrite::new(key, object)).collect();
                        // A start time of 0 tells the Put step that it is late, regardless of clocks.
                        let started_ms = if Instant::now() < late_after { transfer.started_ms } else { 0 };
                        let transfer =
                            Transfer { moved_objects, started_ms, refusal: refusal.clone(), ..transfer.clone() };
                        self.execute_step(&transfer, Step::Put, RESP2, keys.clone(), consistency).await
                    }
                    Err(error) => Err(error.into()),
                };
            match put {
                Ok(ProgramResult { replies, other_slot_keys, events, .. }) if other_slot_keys.is_empty() => {
                    return Ok((replies.into_iter().next().filter(|reply| !is_success(reply)), events));
                }
                // The step needs pages of the source slot that were not sent, or that have changed since they were read.
                Ok(ProgramResult { other_slot_keys, .. }) => {
                    keys_to_read = other_slot_keys.into_iter().filter(|key| slot(key) == slot(&source)).collect();
                }
                // The value is too large. Run Put again without the value, so that the mark records the refusal.
                Err(error) if error.program_failure() == ProgramFailure::OverLimit => {
                    refusal = Reply::from(error).encoded(Protocol::Resp2);
                    keys_to_read.clear();
                    objects.clear();
                }
                Err(error) => return Err(error),
            }
        }
        Err(CommandError::Contended)
    }

    /// Returns a value to its source key after the target has refused it.
    async fn revert(&self, transfer: &Transfer) -> Result<(), CommandError> {
        let command = transfer.parse_command()?;
        let source = command.source();
        let keys = transfer.source_slot_keys(&source);
        let answer = self.execute_step(transfer, Step::Revert, RESP2, keys, Consistency::default()).await?;
        // The reply is normally null, which `is_success` rejects. If the source key cannot take the value back, the step stores the
        // value under a new key, and replies with a bulk string. The second line of that reply is the name of the new key.
        if let Some(reply) = answer.replies.first().filter(|reply| is_success(reply)) {
            let key = String::from_utf8_lossy(&source);
            let reply = String::from_utf8_lossy(reply);
            tracing::warn!(%key, name = reply.lines().nth(1), "cannot return moved data to its source key");
        }
        delete(&*self.store, vec![transfer.stored_key(&command.target(), HiddenKey::Mark)]).await
    }
}

/// Deletes the hidden keys of a completed transfer. While a backup is running, keeps the content and a copy of the intent, because
/// the backup may have read the target slot before the value arrived there.
async fn clean_up(store: &dyn KeyValue, transfer: &Transfer) -> Result<(), CommandError> {
    let command = transfer.parse_command()?;
    let source = command.source();
    let deletion = |kind| ObjectWrite::new(&transfer.stored_key(&source, kind), &Object::default());
    let delete_or_retain = match BackupRegistry::newest(store).await? {
        // No backup is running. A later backup will find the value under its new key.
        None => deletion(HiddenKey::Content),
        Some(backup_number) => {
            let name =
                [&backup_number.to_be_bytes()[..], &transfer.id.to_be_bytes(), &[HiddenKey::Retained as u8]]
                    .concat();
            let payload = Payload::Bytes(pack_string(transfer.encode_to_vec().into()));
            let intent = Value {
                timestamp: Hlc::from_wall(store.now_ms()),
                expires_at_ms: None,
                payload,
                is_overwrite: false,
            };
            let key = Database::TRANSFERS.stored_key(&key_in_slot(slot(&source), &name));
            ObjectWrite::new(&key, &Object::default().overwrite(placeholder_actor(), intent))
        }
    };
    write_atomically(store, vec![delete_or_retain, deletion(HiddenKey::Intent)]).await?;
    delete(store, vec![transfer.stored_key(&command.target(), HiddenKey::Mark)]).await
}

/// Atomically deletes keys of one slot.
async fn delete(store: &dyn KeyValue, keys: Vec<Bytes>) -> Result<(), CommandError> {
    write_atomically(store, keys.iter().map(|key| ObjectWrite::new(key, &Object::default())).collect()).await
}

/// Atomically writes keys of one slot.
async fn write_atomically(store: &dyn KeyValue, writes: Vec<ObjectWrite>) -> Result<(), CommandError> {
    let keys = writes.iter().map(|write| write.key.clone()).collect();
    let program = Program::Writes(Writes { writes, ..Writes::default() });
    ProgramResult::parse(store.transact(keys, program.encode(), Consistency::default()).await?).map(drop)
}
