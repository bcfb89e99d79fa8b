//! A Redis ACL user: its passwords, and the commands, keys, channels and databases that it may use.
//!
//! `COMMANDS` is the table of all supported commands. Each entry is a `Spec`, which describes one command.

mod channels;

pub(crate) use channels::tenant_name;

use crate::broker::tenant::Tenant;
use crate::catalogue::categories::{CATEGORIES, categories};
use crate::catalogue::keys::KeyFlags;
use crate::catalogue::sort_options::reads_other_keys;
use crate::catalogue::subcommands;
use crate::catalogue::table::{Access, COMMANDS, Id, Spec};
use crate::database::Database;
use crate::glob;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::store::Viewer;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::sync::{Arc, LazyLock};

/// SHA-256 of a password.
pub(crate) type PasswordHash = [u8; 32];

/// Hashes a password.
pub(crate) fn hash(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

/// A user and its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The login name.
    pub(crate) name: String,
    enabled: bool,
    /// Whether any password is accepted (`nopass`).
    any_password: bool,
    passwords: Vec<PasswordHash>,
    /// The permission for each command, in the order of `COMMANDS`.
    commands: Vec<Permission>,
    keys: Vec<KeyPattern>,
    /// Patterns of the channels that the user may publish and subscribe to.
    channels: Vec<Bytes>,
    /// Bit mask of the databases that the user may use.
    pub(crate) databases: u16,
    /// Only the operator assigns users to tenants. No ACL rule does.
    pub(crate) tenant: Arc<Tenant>,
}

impl Viewer for User {
    fn may_see_key(&self, stored_key: &Bytes) -> bool {
        self.may_list_stored(stored_key)
    }

    fn may_see_clients_of(&self, user: &str) -> bool {
        let client_list = [Bytes::from_static(b"client"), Bytes::from_static(b"list")];
        user == self.name || (self.tenant.name.is_empty() && self.authorize(&client_list).is_ok())
    }
}

const ALL_DATABASES: u16 = u16::MAX >> (u16::BITS - Database::COUNT as u32);

/// The pattern that matches all keys or channels.
const MATCH_ALL: Bytes = Bytes::from_static(b"*");

/// Identifies a command or a subcommand: the command's index in `COMMANDS` and, for a subcommand, its index within that command.
type CommandIndex = (usize, Option<usize>);

/// The commands and subcommands in each of the ACL [`CATEGORIES`]. This is cached because it takes milliseconds to compute, and
/// one user may have hundreds of category rules.
static CATEGORY_MEMBERS: LazyLock<Vec<Vec<CommandIndex>>> = LazyLock::new(|| {
    let mut members = vec![Vec::new(); CATEGORIES.len()];
    for spec in COMMANDS.iter() {
        let subcommands = subcommands::all(spec.name).enumerate().map(|(index, name)| (Some(index), Some(name)));
        // `(None, None)` stands for the command itself.
        for (index, name) in [(None, None)].into_iter().chain(subcommands) {
            let own_categories = categories(spec, name);
            for (_, members) in
                CATEGORIES.iter().zip(&mut members).filter(|(category, _)| own_categories.contains(category))
            {
                members.push((spec.index(), index));
            }
        }
    }
    members
});

/// A user's permissions for one command and its subcommands.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Permission {
    /// Whether the command is allowed when no known subcommand is given.
    command: bool,
    /// Whether each subcommand is allowed, by its index.
    subcommands: Vec<bool>,
}

impl Permission {
    fn set(&mut self, allowed: bool) {
        self.command = allowed;
        self.subcommands.fill(allowed);
    }
}

/// Keys that a user may read or write.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    pattern: Bytes,
    read: bool,
    write: bool,
}

impl KeyPattern {
    fn any() -> Self {
        Self { pattern: MATCH_ALL, read: true, write: true }
    }

    /// Formats the pattern as an ACL rule.
    fn rule(&self) -> String {
        let access = match (self.read, self.write) {
            (true, true) => "",
            (true, false) => "%R",
            _ => "%W",
        };
        format!("{access}~{}", String::from_utf8_lossy(&self.pattern))
    }
}

impl User {
    /// Creates a user without any permissions.
    pub(crate) fn without_permissions(name: String) -> Self {
        let denied = |spec: &Spec| Permission {
            command: false,
            subcommands: subcommands::all(spec.name).map(|_| false).collect(),
        };
        Self {
            name,
            enabled: false,
            any_password: false,
            passwords: Vec::new(),
            commands: COMMANDS.iter().map(denied).collect(),
            keys: Vec::new(),
            channels: Vec::new(),
            databases: ALL_DATABASES,
            tenant: Arc::default(),
        }
    }

    /// Creates a `default` user that has all permissions and needs no password.
    pub(crate) fn unrestricted() -> Self {
        let mut user = Self::without_permissions(String::from("default"));
        user.enabled = true;
        user.any_password = true;
        user.keys = vec![KeyPattern::any()];
        user.channels = vec![MATCH_ALL];
        user.set_all_commands_allowed(true);
        user
    }

    /// Whether the user can log in without a password.
    pub(crate) fn needs_no_password(&self) -> bool {
        self.enabled && self.any_password
    }

    /// Whether the user is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Whether the user can log in with the password that has this hash.
    pub(crate) fn accepts(&self, password: &PasswordHash) -> bool {
        // These are hashes, so the timing of the comparison reveals nothing about the password.
        self.enabled && (self.any_password || self.passwords.contains(password))
    }

    /// Whether both users have the same commands, key patterns, channel patterns and tenant.
    pub(crate) fn has_same_rules(&self, other: &Self) -> bool {
        self.commands == other.commands
            && self.keys == other.keys
            && self.channels == other.channels
            && self.tenant.name == other.tenant.name
    }

    /// Whether both users have the same *share*: the databases and channels that other tenants leave to them.
    pub(crate) fn has_same_share(&self, other: &Self) -> bool {
        self.databases == other.databases && self.tenant.foreign_prefixes == other.tenant.foreign_prefixes
    }

    /// Whether the user has all permissions.
    pub(crate) fn has_all_permissions(&self) -> bool {
        let is_fully_allowed =
            |permission: &Permission| permission.command && permission.subcommands.iter().all(|allowed| *allowed);
        self.keys.contains(&KeyPattern::any())
            && self.channels.contains(&MATCH_ALL)
            && self.databases == ALL_DATABASES
            && self.commands.iter().all(is_fully_allowed)
    }

    /// Applies an ACL rule. Returns `None` if the rule is unknown.
    pub(crate) fn apply(&mut self, rule: &str) -> Option<()> {
        match rule.to_ascii_lowercase().as_str() {
            "on" => self.enabled = true,
            "off" => self.enabled = false,
            "nopass" => (self.any_password, self.passwords) = (true, Vec::new()),
            "resetpass" => (self.any_password, self.passwords) = (false, Vec::new()),
            "allkeys" => self.keys = vec![KeyPattern::any()],
            "resetkeys" => self.keys.clear(),
            "allcommands" => self.set_all_commands_allowed(true),
            "nocommands" => self.set_all_commands_allowed(false),
            "allchannels" => self.channels = vec![MATCH_ALL],
            "resetchannels" => self.channels.clear(),
            "alldbs" => self.databases = ALL_DATABASES,
            "resetdbs" => self.databases = 0,
            rule if let Some(numbers) = rule.strip_prefix("db=") => self.databases = parse_databases(numbers)?,
            "sanitize-payload" | "skip-sanitize-payload" | "clearselectors" => {}
            "reset" => *self = Self::without_permissions(self.name.clone()),
            _ => return self.apply_with_argument(rule),
        }
        Some(())
    }

    fn apply_with_argument(&mut self, rule: &str) -> Option<()> {
        let (kind, argument) = rule.split_at_checked(1)?;
        match kind {
            ">" => {
                self.any_password = false;
                self.passwords.push(hash(argument.as_bytes()));
            }
            "#" => {
                self.any_password = false;
                self.passwords.push(from_hex(argument)?);
            }
            "~" | "%" => {
                let (access, pattern) = rule.split_once('~')?;
                let (read, write) = match access.to_ascii_uppercase().as_str() {
                    "" | "%RW" | "%WR" => (true, true),
                    "%R" => (true, false),
                    "%W" => (false, true),
                    _ => return None,
                };
                match self.keys.iter_mut().find(|known| known.pattern == pattern.as_bytes()) {
                    Some(known) => (known.read, known.write) = (known.read || read, known.write || write),
                    None => {
                        let pattern = Bytes::copy_from_slice(pattern.as_bytes());
                        self.keys.push(KeyPattern { pattern, read, write });
                    }
                }
            }
            "&" => self.channels.push(Bytes::copy_from_slice(argument.as_bytes())),
            "+" | "-" => self.set_allowed(argument, kind == "+")?,
            _ => return None,
        }
        Some(())
    }

    fn set_all_commands_allowed(&mut self, allowed: bool) {
        self.commands.iter_mut().for_each(|permission| permission.set(allowed));
    }

    /// Applies `+target` or `-target`, where `target` is a command, `command|subcommand` or `@category`. Returns `None` if the
    /// target is unknown.
    fn set_allowed(&mut self, target: &str, allowed: bool) -> Option<()> {
        let target = target.to_ascii_lowercase();
        if target == "@all" {
            self.set_all_commands_allowed(allowed);
        } else if let Some(category) = target.strip_prefix('@') {
            self.set_category_allowed(CATEGORIES.into_iter().position(|known| known == category)?, allowed);
        } else if let Some((command, subcommand)) = target.split_once('|') {
            let spec = Spec::find(command.as_bytes())?;
            let (position, _) = subcommands::find(spec.name, subcommand.as_bytes())?;
            self.commands[spec.index()].subcommands[position] = allowed;
        } else {
            match Spec::find(target.as_bytes()) {
                Some(spec) => self.commands[spec.index()].set(allowed),
                // Accept rules for Redis commands that Annulus does not support, which are rejected anyway. `reason` returns `None`
                // for a name that Redis does not know either.
                None => unsupported::reason(target.as_bytes()).map(|_| ())?,
            }
        }
        Some(())
    }

    fn set_category_allowed(&mut self, category: usize, allowed: bool) {
        for &(command, subcommand) in &CATEGORY_MEMBERS[category] {
            let permission = &mut self.commands[command];
            match subcommand {
                None => permission.command = allowed,
                Some(subcommand) => permission.subcommands[subcommand] = allowed,
            }
        }
    }

    /// Whether the user may read this key.
    pub(crate) fn may_read(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|key_pattern| key_pattern.read && glob::matches(&key_pattern.pattern, key))
    }

    /// Whether the user may find a stored key with `SCAN`, and read it.
    #[must_use]
    pub fn may_list_stored(&self, stored_key: &Bytes) -> bool {
        self.commands[Id::Scan as usize].command && self.may_read_stored(stored_key)
    }

    /// Returns the login name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the user may read a stored key, in its database.
    pub(crate) fn may_read_stored(&self, stored_key: &Bytes) -> bool {
        let (database, key) = Database::decode_key(stored_key);
        self.may_access_database(database) && self.may_read(&key)
    }

    /// Whether the user may use a database.
    pub(crate) fn may_access_database(&self, database: Database) -> bool {
        self.databases.checked_shr(database.number().into()).is_some_and(|bits| bits & 1 == 1)
    }

    /// Whether the user may use all databases that a command touches. `selected` is the connection's current database.
    fn may_access_databases(&self, selected: Database, spec: &Spec, arguments: &[Bytes]) -> bool {
        if self.databases == ALL_DATABASES {
            return true;
        }
        let is_keyword = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        // The command itself rejects an invalid database number.
        let may_use_number = |number: &Bytes| {
            integer(number).and_then(Database::from_number).is_none_or(|named| self.may_access_database(named))
        };
        let arguments_from = |index: usize| arguments.get(index..).unwrap_or_default();
        let uses_selected = match spec.id {
            Id::Flushall => return false,
            Id::Select => return arguments_from(1).iter().all(may_use_number),
            Id::Move if !arguments_from(2).iter().all(may_use_number) => return false,
            Id::Copy
                if arguments_from(3)
                    .windows(2)
                    .any(|pair| is_keyword(&pair[0], "db") && !may_use_number(&pair[1])) =>
            {
                return false;
            }
            Id::Cluster => arguments_from(1)
                .first()
                .is_some_and(|word| is_keyword(word, "countkeysinslot") || is_keyword(word, "getkeysinslot")),
            // Only some subcommands of `ANNULUS` take a key.
            Id::Annulus => spec.keys_of(arguments).next().is_some(),
            // `Access::All` marks commands that access keys without naming them.
            _ => spec.access == Access::All || !spec.keys.is_empty(),
        };
        !uses_selected || self.may_access_database(selected)
    }

    /// Whether the user may see the commands of all clients. This requires MONITOR, and read access to all databases, keys and
    /// channels.
    pub(crate) fn may_monitor(&self) -> bool {
        let reads_all = self.keys.iter().any(|keys| keys.read && keys.pattern == MATCH_ALL);
        self.commands[Id::Monitor as usize].command
            && reads_all
            && self.channels.contains(&MATCH_ALL)
            && self.databases == ALL_DATABASES
    }

    /// Checks that the user may execute a command. For front ends other than RESP, which use database 0.
    ///
    /// # Errors
    /// Fails with the error text if the command is unknown or not permitted.
    pub fn authorize(&self, command: &[Bytes]) -> Result<(), String> {
        self.authorize_in(Database::default(), command)
    }

    /// Checks that the user may execute `ANNULUS WHERE key` in one of its databases. A key has the same replicas in all of them.
    ///
    /// # Errors
    /// Fails with the error text if the command or the key is not permitted.
    pub fn authorize_locating(&self, key: Bytes) -> Result<(), String> {
        let database = Database::of_clients().find(|&database| self.may_access_database(database));
        self.authorize_in(database.unwrap_or_default(), &["annulus".into(), "where".into(), key])
    }

    fn authorize_in(&self, database: Database, command: &[Bytes]) -> Result<(), String> {
        let found = command.first().and_then(|name| Spec::find(name));
        let spec = found.ok_or_else(|| CommandError::unknown_command(command).to_string())?;
        self.permits(database, spec, command).map_err(|error| error.to_string())
    }

    /// Checks that the user may execute a command on the keys and channels in its arguments, in database `selected`.
    pub(crate) fn permits(
        &self,
        selected: Database,
        spec: &Spec,
        arguments: &[Bytes],
    ) -> Result<(), CommandError> {
        let permission = &self.commands[spec.index()];
        let word = arguments.get(1).filter(|_| !permission.subcommands.is_empty());
        let subcommand = word.and_then(|word| subcommands::find(spec.name, word));
        if !subcommand.map_or(permission.command, |(position, _)| permission.subcommands[position]) {
            let name = spec.name;
            let command = subcommand.map_or_else(|| name.to_owned(), |(_, word)| format!("{name}|{word}"));
            return Err(CommandError::Other(format!(
                "NOPERM User {} has no permissions to run the '{command}' command",
                self.name
            )));
        }
        if let Some(id) =
            subcommand.and_then(|(_, word)| COMMANDS[spec.index()].with_subcommand(word.as_bytes()).equivalent())
        {
            let no_keys = [];
            self.permits(selected, &COMMANDS[id as usize], &no_keys)?;
        }
        if !self.may_access_databases(selected, spec, arguments) {
            return Err(CommandError::Fixed("NOPERM No permissions to access database"));
        }
        if !self.may_use_channels(spec, arguments) {
            return Err(CommandError::Fixed("NOPERM No permissions to access a channel"));
        }
        if self.keys.contains(&KeyPattern::any()) {
            return Ok(());
        }
        if matches!(spec.id, Id::Sort | Id::SortRo) && reads_other_keys(arguments) {
            return Err(CommandError::Fixed(
                "ERR BY/GET option of SORT denied due to insufficient ACL permissions: the user needs read and write access to all keys (~*)",
            ));
        }
        let permitted = |(key, flags): (&Bytes, KeyFlags)| {
            // These are the flags of Redis's key specifications, in which `access` means that the command reads the value.
            let reads = flags.contains(&"access");
            let writes = flags.iter().any(|flag| matches!(*flag, "insert" | "update" | "delete"));
            // As in Redis, a single pattern has to grant all the permissions that the access needs.
            let grants = |key_pattern: &KeyPattern| (key_pattern.read || !reads) && (key_pattern.write || !writes);
            self.keys.iter().any(|key_pattern| grants(key_pattern) && glob::matches(&key_pattern.pattern, key))
        };
        if spec.keys_with_flags(arguments).all(permitted) {
            Ok(())
        } else {
            Err(CommandError::Fixed("NOPERM No permissions to access a key"))
        }
    }

    /// Describes the user for `ACL GETUSER`.
    pub(crate) fn describe(&self) -> Reply {
        let mut flags = vec![if self.enabled { "on" } else { "off" }];
        flags.extend(self.any_password.then_some("nopass"));
        let passwords = self.passwords.iter().map(|password| Reply::Text(to_hex(password)));
        let keys: Vec<String> = self.keys.iter().map(KeyPattern::rule).collect();
        let channels: Vec<String> = self.channel_rules().collect();
        let databases = self.database_rule().map(|rule| (Reply::Word("databases"), Reply::Text(rule)));
        let mut fields = vec![
            (Reply::Word("flags"), Reply::Set(flags.into_iter().map(Reply::Word).collect())),
            (Reply::Word("passwords"), Reply::Array(passwords.collect())),
            (Reply::Word("commands"), Reply::Text(self.command_rules())),
            (Reply::Word("keys"), Reply::Text(keys.join(" "))),
            (Reply::Word("channels"), Reply::Text(channels.join(" "))),
            (Reply::Word("selectors"), Reply::Array(Vec::new())),
        ];
        fields.extend(databases);
        Reply::Map(fields)
    }

    /// Formats the allowed databases as an ACL rule. Returns `None` if all are allowed. The rule is then unnecessary, and omitting
    /// it keeps the output valid for Redis, which does not support database rules.
    fn database_rule(&self) -> Option<String> {
        let allowed = Database::all().filter(|database| self.may_access_database(*database));
        let numbers: Vec<String> = allowed.map(|database| database.number().to_string()).collect();
        match self.databases {
            ALL_DATABASES => None,
            0 => Some(String::from("resetdbs")),
            _ => Some(format!("db={}", numbers.join(","))),
        }
    }

    fn channel_rules(&self) -> impl Iterator<Item = String> {
        self.channels.iter().map(|pattern| format!("&{}", String::from_utf8_lossy(pattern)))
    }

    /// Formats the user's command permissions as ACL rules.
    fn command_rules(&self) -> String {
        let allowed_count = self.commands.iter().filter(|permission| permission.command).count();
        // Start from `+@all` or `-@all`, whichever needs fewer exceptions.
        let allowed_by_default = allowed_count > COMMANDS.len() / 2;
        let sign = |allowed: bool| if allowed { '+' } else { '-' };
        let mut words = vec![format!("{}@all", sign(allowed_by_default))];
        for (spec, permission) in COMMANDS.iter().zip(&self.commands) {
            let command = permission.command;
            words.extend((command != allowed_by_default).then(|| format!("{}{}", sign(command), spec.name)));
            let subcommands = subcommands::all(spec.name).zip(&permission.subcommands);
            let exceptions = subcommands.filter(|(_, allowed)| **allowed != command);
            words.extend(exceptions.map(|(name, allowed)| format!("{}{}|{name}", sign(*allowed), spec.name)));
        }
        words.join(" ")
    }

    /// Formats the user as a line of an ACL file.
    pub(crate) fn to_acl_line(&self) -> String {
        let mut words = vec![format!("user {}", self.name), String::from(if self.enabled { "on" } else { "off" })];
        if self.any_password {
            words.push(String::from("nopass"));
        }
        words.extend(self.passwords.iter().map(|password| format!("#{}", to_hex(password))));
        words.extend(self.keys.iter().map(KeyPattern::rule));
        words.extend(self.channel_rules());
        words.extend(self.database_rule());
        words.push(self.command_rules());
        words.join(" ")
    }
}

/// Parses a list such as `1,2` into a bit mask. Returns `None` if an item is not a database number.
fn parse_databases(numbers: &str) -> Option<u16> {
    let bit = |number: &str| Some(1u16 << Database::from_number(integer(number.as_bytes())?)?.number());
    numbers.split(',').try_fold(0u16, |bits, number| Some(bits | bit(number)?))
}

/// Formats a hash in hexadecimal.
pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(digits: &str) -> Option<PasswordHash> {
    let mut bytes = [0; 32];
    // `from_str_radix` would accept a sign in place of a digit.
    if digits.len() != 64 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * index..2 * index + 2], 16).ok()?;
    }
    Some(bytes)
}
