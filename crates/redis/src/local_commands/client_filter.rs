//! The connection filter of `CLIENT LIST` and `CLIENT KILL`.

use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::state::clients::Client;
use bytes::Bytes;

/// Conditions that a connection must meet. A condition that is `None` matches any connection. The exception is `skip_me`, for
/// which `None` means the command's default.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientFilter {
    ids: Option<Vec<u64>>,
    address: Option<Bytes>,
    local_address: Option<Bytes>,
    user: Option<Bytes>,
    kind: Option<&'static str>,
    age_seconds_min: Option<u64>,
    skip_me: Option<bool>,
}

/// A value of the option `SKIPME`: whether the calling connection is excluded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SkipMe {
    Yes,
    No,
}

impl ClientFilter {
    /// Parses `[ID id …] [TYPE type] [USER name] [ADDR address] [LADDR address] [MAXAGE seconds] [SKIPME YES|NO]`.
    ///
    /// # Errors
    /// Fails with Redis's error text if an option is invalid. `invalid_id_error` is the text for an invalid ID.
    pub(crate) fn parse(mut options: &[Bytes], invalid_id_error: &'static str) -> Result<Self, CommandError> {
        let mut filter = Self::default();
        while let [option, value, rest @ ..] = options {
            options = rest;
            match option.to_ascii_lowercase().as_slice() {
                b"id" => {
                    let further_id_count = rest.iter().take_while(|value| integer(value).is_some()).count();
                    let (ids, rest) = rest.split_at(further_id_count);
                    options = rest;
                    for id in std::iter::once(value).chain(ids) {
                        let id = integer(id).and_then(|id| u64::try_from(id).ok()).filter(|&id| id > 0);
                        filter.ids.get_or_insert_default().push(id.ok_or(CommandError::Fixed(invalid_id_error))?);
                    }
                }
                b"type" => filter.kind = Some(parse_client_type(value)?),
                b"user" => filter.user = Some(value.clone()),
                b"addr" => filter.address = Some(value.clone()),
                b"laddr" => filter.local_address = Some(value.clone()),
                b"maxage" => filter.age_seconds_min = Some(parse_age(value)?),
                b"skipme" => match value.to_ascii_lowercase().as_slice() {
                    b"yes" => filter.skip_me = Some(true),
                    b"no" => filter.skip_me = Some(false),
                    _ => return Err(CommandError::Syntax),
                },
                _ => return Err(CommandError::Syntax),
            }
        }
        if options.is_empty() { Ok(filter) } else { Err(CommandError::Syntax) }
    }

    /// Returns a filter for the connection from this address. Used by `CLIENT KILL address`, the syntax of Redis before 2.8.
    pub(crate) fn for_address(address: &Bytes) -> Self {
        Self { address: Some(address.clone()), skip_me: Some(false), ..Self::default() }
    }

    /// Whether the filter selects connections by their IDs.
    pub(crate) fn has_ids(&self) -> bool {
        self.ids.is_some()
    }

    /// Returns the user name that the filter selects, if any.
    pub(crate) fn user(&self) -> Option<&Bytes> {
        self.user.as_ref()
    }

    /// Whether a connection matches. `caller_id` is the ID of the calling connection, and `skip_me_default` is the default for
    /// `SKIPME`.
    pub(crate) fn matches(&self, client: &Client, caller_id: u64, skip_me_default: SkipMe, now_ms: u64) -> bool {
        let field_matches =
            |wanted: &Option<Bytes>, text: &str| wanted.as_ref().is_none_or(|wanted| wanted == text.as_bytes());
        let skipped = client.id == caller_id && self.skip_me.unwrap_or(skip_me_default == SkipMe::Yes);
        let age_seconds = now_ms.saturating_sub(client.since_ms) / 1000;
        !skipped
            && self
                .kind
                .is_none_or(|kind| kind == if client.summary.lock().is_subscribed() { "pubsub" } else { "normal" })
            && self.ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
            && self.age_seconds_min.is_none_or(|minimum| age_seconds >= minimum)
            && field_matches(&self.user, client.user().as_ref().map_or("", |user| &user.name))
            && field_matches(&self.address, &client.address())
            && field_matches(&self.local_address, &client.local_address())
    }
}

fn parse_client_type(name: &Bytes) -> Result<&'static str, CommandError> {
    let kinds = ["normal", "pubsub", "master", "primary", "replica", "slave"];
    let known = kinds.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.as_bytes()));
    known.ok_or_else(|| CommandError::Other(format!("ERR Unknown client type '{}'", excerpt(Some(name)))))
}

fn parse_age(seconds: &Bytes) -> Result<u64, CommandError> {
    let seconds = integer(seconds).ok_or(CommandError::Fixed("ERR maxage is not an integer or out of range"))?;
    let seconds = u64::try_from(seconds).ok().filter(|&seconds| seconds > 0);
    seconds.ok_or(CommandError::Fixed("ERR maxage should be greater than 0"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::Endpoints;
    use crate::clients::connection_limiter::ConnectionLimiter;
    use crate::config::RedisSettings;
    use crate::state::clients::Clients;
    use crate::users::acl::Acl;
    use std::sync::Arc;

    fn parse(line: &str) -> Result<ClientFilter, CommandError> {
        let words: Vec<Bytes> = line.split_whitespace().map(|word| Bytes::from(word.to_owned())).collect();
        ClientFilter::parse(&words, "ERR no id")
    }

    #[test]
    fn filter_selects_matching_connections() {
        let clients = Arc::new(Clients::default());
        let endpoints =
            Endpoints { remote: Some(([10, 0, 0, 7], 4000).into()), local: Some(([10, 0, 0, 1], 6379).into()) };
        let limiter = ConnectionLimiter::new(2);
        let (connected_ms, now_ms) = (1000, 5000);
        let register = |endpoints| clients.register(endpoints, limiter.try_acquire().unwrap().0, connected_ms);
        let (registration, _other) = (register(endpoints), register(Endpoints::default()));
        let client = &registration.client;
        // The first client gets ID 1. It is also the caller.
        let caller_id = 1;
        let users = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(users.path(), "user app on nopass").unwrap();
        let settings = RedisSettings { acl_file: Some(users.path().to_owned()), ..RedisSettings::default() };
        let (password, remote_address) = (b"", None);
        client.log_in(Acl::open(&settings).authenticate(b"app", password, remote_address).ok());
        // The defaults of `SKIPME` in `CLIENT LIST` and `CLIENT KILL`.
        let (list_skips_me, kill_skips_me) = (SkipMe::No, SkipMe::Yes);
        for (line, included) in [
            ("", true),
            ("ID 1", true),
            ("id 2 1 USER app", true),
            ("ID 2", false),
            ("USER app ADDR 10.0.0.7:4000", true),
            ("USER default", false),
            ("ADDR 10.0.0.7:4001", false),
            ("LADDR 10.0.0.1:6379", true),
            ("TYPE normal", true),
            ("TYPE pubsub", false),
            ("MAXAGE 4", true),
            ("MAXAGE 5", false),
            ("SKIPME yes", false),
            ("SKIPME no", true),
        ] {
            assert_eq!(parse(line).unwrap().matches(client, caller_id, list_skips_me, now_ms), included, "{line}");
        }
        assert!(
            !parse("").unwrap().matches(client, caller_id, kill_skips_me, now_ms),
            "by default a client does not kill itself"
        );
    }

    #[test]
    fn invalid_filters_are_rejected() {
        for line in ["ID", "ID 0", "ID x", "TYPE wrong", "MAXAGE 0", "MAXAGE x", "SKIPME maybe", "BLAH 1", "ADDR"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
