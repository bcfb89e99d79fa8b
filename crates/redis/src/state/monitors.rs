//! Implements MONITOR: each command that a client sends to this node is shown to the *monitors*, the connections that sent MONITOR.

use super::clients::Client;
use crate::broker::{Delivery, Mailbox, Message};
use crate::catalogue::categories::categories;
use crate::catalogue::subcommands;
use crate::catalogue::table::{Id, Spec};
use crate::database::Database;
use bytes::Bytes;
use parking_lot::RwLock;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Maximum number of bytes of a command's arguments in one line.
const SHOWN_BYTES_MAX: usize = 16 << 10;

/// The connections that have sent MONITOR.
#[derive(Debug, Default)]
pub(crate) struct Monitors {
    /// Whether there are any monitors. If not, reading this flag is the only cost per command.
    is_active: AtomicBool,
    /// Each monitor's queue of outgoing pub/sub messages, which also carries the MONITOR output.
    mailboxes: RwLock<Vec<Arc<Mailbox>>>,
}

impl Monitors {
    /// Starts showing commands to a connection.
    pub(crate) fn add(&self, client: &Client) {
        let mut mailboxes = self.mailboxes.write();
        mailboxes.retain(|mailbox| !Arc::ptr_eq(mailbox, &client.mailbox));
        mailboxes.push(client.mailbox.clone());
        self.is_active.store(true, Relaxed);
    }

    /// Stops showing commands to a connection.
    pub(crate) fn remove(&self, client: &Client) {
        let mut mailboxes = self.mailboxes.write();
        mailboxes.retain(|mailbox| !Arc::ptr_eq(mailbox, &client.mailbox));
        self.is_active.store(!mailboxes.is_empty(), Relaxed);
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    /// Shows a command to all monitors. As in Redis, administrative commands are omitted.
    pub(crate) fn broadcast(
        &self,
        now_ms: u64,
        database: Database,
        client: &Client,
        spec: &Spec,
        arguments: &[Bytes],
    ) {
        let subcommand = arguments.get(1).and_then(|word| subcommands::find(spec.name, word));
        if categories(spec, subcommand.map(|(_, name)| name)).contains(&"admin") {
            return;
        }
        let seconds = now_ms / 1000;
        let micros = now_ms % 1000 * 1000;
        let mut line = format!("{seconds}.{micros:06} [{} {}]", database.number(), client.address());
        let mut bytes_left = SHOWN_BYTES_MAX;
        for (index, argument) in arguments.iter().enumerate() {
            let is_secret = (spec.id == Id::Auth && index > 0) || (spec.id == Id::Hello && index > 1);
            let argument: &[u8] = if is_secret { b"(redacted)" } else { argument };
            quote(&argument[..argument.len().min(bytes_left)], &mut line);
            let Some(left) = bytes_left.checked_sub(argument.len() + 1) else {
                line.push_str(" ...");
                break;
            };
            bytes_left = left;
        }
        // `sharded` together with a pattern marks the message as MONITOR output: see `is_monitor_line`.
        let message = Message { sharded: true, ..Message::from_server(Bytes::new(), line.into()) };
        let delivery = Delivery { message, pattern: Some(Bytes::new()) };
        self.mailboxes.read().iter().for_each(|mailbox| mailbox.put(delivery.clone()));
    }
}

/// Whether a delivery is a line of MONITOR output. Such a line is marked as sharded and also has a pattern. No published message
/// has both, because sharded pub/sub (`SSUBSCRIBE`) has no patterns.
pub(crate) fn is_monitor_line(delivery: &Delivery) -> bool {
    delivery.message.sharded && delivery.pattern.is_some()
}

/// Appends a space and the argument in double quotes, escaped as redis-cli does.
fn quote(argument: &[u8], line: &mut String) {
    line.push_str(" \"");
    for byte in argument {
        // Writing to a string cannot fail.
        let _ = if *byte == b'\'' { line.write_char('\'') } else { write!(line, "{}", byte.escape_ascii()) };
    }
    line.push('"');
}
