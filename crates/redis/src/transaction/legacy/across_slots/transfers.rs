//! Drives a [transfer](crate::transaction::legacy::transfer) through its steps, on the node that received the command or on one
//! that finds its note later.

use super::{AcrossSlots, ByKey};
use crate::broker::events::KeyEvent;
use crate::catalogue::table::Id;
use crate::collections::{in_slot, is_page};
use crate::commands::store::{ATTEMPTS_MAX, read_strictly};
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::store::{Consistency, HELD_BYTES_MAX, KeyValue, RequestError, placeholder_actor};
use crate::transaction::legacy::backups::Backups;
use crate::transaction::legacy::transfer::{Hidden, LATE_MS, UNREADABLE, did_something, kept, uncertain};
use crate::transaction::messages::{Answer, Placed, Program, Step, Transfer};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Payload, Value, stored_string};
use dynamo::ring::LEVEL_NOTES;
use dynamo::token::slot;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of transfers whose retained data is deleted in one transaction.
const FORGOTTEN_MAX: usize = 128;

impl AcrossSlots {
    /// Executes a transfer to another slot. `objects` are the values that were read by a dry run of the command.
    pub(super) async fn transfer(
        self: &Arc<Self>,
        transfer: Transfer,
        protocol: u32,
        consistency: Consistency,
        objects: ByKey,
    ) -> Result<Answer, CommandError> {
        let target = objects.get(&transfer.moved()?.target());
        let Hlc(target_written) = target.and_then(Object::max_timestamp).unwrap_or_default();
        let was_target_there = target.is_some_and(|target| target.visible(self.store.now_ms()).is_some());
        // The semaphore is never closed, so this always yields a permit.
        let turn = self.transfers.clone().acquire_owned().await.ok();
        let (reply_tx, reply) = oneshot::channel();
        let this = self.clone();
        let transfer = Transfer { begun_ms: self.store.now_ms(), target_written, was_target_there, ..transfer };
        // Run in a separate task, so that a client that disconnects cannot interrupt the transfer.
        tokio::spawn(async move {
            let moved = this.take_and_put(&transfer, protocol, consistency, objects).await;
            let is_moved = matches!(moved, Ok((_, true)));
            let _ = reply_tx.send(moved.map(|(answer, _)| answer));
            if is_moved {
                // If this fails, the note is found later and the cleanup is retried.
                let _ = clean_up(&*this.store, &transfer).await;
            }
            drop(turn);
        });
        reply.await.unwrap_or_else(|_| Err(uncertain("this node is shutting down")))
    }

    /// Executes the Take and Put steps. Returns the reply to the client, and whether anything was moved.
    async fn take_and_put(
        &self,
        transfer: &Transfer,
        protocol: u32,
        consistency: Consistency,
        mut objects: ByKey,
    ) -> Result<(Answer, bool), CommandError> {
        let moved = transfer.moved()?;
        let (source, late_from) = (moved.source(), Instant::now() + Duration::from_millis(LATE_MS));
        let taken =
            self.step(transfer, Step::Take, protocol, transfer.keys_taken_from(&source), consistency).await?;
        if !taken.replies.first().is_some_and(did_something) {
            return Ok((taken, false));
        }
        // Reuse the pages that were already read, because most of them are unchanged.
        objects.retain(|key, _| is_page(key) && slot(key) == slot(&source));
        // The value has now been taken, so an error must not claim that nothing was done.
        let (refusal, put) = self.put(transfer, objects, late_from, consistency).await.map_err(uncertain)?;
        let Some(refusal) = refusal else {
            let pushes = matches!(moved.command, Id::Lmove | Id::Blmove | Id::Rpoplpush | Id::Brpoplpush);
            let events = if pushes { [put, taken.events] } else { [taken.events, put] }.concat();
            return Ok((Answer { events, ..taken }, true));
        };
        self.give_back(transfer).await.map_err(uncertain)?;
        Ok((Answer { replies: vec![refusal], ..Answer::default() }, false))
    }

    /// Completes a transfer that its node did not finish. `note` is the key of the transfer's note.
    ///
    /// # Errors
    /// Returns an error message if the call must be retried later.
    pub async fn end_transfer(&self, note: &Bytes) -> Result<(), String> {
        let end = async {
            let found = read_strictly(&*self.store, note).await?;
            let Some(note) = found.visible(0).map(|note| note.string()) else { return Ok(()) };
            let transfer = Transfer::decode(note).map_err(|_| UNREADABLE)?;
            match self.put(&transfer, ByKey::new(), Instant::now(), Consistency::default()).await?.0 {
                None => clean_up(&*self.store, &transfer).await,
                Some(_) => self.give_back(&transfer).await,
            }
        };
        end.await.map_err(|error: CommandError| error.to_string())
    }

    /// Deletes the data [retained for backups](crate::kept_for_backup) in one slot, given the keys of its notes. Those backups
    /// must have ended.
    ///
    /// # Errors
    /// Returns an error message if the call must be retried later.
    pub async fn forget_kept(&self, notes: &[Bytes]) -> Result<(), String> {
        let forget = |notes: &[Bytes]| {
            let with_content = |note: &Bytes| {
                let transfer = Transfer { id: kept(note)?.1, ..Transfer::default() };
                Some([transfer.stored(note, Hidden::Content), note.clone()])
            };
            delete(&*self.store, notes.iter().filter_map(with_content).flatten().collect())
        };
        for notes in notes.chunks(FORGOTTEN_MAX) {
            // Together they may exceed what one transaction can read, so fall back to deleting them one by one.
            if forget(notes).await.is_err() {
                for note in notes.chunks(1) {
                    forget(note).await.map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(())
    }

    async fn step(
        &self,
        transfer: &Transfer,
        step: Step,
        protocol: u32,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<Answer, CommandError> {
        let transfer = Some(Transfer { step: step.into(), ..transfer.clone() });
        let tells_events = self.store.broker().events.is_any();
        let program = Program { protocol, transfer, tells_events, ..Program::default() };
        // Nodes of earlier releases cannot execute the steps. They then run on this node, and are retried on conflicts.
        if self.store.level() < LEVEL_NOTES {
            return self.run_step(program, keys, consistency).await;
        }
        Answer::read(self.store.transact(keys, program.encode_to_vec().into(), consistency).await?)
    }

    /// Writes the taken value to its destination. Returns the encoded reply if it was refused, and the destination's keyspace
    /// events. `late_from` is the time after which the client may have timed out.
    async fn put(
        &self,
        transfer: &Transfer,
        mut objects: ByKey,
        late_from: Instant,
        consistency: Consistency,
    ) -> Result<(Option<Bytes>, Vec<KeyEvent>), CommandError> {
        let moved = transfer.moved()?;
        let (source, target) = (moved.source(), moved.target());
        let keys = vec![transfer.stored(&target, Hidden::Mark), target];
        let [content, note] = [Hidden::Content, Hidden::Note].map(|what| transfer.stored(&source, what));
        let mut wanted = vec![content.clone(), note.clone()];
        let mut refusal = Bytes::new();
        for _ in 0..ATTEMPTS_MAX {
            wanted.iter().for_each(|key| drop(objects.remove(key)));
            let held: usize = objects.values().map(Object::encoded_len).sum();
            let put = match self.read_all(wanted.clone(), HELD_BYTES_MAX.saturating_sub(held)).await {
                Ok(found) => {
                    objects.extend(found);
                    // Without a note, the content is retained only for a backup. It has already arrived, possibly so long ago
                    // that its mark has been garbage-collected, so it must not be written again.
                    if objects.remove(&note).is_some_and(|note| note.visible(0).is_none()) {
                        objects.insert(content.clone(), Object::default());
                    }
                    let given = objects.iter().map(|(key, object)| Placed::new(key, object)).collect();
                    let begun_ms = if Instant::now() < late_from { transfer.begun_ms } else { 0 };
                    let transfer = Transfer { given, begun_ms, refusal: refusal.clone(), ..transfer.clone() };
                    self.step(&transfer, Step::Put, 2, keys.clone(), consistency).await
                }
                Err(error) => Err(error.into()),
            };
            match put {
                Ok(Answer { replies, elsewhere, events, .. }) if elsewhere.is_empty() => {
                    return Ok((replies.into_iter().next().filter(|reply| !did_something(reply)), events));
                }
                // Some pages are missing, or have changed since they were read.
                Ok(Answer { elsewhere, .. }) => {
                    wanted = elsewhere.into_iter().filter(|key| slot(key) == slot(&source)).collect();
                }
                // The value is too large. The refusal must also be decided by a Put step, which records it in the mark.
                Err(error @ (CommandError::Text(_) | CommandError::Request(RequestError::Invalid(_)))) => {
                    refusal = Reply::from(error).encoded(Protocol::Resp2);
                    wanted.clear();
                    objects.clear();
                }
                Err(error) => return Err(error),
            }
        }
        Err(CommandError::Contended)
    }

    /// Returns a value to its source after the destination has refused it.
    async fn give_back(&self, transfer: &Transfer) -> Result<(), CommandError> {
        let moved = transfer.moved()?;
        let source = moved.source();
        let keys = transfer.keys_taken_from(&source);
        let answer = self.step(transfer, Step::GiveBack, 2, keys, Consistency::default()).await?;
        if let Some(name) = answer.replies.first().filter(|reply| did_something(reply)) {
            let (key, name) = (String::from_utf8_lossy(&source), String::from_utf8_lossy(name));
            tracing::warn!(%key, name = name.lines().nth(1), "cannot return moved data to its source key");
        }
        delete(&*self.store, vec![transfer.stored(&moved.target(), Hidden::Mark)]).await
    }
}

/// Deletes the hidden keys of a completed transfer, except for the data that a running backup needs.
async fn clean_up(store: &dyn KeyValue, transfer: &Transfer) -> Result<(), CommandError> {
    let moved = transfer.moved()?;
    let source = moved.source();
    let deleted = |what| Placed::new(&transfer.stored(&source, what), &Object::default());
    // A backup that has not started yet will find the value under its new key.
    let content = match Backups::newest(store).await? {
        None => deleted(Hidden::Content),
        Some(backup) => {
            let name = [&backup.to_be_bytes()[..], &transfer.id.to_be_bytes(), &[Hidden::Kept as u8]].concat();
            let payload = Payload::Bytes(stored_string(transfer.encode_to_vec().into()));
            let note = Value { timestamp: Hlc::from_wall(store.now_ms()), expires_at_ms: None, payload };
            let key = Database::OF_TRANSFERS.stored(&in_slot(slot(&source), &name));
            Placed::new(&key, &Object::default().overwrite(placeholder_actor(), note))
        }
    };
    place(store, vec![content, deleted(Hidden::Note)]).await?;
    delete(store, vec![transfer.stored(&moved.target(), Hidden::Mark)]).await
}

/// Atomically deletes keys of one slot.
async fn delete(store: &dyn KeyValue, keys: Vec<Bytes>) -> Result<(), CommandError> {
    place(store, keys.iter().map(|key| Placed::new(key, &Object::default())).collect()).await
}

/// Atomically writes keys of one slot.
async fn place(store: &dyn KeyValue, placed: Vec<Placed>) -> Result<(), CommandError> {
    let keys = placed.iter().map(|placed| placed.key.clone()).collect();
    let program = Program { placed, ..Program::default() };
    Answer::read(store.transact(keys, program.encode_to_vec().into(), Consistency::default()).await?).map(drop)
}
