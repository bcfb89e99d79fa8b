//! Decides which requests may execute on another connection than the session's own.

use super::timeout::split_arguments;
use super::{Session, SetupRequest, is_fast};
use annulus_redis::protocol::encode_request;
use annulus_redis::{Access, Id, Spec, slot};
use std::sync::Arc;

/// Longer pipelines stay on the session's connection, where the node batches their reads.
const READS_MAX: usize = 16;

/// A request that reads one key.
pub struct Read {
    pub slot: u16,
    pub request: Vec<u8>,
}

/// The state of a connection on which the reply to a command depends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingSettings {
    pub user: Option<Arc<str>>,
    /// The requests that select the protocol and the database.
    pub setup_requests: Arc<[u8]>,
}

impl Session {
    /// Returns the requests in `bytes` if they may be routed: they are all reads, and no earlier request or open transaction has to
    /// precede them. Call it before recording them. `user` is the user as which the sidecar has authenticated the connection.
    pub fn routable_reads(
        &self,
        mut bytes: &[u8],
        user: Option<&Arc<str>>,
    ) -> Option<(RoutingSettings, Vec<Read>)> {
        let settings = self.settings_if_routable(user)?;
        let mut reads = Vec::new();
        while !bytes.is_empty() {
            let arguments = split_arguments(bytes).filter(|_| reads.len() < READS_MAX)?;
            Spec::find(arguments.first()?).filter(|spec| spec.is_single_key_read())?;
            // Route a request only if encoding it again gives the same bytes. A malformed request might get no
            // reply or several, and so misalign the replies of other applications.
            let request = encode_request(&arguments);
            bytes = bytes.strip_prefix(request.as_slice())?;
            reads.push(Read { slot: slot(arguments.get(1)?), request });
        }
        Some((settings, reads))
    }

    /// Like [`Session::routable_reads`], for exactly one write that does not block. Returns the slot of the
    /// write's first argument, which is the key in nearly all such commands. A wrong slot is harmless, because any
    /// node serves any key.
    pub fn routable_write(&self, bytes: &[u8], user: Option<&Arc<str>>) -> Option<(RoutingSettings, u16)> {
        let settings = self.settings_if_routable(user)?;
        let arguments = split_arguments(bytes)?;
        Spec::find(arguments.first()?).filter(|spec| spec.access == Access::Write && is_fast(spec))?;
        (encode_request(&arguments) == bytes).then_some((settings, slot(arguments.get(1)?)))
    }

    fn settings_if_routable(&self, user: Option<&Arc<str>>) -> Option<RoutingSettings> {
        let settings = self.routing_settings.as_ref()?;
        let is_other_user = settings.user.is_some() && settings.user.as_ref() != user;
        let is_in_transaction = self.transaction.is_some_and(|(_, end)| end.is_none());
        (self.is_idle() && !is_other_user && !is_in_transaction)
            .then(|| RoutingSettings { user: user.cloned(), setup_requests: settings.setup_requests.clone() })
    }
}

impl RoutingSettings {
    /// Returns the settings after these requests, or `None` if commands must stay on their connection, as with custom quorums.
    pub(super) fn after(requests: &[SetupRequest]) -> Option<Self> {
        let mut user = None;
        let mut hello = Vec::new();
        let mut select = Vec::new();
        for setup in requests {
            let arguments = split_arguments(&setup.request)?;
            match (Spec::find(arguments.first()?)?.id, &arguments[1..]) {
                (Id::Auth, [_password]) => user = Some(&b"default"[..]),
                (Id::Auth, [name, _password]) => user = Some(*name),
                (Id::Hello, [version, options @ ..]) => {
                    hello = if *version == b"2" { Vec::new() } else { encode_request(&[&b"HELLO"[..], version]) };
                    match options {
                        [option, name, _] | [option, name, _, _, _] if option.eq_ignore_ascii_case(b"auth") => {
                            user = Some(*name)
                        }
                        _ if setup.is_login() => return None,
                        _ => {}
                    }
                }
                (Id::Select, [b"0"]) => select.clear(),
                (Id::Select, [database]) => select = encode_request(&[&b"SELECT"[..], database]),
                (Id::Client, [subcommand, ..]) if !subcommand.eq_ignore_ascii_case(b"no-touch") => {}
                _ => return None,
            }
        }
        let user = user.map(std::str::from_utf8).transpose().ok()?.map(Arc::from);
        Some(Self { user, setup_requests: [hello, select].concat().into() })
    }
}
