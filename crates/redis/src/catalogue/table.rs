//! The command table, with one row for each supported command. To add a command, write its row and the handler that the row
//! names.

use super::keys::*;
use super::sort_options::destination;
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::sync::LazyLock;

/// How a command accesses keys. This determines which commands of one connection may execute concurrently with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Touches no key.
    None,
    /// Reads its keys.
    Read,
    /// Writes its keys, and may read them.
    Write,
    /// May access any key, including keys that are not among its arguments.
    All,
}

/// How a command is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The connection replies without accessing the store.
    Local,
    /// One call to the store for each key. The call may be a transaction, as for INCR.
    PerKey,
    /// The command is encoded as a program and sent to the leader of a hash slot, which executes it atomically on all its keys.
    Program,
    /// The command blocks until there is data to pop or read.
    Blocking,
}

/// The static properties of a command.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// Name in lower case.
    pub name: &'static str,
    /// The command's identifier.
    pub id: Id,
    /// Number of arguments, including the command name. -N means at least N.
    pub(crate) arity: i64,
    /// How the command accesses keys.
    pub access: Access,
    /// How the command is executed by default. Its arguments may require another plan.
    pub plan: Plan,
    /// Whether the command is in Redis's `@fast` category.
    pub(crate) fast: bool,
    /// The key specifications: which arguments are keys, and how they are accessed.
    pub(crate) keys: &'static [KeySpec],
    /// The command's group in the Redis documentation.
    pub group: &'static str,
    /// A one-line description.
    pub(crate) summary: &'static str,
}

impl Spec {
    /// Looks up a command by name, case-insensitively.
    #[must_use]
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        static BY_NAME: LazyLock<FxHashMap<&[u8], &Spec>> =
            LazyLock::new(|| COMMANDS.iter().map(|spec| (spec.name.as_bytes(), spec)).collect());
        let mut lower = [0; 24];
        let lower = lower.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        BY_NAME.get(&*lower).copied()
    }

    /// Returns the properties of a request's command, [with its subcommand](Self::with_subcommand).
    #[must_use]
    pub fn of(arguments: &[impl AsRef<[u8]>]) -> Option<&'static Self> {
        Some(Self::find(arguments.first()?.as_ref())?.with_subcommand(arguments.get(1).map_or(&[], AsRef::as_ref)))
    }

    /// Returns the properties of this command, given its first argument. Only `ANNULUS` depends on that argument:
    /// it is a read, but its subcommands `PUT` and `DEL` are writes.
    pub(crate) fn with_subcommand(&'static self, subcommand: &[u8]) -> &'static Self {
        match self.id {
            Id::Annulus if subcommand.eq_ignore_ascii_case(b"put") => &ANNULUS_PUT,
            Id::Annulus if subcommand.eq_ignore_ascii_case(b"del") => &ANNULUS_DEL,
            _ => self,
        }
    }

    /// For `ANNULUS PUT` and `ANNULUS DEL`, returns the Redis command that does the same without a context.
    pub(crate) fn equivalent(&self) -> Option<Id> {
        let writes = [(&ANNULUS_PUT, Id::Set), (&ANNULUS_DEL, Id::Del)];
        writes.into_iter().find(|(spec, _)| std::ptr::eq(*spec, self)).map(|(_, id)| id)
    }

    /// Returns the command's index in [`COMMANDS`].
    pub(crate) fn index(&self) -> usize {
        self.id as usize
    }

    /// Whether this number of arguments, including the command name, satisfies the arity.
    pub(crate) fn accepts_arity(&self, arguments: usize) -> bool {
        let arguments = i64::try_from(arguments).unwrap_or(i64::MAX);
        if self.arity < 0 { arguments >= -self.arity } else { arguments == self.arity }
    }

    /// Returns the arguments that are keys.
    pub(crate) fn keys_of<'a>(&self, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.keys_with_flags(arguments).map(|(key, _)| key)
    }

    /// Returns the arguments that are keys, each with its access flags.
    pub(crate) fn keys_with_flags<'a>(
        &self,
        arguments: &'a [Bytes],
    ) -> impl Iterator<Item = (&'a Bytes, KeyFlags)> + use<'a> {
        let keys = if self.id == Id::Annulus && !annulus_takes_key(arguments) { &[] } else { self.keys };
        let overriding_flags = flags_by_arguments(self.id, arguments);
        keys.iter().flat_map(move |keys| {
            keys.extract(arguments).map(move |key| (key, overriding_flags.unwrap_or(keys.flags)))
        })
    }

    /// Whether this is a blocking command.
    #[must_use]
    pub fn is_blocking(&self) -> bool {
        self.plan == Plan::Blocking
    }

    /// Whether the command only reads, without blocking, and its first argument is its only key.
    #[must_use]
    pub fn is_single_key_read(&self) -> bool {
        (self.access, self.plan) == (Access::Read, Plan::PerKey)
            && matches!(self.keys, [KeySpec { first: 1, extent: Extent::One, .. }])
            && self.id != Id::SortRo
    }

    /// Whether clients may send the command before they authenticate.
    pub(crate) fn allows_unauthenticated(&self) -> bool {
        matches!(self.id, Id::Auth | Id::Hello | Id::Quit | Id::Reset)
    }

    /// Whether this command can share a transaction with other pipelined commands on the same key.
    pub(crate) fn is_batchable(&self) -> bool {
        let is_update = matches!(self.id, Id::Incr | Id::Decr | Id::Incrby | Id::Decrby | Id::Append);
        let sets_expiry = matches!(self.id, Id::Expire | Id::Pexpire | Id::Expireat | Id::Pexpireat | Id::Persist);
        is_update
            || sets_expiry
            || (self.plan == Plan::Program && self.access == Access::Write && self.group != "scripting")
    }

    /// Whether the command is FLUSHALL or FLUSHDB.
    #[must_use]
    pub fn is_flush(&self) -> bool {
        matches!(self.id, Id::Flushall | Id::Flushdb)
    }
}

static ANNULUS_PUT: Spec = annulus_write("string", &[at(2, UPDATE)]);
static ANNULUS_DEL: Spec = annulus_write("generic", &[at(2, DELETE)]);

/// Returns the properties of a subcommand of `ANNULUS` that writes. Its group orders it in a pipeline like the commands of that group.
const fn annulus_write(group: &'static str, keys: &'static [KeySpec]) -> Spec {
    Spec { access: Access::Write, group, keys, ..COMMANDS[Id::Annulus as usize] }
}

/// Returns the access flags of a command's keys if its options or subcommand override the flags in the table. The flag constants
/// are explained at `for_commands`.
fn flags_by_arguments(id: Id, arguments: &[Bytes]) -> Option<KeyFlags> {
    let has_option = |first_index: usize, word: &[u8]| {
        arguments.iter().skip(first_index).any(|argument| argument.eq_ignore_ascii_case(word))
    };
    match id {
        Id::Annulus => Some(COMMANDS[id as usize].with_subcommand(arguments.get(1)?).keys[0].flags),
        Id::Set if has_option(3, b"get") => Some(CHANGE),
        Id::Bitfield if !has_option(2, b"set") && !has_option(2, b"incrby") => Some(ACCESS),
        Id::Xgroup => match arguments.get(1)?.to_ascii_lowercase().as_slice() {
            b"destroy" | b"delconsumer" => Some(DELETE),
            b"setid" => Some(UPDATE),
            _ => None,
        },
        _ => None,
    }
}

/// The fields of a [`Spec`] that many commands share.
struct Attributes {
    access: Access,
    plan: Plan,
    fast: bool,
}

const LOCAL: Attributes = Attributes { access: Access::None, plan: Plan::Local, fast: true };
const LOCAL_SLOW: Attributes = Attributes { access: Access::None, plan: Plan::Local, fast: false };
const READ: Attributes = Attributes { access: Access::Read, plan: Plan::PerKey, fast: true };
const READ_SLOW: Attributes = Attributes { access: Access::Read, plan: Plan::PerKey, fast: false };
const WRITE: Attributes = Attributes { access: Access::Write, plan: Plan::PerKey, fast: true };
const WRITE_SLOW: Attributes = Attributes { access: Access::Write, plan: Plan::PerKey, fast: false };
const ATOMIC: Attributes = Attributes { access: Access::Write, plan: Plan::Program, fast: true };
const ATOMIC_SLOW: Attributes = Attributes { access: Access::Write, plan: Plan::Program, fast: false };
const BLOCKING: Attributes = Attributes { access: Access::Write, plan: Plan::Blocking, fast: false };
const ALL_KEYS: Attributes = Attributes { access: Access::All, plan: Plan::PerKey, fast: false };

/// Passes all commands, sorted by name, to the macro `$callback`. Each row has the name, arity, attributes, key specifications,
/// group and summary, followed by the handler if the command needs the store. The handlers are in `crate::commands`. They receive
/// `store`, the connection's view of the data, and `args`, in which index 0 is the command name.
///
/// A key specification says which arguments are keys:
/// * `at(i, flags)`: argument `i`.
/// * `all(i, flags)`, `all_but_last(i, flags)`: the arguments from `i` on. With `with_values()`, each key is followed by a value.
/// * `counted(i, flags)`: `n` arguments from `i` on, where `n` is the value of argument `i - 1`.
/// * `streams(i, flags)`: the keys after the word STREAMS, which is searched for from argument `i` on.
/// * `option(find, flags)`: the optional key that the function `find` returns, such as the destination after STORE.
///
/// The flags stand for those of a Redis key specification:
/// * Read-only: `EXISTS` (RO) and `ACCESS` (RO, access).
/// * Overwriting or removing the key: `OVERWRITE` (OW, update), `CREATE` (OW, insert) and `REMOVE` (RM, delete).
/// * Modifying the value: `INSERT`, `UPDATE` and `DELETE` (RW with that flag), `TAKE` (RW, access, delete) and `CHANGE` (RW, access,
///   update). All JSON writes have `access`, because a filter in their path reveals data.
#[rustfmt::skip]
macro_rules! for_commands {
    ($callback:ident) => {
        $callback! { (store, args)
    Acl("acl", -2, LOCAL_SLOW, [], "server", "Returns information about users and their permissions."),
    Annulus("annulus", -2, READ_SLOW, [at(2, ACCESS)], "server", "Provides commands that are specific to Annulus.") => annulus::execute(store, args),
    Append("append", 3, WRITE, [at(1, INSERT)], "string", "Atomically appends to a string.") => strings::append(store, args),
    Asking("asking", 1, LOCAL, [], "cluster", "Does nothing: every node serves every key."),
    Auth("auth", -2, LOCAL, [], "connection", "Authenticates the connection."),
    BfAdd("bf.add", 3, ATOMIC, [at(1, INSERT)], "bloom", "Adds an item to a Bloom filter.") => bloom::add(store, args),
    BfCard("bf.card", 2, READ, [at(1, ACCESS)], "bloom", "Counts the items that were added to a Bloom filter.") => bloom::card(store, &args[1]),
    BfDebug("bf.debug", 2, READ, [at(1, ACCESS)], "bloom", "Describes the sub-filters of a Bloom filter.") => bloom::debug(store, &args[1]),
    BfExists("bf.exists", 3, READ, [at(1, ACCESS)], "bloom", "Checks whether an item may be in a Bloom filter.") => bloom::exists(store, args).map_ok(|mut replies| replies.swap_remove(0)),
    BfInfo("bf.info", -2, READ, [at(1, ACCESS)], "bloom", "Describes a Bloom filter.") => bloom::info(store, args),
    BfInsert("bf.insert", -4, ATOMIC_SLOW, [at(1, INSERT)], "bloom", "Adds items to a Bloom filter, with options for creating it.") => bloom::insert(store, args),
    BfLoadchunk("bf.loadchunk", 4, ATOMIC_SLOW, [at(1, UPDATE)], "bloom", "Restores a part of a Bloom filter.") => bloom::loadchunk(store, args),
    BfMadd("bf.madd", -3, ATOMIC_SLOW, [at(1, INSERT)], "bloom", "Adds items to a Bloom filter.") => bloom::madd(store, args),
    BfMexists("bf.mexists", -3, READ_SLOW, [at(1, ACCESS)], "bloom", "Checks which items may be in a Bloom filter.") => bloom::exists(store, args).map_ok(Reply::Array),
    BfReserve("bf.reserve", -4, ATOMIC, [at(1, INSERT)], "bloom", "Creates an empty Bloom filter.") => bloom::reserve(store, args),
    BfScandump("bf.scandump", 3, READ_SLOW, [at(1, ACCESS)], "bloom", "Returns a part of a Bloom filter, for BF.LOADCHUNK.") => bloom::scandump(store, args),
    Bitcount("bitcount", -2, READ_SLOW, [at(1, ACCESS)], "bitmap", "Counts the bits that are set.") => bits::bitcount(store, args),
    Bitfield("bitfield", -2, ATOMIC_SLOW, [at(1, CHANGE)], "bitmap", "Atomically reads and writes integers within a string.") => bitfield::bitfield(store, args, Access::Write),
    BitfieldRo("bitfield_ro", -2, READ, [at(1, ACCESS)], "bitmap", "Reads integers within a string.") => bitfield::bitfield(store, args, Access::Read),
    Bitop("bitop", -4, ATOMIC_SLOW, [at(2, OVERWRITE), all(3, ACCESS)], "bitmap", "Performs a bitwise operation on strings and stores the result.") => bitop::bitop(store, args),
    Bitpos("bitpos", -3, READ_SLOW, [at(1, ACCESS)], "bitmap", "Finds the first set or clear bit.") => bits::bitpos(store, args),
    Blmove("blmove", 6, BLOCKING, [at(1, TAKE), at(2, INSERT)], "list", "Moves an element to another list. Blocks until one is available.") => lists::lmove((store, &args[1]), (store, &args[2]), Some((&args[3], &args[4]))),
    Blmpop("blmpop", -5, BLOCKING, [counted(3, TAKE)], "list", "Pops elements from the first non-empty list. Blocks until one is available.") => lists::lmpop(store, &args[1..]),
    Blpop("blpop", -3, BLOCKING, [all_but_last(1, TAKE)], "list", "Pops the first element of a list. Blocks until one is available.") => lists::bpop(store, args, End::Left),
    Brpop("brpop", -3, BLOCKING, [all_but_last(1, TAKE)], "list", "Pops the last element of a list. Blocks until one is available.") => lists::bpop(store, args, End::Right),
    Brpoplpush("brpoplpush", 4, BLOCKING, [at(1, TAKE), at(2, INSERT)], "list", "Moves the last element of a list to another list. Blocks until one is available.") => lists::lmove((store, &args[1]), (store, &args[2]), /* ends */ None),
    Bzmpop("bzmpop", -5, BLOCKING, [counted(3, TAKE)], "sorted-set", "Pops members from the first non-empty sorted set. Blocks until one is available.") => sorted_sets::zmpop(store, &args[1..]),
    Bzpopmax("bzpopmax", -3, Attributes { access: Access::Write, plan: Plan::Blocking, fast: true }, [all_but_last(1, TAKE)], "sorted-set", "Pops the member with the highest score. Blocks until one is available.") => sorted_sets::bzpop(store, args, Extreme::Max),
    Bzpopmin("bzpopmin", -3, Attributes { access: Access::Write, plan: Plan::Blocking, fast: true }, [all_but_last(1, TAKE)], "sorted-set", "Pops the member with the lowest score. Blocks until one is available.") => sorted_sets::bzpop(store, args, Extreme::Min),
    Client("client", -2, LOCAL_SLOW, [], "connection", "Inspects and manages client connections."),
    Cluster("cluster", -2, LOCAL_SLOW, [], "cluster", "Describes the ring in Redis Cluster format.") => slot_keys::execute(store, args),
    Command("command", -1, LOCAL_SLOW, [], "server", "Describes the commands."),
    Config("config", -2, LOCAL_SLOW, [], "server", "Returns settings, and changes those for SLOWLOG and keyspace notifications."),
    Copy("copy", -3, ATOMIC_SLOW, [at(1, ACCESS), at(2, OVERWRITE)], "generic", "Copies a key.") => multi_key::copy(store, args),
    Dbsize("dbsize", 1, Attributes { access: Access::All, plan: Plan::PerKey, fast: true }, [], "server", "Counts the keys of the cluster.") => keys::dbsize(store),
    Decr("decr", 2, WRITE, [at(1, CHANGE)], "string", "Decrements a counter by one.") => numbers::increment(store, &args[1], -1),
    Decrby("decrby", 3, WRITE, [at(1, CHANGE)], "string", "Decrements a counter by a number.") => numbers::decrby(store, args),
    Del("del", -2, WRITE_SLOW, [all(1, REMOVE)], "generic", "Deletes keys, each independently.") => keys::delete(store, &args[1..]),
    Delex("delex", -2, WRITE, [at(1, DELETE)], "string", "Atomically deletes a string if its value or digest meets a condition.") => digest::delex(store, args),
    Delifeq("delifeq", 3, WRITE, [at(1, DELETE)], "string", "Atomically deletes a string if it equals the given value.") => digest::delifeq(store, args),
    Digest("digest", 2, READ, [at(1, ACCESS)], "string", "Returns the hash digest of a string.") => digest::digest(store, &args[1]),
    Discard("discard", 1, LOCAL, [], "transactions", "Discards the commands queued since MULTI."),
    Dump("dump", 2, READ_SLOW, [at(1, ACCESS)], "generic", "Returns a key's value in the Redis serialization format.") => dump::dump(store, &args[1]),
    Echo("echo", 2, LOCAL, [], "connection", "Returns its argument."),
    Eval("eval", -3, ATOMIC_SLOW, [counted(3, CHANGE)], "scripting", "Atomically runs a script on its keys."),
    EvalRo("eval_ro", -3, Attributes { access: Access::Read, plan: Plan::Program, fast: false }, [counted(3, ACCESS)], "scripting", "Runs a read-only script."),
    Evalsha("evalsha", -3, ATOMIC_SLOW, [counted(3, CHANGE)], "scripting", "Runs a cached script by its SHA-1 digest."),
    EvalshaRo("evalsha_ro", -3, Attributes { access: Access::Read, plan: Plan::Program, fast: false }, [counted(3, ACCESS)], "scripting", "Runs a cached read-only script by its SHA-1 digest."),
    Exec("exec", 1, WRITE_SLOW, [], "transactions", "Executes the commands queued since MULTI."),
    Exists("exists", -2, READ, [all(1, EXISTS)], "generic", "Counts how many of the keys exist.") => keys::exists(store, &args[1..]),
    Expire("expire", -3, WRITE, [at(1, UPDATE)], "generic", "Sets a key's time to live in seconds.") => ttl::expire(store, "expire", args, Unit::Seconds, Origin::Now),
    Expireat("expireat", -3, WRITE, [at(1, UPDATE)], "generic", "Sets a key's expiry as a Unix time in seconds.") => ttl::expire(store, "expireat", args, Unit::Seconds, Origin::Epoch),
    Expiretime("expiretime", 2, READ, [at(1, ACCESS)], "generic", "Returns a key's expiry as a Unix time in seconds.") => ttl::expiretime(store, &args[1], Unit::Seconds),
    Fcall("fcall", -3, ATOMIC_SLOW, [counted(3, CHANGE)], "scripting", "Atomically calls a library function."),
    FcallRo("fcall_ro", -3, Attributes { access: Access::Read, plan: Plan::Program, fast: false }, [counted(3, ACCESS)], "scripting", "Calls a read-only function."),
    Flushall("flushall", -1, ALL_KEYS, [], "server", "Deletes all keys of all databases.") => scan::flush(store, /* database */ None, &args[1..]),
    Flushdb("flushdb", -1, ALL_KEYS, [], "server", "Deletes all keys of the selected database.") => scan::flush(store, Some(store.scope.database), &args[1..]),
    Function("function", -2, WRITE_SLOW, [], "scripting", "Manages function libraries for FCALL."),
    Geoadd("geoadd", -5, ATOMIC_SLOW, [at(1, UPDATE)], "geo", "Adds members to a geospatial index.") => geo::geoadd(store, args),
    Geodist("geodist", -4, READ_SLOW, [at(1, ACCESS)], "geo", "Returns the distance between two members of a geospatial index.") => geo::geodist(store, args),
    Geohash("geohash", -2, READ_SLOW, [at(1, ACCESS)], "geo", "Returns members of a geospatial index as geohashes.") => geo::geohash(store, args),
    Geopos("geopos", -2, READ_SLOW, [at(1, ACCESS)], "geo", "Returns the coordinates of members of a geospatial index.") => geo::geopos(store, args),
    Georadius("georadius", -6, ATOMIC_SLOW, [at(1, ACCESS), option(georadius_destination, OVERWRITE)], "geo", "Returns or stores the members within a radius of a coordinate.") => geo::search(store, Id::Georadius, args),
    GeoradiusRo("georadius_ro", -6, READ_SLOW, [at(1, ACCESS)], "geo", "Returns the members within a radius of a coordinate.") => geo::search(store, Id::GeoradiusRo, args),
    Georadiusbymember("georadiusbymember", -5, ATOMIC_SLOW, [at(1, ACCESS), option(georadius_destination, OVERWRITE)], "geo", "Returns or stores the members within a radius of another member.") => geo::search(store, Id::Georadiusbymember, args),
    GeoradiusbymemberRo("georadiusbymember_ro", -5, READ_SLOW, [at(1, ACCESS)], "geo", "Returns the members within a radius of another member.") => geo::search(store, Id::GeoradiusbymemberRo, args),
    Geosearch("geosearch", -7, READ_SLOW, [at(1, ACCESS)], "geo", "Returns the members of a geospatial index within a circle or a box.") => geo::search(store, Id::Geosearch, args),
    Geosearchstore("geosearchstore", -8, ATOMIC_SLOW, [at(1, OVERWRITE), at(2, ACCESS)], "geo", "Stores the members of a geospatial index within a circle or a box.") => geo::search(store, Id::Geosearchstore, args),
    Get("get", 2, READ, [at(1, ACCESS)], "string", "Returns a key's value.") => strings::get(store, &args[1]),
    Getbit("getbit", 3, READ, [at(1, ACCESS)], "bitmap", "Returns a bit of a string.") => bits::getbit(store, args),
    Getdel("getdel", 2, WRITE, [at(1, TAKE)], "string", "Returns a key's value and deletes the key.") => set::getdel(store, &args[1]),
    Getex("getex", -2, WRITE, [at(1, CHANGE)], "string", "Returns a key's value and sets its expiry.") => ttl::getex(store, args),
    Getrange("getrange", 4, READ_SLOW, [at(1, ACCESS)], "string", "Returns a substring of a key's value.") => strings::getrange(store, args),
    Getset("getset", 3, WRITE, [at(1, CHANGE)], "string", "Sets a key's value and returns the previous value.") => set::getset(store, args),
    Hdel("hdel", -3, ATOMIC, [at(1, DELETE)], "hash", "Removes fields of a hash.") => hashes::hdel(store, args),
    Hello("hello", -1, LOCAL, [], "connection", "Selects the protocol version."),
    Hexists("hexists", 3, READ, [at(1, EXISTS)], "hash", "Checks whether a hash has a field.") => hashes::hexists(store, args),
    Hexpire("hexpire", -6, ATOMIC, [at(1, UPDATE)], "hash", "Sets the time to live of hash fields in seconds.") => field_expiry::hexpire(store, "hexpire", args, Unit::Seconds, Origin::Now),
    Hexpireat("hexpireat", -6, ATOMIC, [at(1, UPDATE)], "hash", "Sets the expiry of hash fields as a Unix time in seconds.") => field_expiry::hexpire(store, "hexpireat", args, Unit::Seconds, Origin::Epoch),
    Hexpiretime("hexpiretime", -5, READ, [at(1, ACCESS)], "hash", "Returns the expiry of hash fields as a Unix time in seconds.") => field_expiry::httl(store, args, Unit::Seconds, Origin::Epoch),
    Hget("hget", 3, READ, [at(1, ACCESS)], "hash", "Returns the value of a field.") => hashes::hget(store, args),
    Hgetall("hgetall", 2, READ_SLOW, [at(1, ACCESS)], "hash", "Returns all fields of a hash and their values.") => hashes::hgetall(store, &args[1]),
    Hgetdel("hgetdel", -5, ATOMIC, [at(1, TAKE)], "hash", "Atomically returns and deletes fields of a hash.") => hashes::hgetdel(store, args),
    Hgetex("hgetex", -5, ATOMIC, [at(1, CHANGE)], "hash", "Atomically returns fields of a hash and sets their expiry.") => field_expiry::hgetex(store, "hgetex", args),
    Hincrby("hincrby", 4, ATOMIC, [at(1, CHANGE)], "hash", "Increments a hash field by an integer.") => numbers::hincrby(store, args),
    Hincrbyfloat("hincrbyfloat", 4, ATOMIC, [at(1, CHANGE)], "hash", "Atomically increments a hash field by a floating point number.") => numbers::hincrbyfloat(store, args),
    Hkeys("hkeys", 2, READ_SLOW, [at(1, ACCESS)], "hash", "Returns all fields of a hash.") => hashes::hkeys(store, &args[1]),
    Hlen("hlen", 2, READ, [at(1, EXISTS)], "hash", "Counts the fields of a hash.") => hashes::hlen(store, &args[1]),
    Hmget("hmget", -3, READ, [at(1, ACCESS)], "hash", "Returns the values of fields.") => hashes::hmget(store, args),
    Hmset("hmset", -4, ATOMIC, [at(1, UPDATE)], "hash", "Sets fields of a hash.") => hashes::hset(store, "hmset", args).map_ok(|_| Reply::OK),
    Hotkeys("hotkeys", -2, Attributes { access: Access::None, plan: Plan::PerKey, fast: false }, [], "server", "Tracks the keys that take the most time or network traffic."),
    Hpersist("hpersist", -5, ATOMIC, [at(1, UPDATE)], "hash", "Removes the expiry of hash fields.") => field_expiry::hpersist(store, args),
    Hpexpire("hpexpire", -6, ATOMIC, [at(1, UPDATE)], "hash", "Sets the time to live of hash fields in milliseconds.") => field_expiry::hexpire(store, "hpexpire", args, Unit::Milliseconds, Origin::Now),
    Hpexpireat("hpexpireat", -6, ATOMIC, [at(1, UPDATE)], "hash", "Sets the expiry of hash fields as a Unix time in milliseconds.") => field_expiry::hexpire(store, "hpexpireat", args, Unit::Milliseconds, Origin::Epoch),
    Hpexpiretime("hpexpiretime", -5, READ, [at(1, ACCESS)], "hash", "Returns the expiry of hash fields as a Unix time in milliseconds.") => field_expiry::httl(store, args, Unit::Milliseconds, Origin::Epoch),
    Hpttl("hpttl", -5, READ, [at(1, ACCESS)], "hash", "Returns the time to live of hash fields in milliseconds.") => field_expiry::httl(store, args, Unit::Milliseconds, Origin::Now),
    Hrandfield("hrandfield", -2, READ_SLOW, [at(1, ACCESS)], "hash", "Returns random fields of a hash.") => hashes::hrandfield(store, args),
    Hscan("hscan", -3, READ_SLOW, [at(1, ACCESS)], "hash", "Iterates over the fields and values of a hash.") => hashes::hscan(store, args),
    Hset("hset", -4, ATOMIC, [at(1, UPDATE)], "hash", "Sets fields of a hash.") => hashes::hset(store, "hset", args).map_ok(Reply::number),
    Hsetex("hsetex", -6, ATOMIC, [at(1, UPDATE)], "hash", "Atomically sets fields of a hash and their expiry.") => field_expiry::hsetex(store, "hsetex", args),
    Hsetnx("hsetnx", 4, ATOMIC, [at(1, INSERT)], "hash", "Atomically sets a hash field if it does not exist.") => hashes::hsetnx(store, args),
    Hstrlen("hstrlen", 3, READ, [at(1, EXISTS)], "hash", "Returns the length of a field's value.") => hashes::hstrlen(store, args),
    Httl("httl", -5, READ, [at(1, ACCESS)], "hash", "Returns the time to live of hash fields in seconds.") => field_expiry::httl(store, args, Unit::Seconds, Origin::Now),
    Hvals("hvals", 2, READ_SLOW, [at(1, ACCESS)], "hash", "Returns all values of a hash.") => hashes::hvals(store, &args[1]),
    Incr("incr", 2, WRITE, [at(1, CHANGE)], "string", "Increments a counter by one.") => numbers::increment(store, &args[1], 1),
    Incrby("incrby", 3, WRITE, [at(1, CHANGE)], "string", "Increments a counter by a number.") => numbers::incrby(store, args),
    Incrbyfloat("incrbyfloat", 3, ATOMIC, [at(1, CHANGE)], "string", "Atomically increments a value by a floating point number.") => numbers::incrbyfloat(store, args),
    Increx("increx", -2, ATOMIC, [at(1, CHANGE)], "string", "Atomically increments a number within bounds, and sets its expiry.") => increx::increx(store, args),
    Info("info", -1, LOCAL_SLOW, [], "server", "Returns information and statistics about this node."),
    JsonArrappend("json.arrappend", -4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Appends values to JSON arrays.") => json::update::arrappend(store, args),
    JsonArrindex("json.arrindex", -4, READ_SLOW, [at(1, ACCESS)], "json", "Finds a value in JSON arrays.") => json::read::arrindex(store, args),
    JsonArrinsert("json.arrinsert", -5, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Inserts values into JSON arrays.") => json::update::arrinsert(store, args),
    JsonArrlen("json.arrlen", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns the lengths of JSON arrays.") => json::read::length(store, args, "array"),
    JsonArrpop("json.arrpop", -2, ATOMIC_SLOW, [at(1, TAKE)], "json", "Removes and returns an element of JSON arrays.") => json::update::arrpop(store, args),
    JsonArrtrim("json.arrtrim", 5, ATOMIC_SLOW, [at(1, TAKE)], "json", "Trims JSON arrays to a range.") => json::update::arrtrim(store, args),
    JsonClear("json.clear", -2, ATOMIC_SLOW, [at(1, TAKE)], "json", "Empties JSON arrays and objects, and sets numbers to zero.") => json::write::clear(store, args),
    JsonDebug("json.debug", -2, READ_SLOW, [at(2, ACCESS)], "json", "Returns the sizes of JSON values.") => json::read::debug(store, args),
    JsonDel("json.del", -2, ATOMIC_SLOW, [at(1, TAKE)], "json", "Deletes JSON values.") => json::write::delete(store, args),
    JsonForget("json.forget", -2, ATOMIC_SLOW, [at(1, TAKE)], "json", "Another name for JSON.DEL.") => json::write::delete(store, args),
    JsonGet("json.get", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns JSON values as text.") => json::read::get(store, args),
    JsonMerge("json.merge", 4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Applies a merge patch to JSON values.") => json::write::merge(store, args),
    JsonMget("json.mget", -3, READ_SLOW, [all_but_last(1, ACCESS)], "json", "Returns JSON values from several keys.") => json::read::mget(store, args),
    JsonMset("json.mset", -4, ATOMIC_SLOW, [KeySpec { step: 3, ..all(1, CHANGE) }], "json", "Atomically sets JSON values in several keys.") => json::write::mset(store, args),
    JsonNumincrby("json.numincrby", 4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Increments JSON numbers.") => json::update::calculate(store, args, Arithmetic::Add),
    JsonNummultby("json.nummultby", 4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Multiplies JSON numbers.") => json::update::calculate(store, args, Arithmetic::Multiply),
    JsonNumpowby("json.numpowby", 4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Raises JSON numbers to a power.") => json::update::calculate(store, args, Arithmetic::Power),
    JsonObjkeys("json.objkeys", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns the member names of JSON objects.") => json::read::objkeys(store, args),
    JsonObjlen("json.objlen", -2, READ_SLOW, [at(1, ACCESS)], "json", "Counts the members of JSON objects.") => json::read::length(store, args, "object"),
    JsonResp("json.resp", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns JSON values as RESP.") => json::read::resp(store, args),
    JsonSet("json.set", -4, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Sets a JSON document, or values within it.") => json::write::set(store, args),
    JsonStrappend("json.strappend", -3, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Appends to JSON strings.") => json::update::strappend(store, args),
    JsonStrlen("json.strlen", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns the lengths of JSON strings.") => json::read::length(store, args, "string"),
    JsonToggle("json.toggle", -2, ATOMIC_SLOW, [at(1, CHANGE)], "json", "Negates JSON Booleans.") => json::update::toggle(store, args),
    JsonType("json.type", -2, READ_SLOW, [at(1, ACCESS)], "json", "Returns the types of JSON values.") => json::read::node_type(store, args),
    Keys("keys", 2, ALL_KEYS, [], "generic", "Returns all keys that match a pattern.") => scan::keys(store, &args[1]),
    Lastsave("lastsave", 1, LOCAL, [], "server", "Returns this node's current time, because every acknowledged write is on disk."),
    Latency("latency", -2, LOCAL_SLOW, [], "server", "Explains slow requests, and returns latency histograms."),
    Lcs("lcs", -3, READ_SLOW, [at(1, ACCESS), at(2, ACCESS)], "string", "Finds the longest common subsequence of two strings.") => lcs::lcs(store, args),
    Lindex("lindex", 3, READ_SLOW, [at(1, ACCESS)], "list", "Returns an element of a list by its index.") => lists::lindex(store, args),
    Linsert("linsert", 5, ATOMIC_SLOW, [at(1, INSERT)], "list", "Inserts an element before or after another element of a list.") => lists::linsert(store, args),
    Llen("llen", 2, READ, [at(1, EXISTS)], "list", "Counts the elements of a list.") => lists::llen(store, &args[1]),
    Lmove("lmove", 5, ATOMIC_SLOW, [at(1, TAKE), at(2, INSERT)], "list", "Moves an element from one list to another.") => lists::lmove((store, &args[1]), (store, &args[2]), Some((&args[3], &args[4]))),
    Lmpop("lmpop", -4, ATOMIC_SLOW, [counted(2, TAKE)], "list", "Pops elements from the first non-empty list.") => lists::lmpop(store, args),
    Lpop("lpop", -2, ATOMIC, [at(1, TAKE)], "list", "Removes and returns the first elements of a list.") => lists::pop(store, args, End::Left),
    Lpos("lpos", -3, READ_SLOW, [at(1, ACCESS)], "list", "Finds an element in a list.") => lists::lpos(store, args),
    Lpush("lpush", -3, ATOMIC, [at(1, INSERT)], "list", "Prepends elements to a list.") => lists::push(store, args, End::Left, IfMissing::Create),
    Lpushx("lpushx", -3, ATOMIC, [at(1, INSERT)], "list", "Prepends elements to a list if it exists.") => lists::push(store, args, End::Left, IfMissing::Skip),
    Lrange("lrange", 4, READ_SLOW, [at(1, ACCESS)], "list", "Returns a range of elements of a list.") => lists::lrange(store, args),
    Lrem("lrem", 4, ATOMIC_SLOW, [at(1, DELETE)], "list", "Removes elements from a list.") => lists::lrem(store, args),
    Lset("lset", 4, ATOMIC_SLOW, [at(1, UPDATE)], "list", "Replaces an element of a list.") => lists::lset(store, args),
    Ltrim("ltrim", 4, ATOMIC_SLOW, [at(1, DELETE)], "list", "Trims a list to a range.") => lists::ltrim(store, args),
    Memory("memory", -2, READ_SLOW, [at(2, EXISTS)], "server", "Returns the size of a key.") => keys::memory(store, args),
    Mget("mget", -2, READ, [all(1, ACCESS)], "string", "Returns the values of keys.") => strings::mget(store, &args[1..]),
    Module("module", -2, LOCAL_SLOW, [], "server", "Lists the modules whose commands are built in."),
    Monitor("monitor", 1, LOCAL_SLOW, [], "server", "Shows the commands that clients send to this node."),
    Move("move", 3, ATOMIC, [at(1, CHANGE)], "generic", "Moves a key to another database.") => multi_key::move_key(store, args),
    Mset("mset", -3, WRITE_SLOW, [all(1, OVERWRITE).with_values()], "string", "Sets keys, each independently.") => strings::mset(store, &args[1..]),
    Msetex("msetex", -4, WRITE_SLOW, [counted(2, OVERWRITE).with_values()], "string", "Sets keys and their expiry, atomically if there is a condition.") => set::msetex(store, args),
    Msetnx("msetnx", -3, ATOMIC_SLOW, [all(1, CREATE).with_values()], "string", "Sets keys if none of them exists.") => multi_key::msetnx(store, args),
    Multi("multi", 1, LOCAL, [], "transactions", "Starts a transaction: queues commands until EXEC."),
    Object("object", -2, READ_SLOW, [at(2, EXISTS)], "generic", "Returns how Redis would encode a key.") => object::object(store, args),
    Persist("persist", 2, WRITE, [at(1, UPDATE)], "generic", "Removes a key's expiry.") => ttl::persist(store, &args[1]),
    Pexpire("pexpire", -3, WRITE, [at(1, UPDATE)], "generic", "Sets a key's time to live in milliseconds.") => ttl::expire(store, "pexpire", args, Unit::Milliseconds, Origin::Now),
    Pexpireat("pexpireat", -3, WRITE, [at(1, UPDATE)], "generic", "Sets a key's expiry as a Unix time in milliseconds.") => ttl::expire(store, "pexpireat", args, Unit::Milliseconds, Origin::Epoch),
    Pexpiretime("pexpiretime", 2, READ, [at(1, ACCESS)], "generic", "Returns a key's expiry as a Unix time in milliseconds.") => ttl::expiretime(store, &args[1], Unit::Milliseconds),
    Pfadd("pfadd", -2, ATOMIC, [at(1, INSERT)], "hyperloglog", "Adds elements to a cardinality estimate.") => hyperloglog::pfadd(store, args),
    Pfcount("pfcount", -2, READ_SLOW, [all(1, &["RW", "access"])], "hyperloglog", "Returns the approximate number of distinct elements added.") => hyperloglog::pfcount(store, &args[1..]),
    Pfmerge("pfmerge", -2, ATOMIC_SLOW, [at(1, &["RW", "access", "insert"]), all(2, ACCESS)], "hyperloglog", "Merges cardinality estimates into one key.") => hyperloglog::pfmerge(store, args),
    Ping("ping", -1, LOCAL, [], "connection", "Returns PONG or its argument."),
    Psetex("psetex", 4, WRITE_SLOW, [at(1, OVERWRITE)], "string", "Sets a key's value and its time to live in milliseconds.") => set::setex(store, "psetex", args, Unit::Milliseconds),
    Psubscribe("psubscribe", -2, LOCAL_SLOW, [], "pubsub", "Subscribes to channels that match patterns."),
    Pttl("pttl", 2, READ, [at(1, ACCESS)], "generic", "Returns a key's time to live in milliseconds.") => ttl::ttl(store, &args[1], Unit::Milliseconds),
    Publish("publish", 3, WRITE, [], "pubsub", "Publishes a message to a channel.") => pubsub::publish(store, Id::Publish, args),
    Pubsub("pubsub", -2, READ_SLOW, [], "pubsub", "Returns information about channels and subscribers.") => pubsub::pubsub(store, args),
    Punsubscribe("punsubscribe", -1, LOCAL_SLOW, [], "pubsub", "Unsubscribes from channel patterns."),
    Quit("quit", -1, LOCAL, [], "connection", "Closes the connection."),
    Randomkey("randomkey", 1, ALL_KEYS, [], "generic", "Returns a random key.") => scan::random_key(store),
    Readonly("readonly", 1, LOCAL, [], "cluster", "Does nothing: every node serves every key."),
    Readwrite("readwrite", 1, LOCAL, [], "cluster", "Does nothing: every node serves every key."),
    Rename("rename", 3, ATOMIC_SLOW, [at(1, TAKE), at(2, OVERWRITE)], "generic", "Renames a key.") => multi_key::rename((store, &args[1]), (store, &args[2])),
    Renamenx("renamenx", 3, ATOMIC, [at(1, TAKE), at(2, CREATE)], "generic", "Renames a key if the new name does not exist.") => multi_key::renamenx((store, &args[1]), (store, &args[2])),
    Reset("reset", 1, LOCAL, [], "connection", "Resets the connection to its initial state."),
    Restore("restore", -4, ATOMIC_SLOW, [at(1, OVERWRITE)], "generic", "Creates a key from the output of DUMP, from Annulus or Redis.") => dump::restore(store, args),
    RestoreAsking("restore-asking", -4, ATOMIC_SLOW, [at(1, OVERWRITE)], "generic", "A variant of RESTORE that Redis Cluster uses to migrate keys.") => dump::restore(store, args),
    Role("role", 1, LOCAL, [], "server", "Reports that this node accepts writes."),
    Rpop("rpop", -2, ATOMIC, [at(1, TAKE)], "list", "Removes and returns the last elements of a list.") => lists::pop(store, args, End::Right),
    Rpoplpush("rpoplpush", 3, ATOMIC_SLOW, [at(1, TAKE), at(2, INSERT)], "list", "Moves the last element of a list to the head of another.") => lists::lmove((store, &args[1]), (store, &args[2]), /* ends */ None),
    Rpush("rpush", -3, ATOMIC, [at(1, INSERT)], "list", "Appends elements to a list.") => lists::push(store, args, End::Right, IfMissing::Create),
    Rpushx("rpushx", -3, ATOMIC, [at(1, INSERT)], "list", "Appends elements to a list if it exists.") => lists::push(store, args, End::Right, IfMissing::Skip),
    Sadd("sadd", -3, ATOMIC, [at(1, INSERT)], "set", "Adds members to a set.") => sets::sadd(store, args),
    Scan("scan", -2, ALL_KEYS, [], "generic", "Iterates over the keys of the cluster.") => scan::scan(store, args),
    Scard("scard", 2, READ, [at(1, EXISTS)], "set", "Counts the members of a set.") => sets::scard(store, &args[1]),
    Script("script", -2, WRITE_SLOW, [], "scripting", "Manages the script cache for EVALSHA."),
    Sdiff("sdiff", -2, READ_SLOW, [all(1, ACCESS)], "set", "Returns the difference of sets.") => set_algebra::reply_combined(store, &args[1..], Difference),
    Sdiffstore("sdiffstore", -3, ATOMIC_SLOW, [at(1, OVERWRITE), all(2, ACCESS)], "set", "Stores the difference of sets.") => multi_key::store_combined(store, args, Difference),
    Select("select", 2, LOCAL, [], "connection", "Selects the database for subsequent commands."),
    Set("set", -3, WRITE_SLOW, [at(1, OVERWRITE)], "string", "Sets a key's value.") => set::set(store, args),
    Setbit("setbit", 4, ATOMIC_SLOW, [at(1, CHANGE)], "bitmap", "Atomically sets a bit of a string.") => bits::setbit(store, args),
    Setex("setex", 4, WRITE_SLOW, [at(1, OVERWRITE)], "string", "Sets a key's value and its time to live in seconds.") => set::setex(store, "setex", args, Unit::Seconds),
    Setnx("setnx", 3, WRITE, [at(1, CREATE)], "string", "Atomically sets a key if it does not exist.") => set::setnx(store, args),
    Setrange("setrange", 4, WRITE_SLOW, [at(1, UPDATE)], "string", "Atomically overwrites part of a string.") => strings::setrange(store, args),
    Sinter("sinter", -2, READ_SLOW, [all(1, ACCESS)], "set", "Returns the intersection of sets.") => set_algebra::reply_combined(store, &args[1..], Intersection),
    Sintercard("sintercard", -3, READ_SLOW, [counted(2, ACCESS)], "set", "Counts the members of the intersection of sets.") => set_algebra::sintercard(store, args),
    Sinterstore("sinterstore", -3, ATOMIC_SLOW, [at(1, UPDATE), all(2, ACCESS)], "set", "Stores the intersection of sets.") => multi_key::store_combined(store, args, Intersection),
    Sismember("sismember", 3, READ, [at(1, EXISTS)], "set", "Checks whether a set has a member.") => sets::sismember(store, args),
    Slowlog("slowlog", -2, LOCAL_SLOW, [], "server", "Returns or resets this node's log of slow commands."),
    Smembers("smembers", 2, READ_SLOW, [at(1, ACCESS)], "set", "Returns the members of a set.") => sets::smembers(store, &args[1]),
    Smismember("smismember", -3, READ, [at(1, ACCESS)], "set", "Checks which of the given members are in a set.") => sets::smismember(store, args),
    Smove("smove", 4, ATOMIC, [at(1, TAKE), at(2, INSERT)], "set", "Moves a member from one set to another.") => multi_key::smove((store, &args[1]), (store, &args[2]), &args[3]),
    Sort("sort", -2, ATOMIC_SLOW, [at(1, ACCESS), option(destination, OVERWRITE)], "generic", "Sorts a list, a set or a sorted set, and returns or stores the result.") => sort::sort(store, args, Access::Write),
    SortRo("sort_ro", -2, READ_SLOW, [at(1, ACCESS)], "generic", "Returns the sorted elements of a list, a set or a sorted set.") => sort::sort(store, args, Access::Read),
    Spop("spop", -2, ATOMIC, [at(1, TAKE)], "set", "Atomically removes and returns random members of a set.") => sets::spop(store, args),
    Spublish("spublish", 3, WRITE, [], "pubsub", "Publishes a message to a shard channel.") => pubsub::publish(store, Id::Spublish, args),
    Srandmember("srandmember", -2, READ_SLOW, [at(1, ACCESS)], "set", "Returns random members of a set.") => sets::srandmember(store, args),
    Srem("srem", -3, ATOMIC, [at(1, DELETE)], "set", "Removes members from a set.") => sets::srem(store, args),
    Sscan("sscan", -3, READ_SLOW, [at(1, ACCESS)], "set", "Iterates over the members of a set.") => sets::sscan(store, args),
    Ssubscribe("ssubscribe", -2, LOCAL_SLOW, [], "pubsub", "Subscribes to shard channels."),
    Strlen("strlen", 2, READ, [at(1, EXISTS)], "string", "Returns the length of a key's value.") => strings::strlen(store, &args[1]),
    Subscribe("subscribe", -2, LOCAL_SLOW, [], "pubsub", "Subscribes to channels."),
    Substr("substr", 4, READ_SLOW, [at(1, ACCESS)], "string", "An older name for GETRANGE.") => strings::getrange(store, args),
    Sunion("sunion", -2, READ_SLOW, [all(1, ACCESS)], "set", "Returns the union of sets.") => set_algebra::reply_combined(store, &args[1..], Union),
    Sunionstore("sunionstore", -3, ATOMIC_SLOW, [at(1, OVERWRITE), all(2, ACCESS)], "set", "Stores the union of sets.") => multi_key::store_combined(store, args, Union),
    Sunsubscribe("sunsubscribe", -1, LOCAL_SLOW, [], "pubsub", "Unsubscribes from shard channels."),
    Time("time", 1, LOCAL, [], "server", "Returns this node's current time."),
    Touch("touch", -2, READ, [all(1, EXISTS)], "generic", "Counts how many of the keys exist.") => keys::exists(store, &args[1..]),
    Ttl("ttl", 2, READ, [at(1, ACCESS)], "generic", "Returns a key's time to live in seconds.") => ttl::ttl(store, &args[1], Unit::Seconds),
    Type("type", 2, READ, [at(1, EXISTS)], "generic", "Returns the type of a key.") => keys::key_type(store, &args[1]),
    Unlink("unlink", -2, WRITE, [all(1, REMOVE)], "generic", "Deletes keys, each independently.") => keys::delete(store, &args[1..]),
    Unsubscribe("unsubscribe", -1, LOCAL_SLOW, [], "pubsub", "Unsubscribes from channels."),
    Unwatch("unwatch", 1, LOCAL, [], "transactions", "Stops watching all keys."),
    Wait("wait", 3, LOCAL_SLOW, [], "generic", "Returns the number of replicas that have every acknowledged write."),
    Waitaof("waitaof", 4, LOCAL_SLOW, [], "generic", "Returns the number of nodes that have every acknowledged write on disk."),
    Watch("watch", -2, WRITE, [all(1, EXISTS)], "transactions", "Watches keys: EXEC aborts if any of them has changed."),
    Xack("xack", -4, ATOMIC, [at(1, UPDATE)], "stream", "Acknowledges entries for a consumer group.") => stream_groups::xack(store, args),
    Xackdel("xackdel", -6, ATOMIC, [at(1, DELETE)], "stream", "Acknowledges entries for a consumer group and deletes them.") => stream_removal::xackdel(store, args),
    Xadd("xadd", -5, ATOMIC, [at(1, UPDATE)], "stream", "Adds an entry to a stream.") => stream_appends::xadd(store, args),
    Xautoclaim("xautoclaim", -6, ATOMIC, [at(1, DELETE)], "stream", "Transfers idle pending entries to a consumer.") => stream_claims::xautoclaim(store, args),
    Xcfgset("xcfgset", -2, ATOMIC, [at(1, UPDATE)], "stream", "Sets how a stream detects duplicate messages.") => stream_appends::xcfgset(store, args),
    Xclaim("xclaim", -6, ATOMIC, [at(1, UPDATE)], "stream", "Transfers pending entries to a consumer.") => stream_claims::xclaim(store, args),
    Xdel("xdel", -3, ATOMIC, [at(1, DELETE)], "stream", "Removes entries of a stream.") => streams::xdel(store, args),
    Xdelex("xdelex", -5, ATOMIC, [at(1, DELETE)], "stream", "Deletes entries of a stream, optionally only those that all groups have acknowledged.") => stream_removal::xdelex(store, args),
    Xgroup("xgroup", -2, ATOMIC_SLOW, [at(2, INSERT)], "stream", "Manages consumer groups.") => stream_groups::xgroup(store, args),
    Xinfo("xinfo", -2, READ_SLOW, [at(2, ACCESS)], "stream", "Returns information about a stream and its consumer groups.") => stream_info::xinfo(store, args),
    Xlen("xlen", 2, READ, [at(1, EXISTS)], "stream", "Counts the entries of a stream.") => streams::xlen(store, &args[1]),
    Xnack("xnack", -7, ATOMIC, [at(1, UPDATE)], "stream", "Releases pending entries, so that other consumers can claim them.") => stream_claims::xnack(store, args),
    Xpending("xpending", -3, READ_SLOW, [at(1, ACCESS)], "stream", "Returns the entries that were delivered but not acknowledged.") => stream_groups::xpending(store, args),
    Xrange("xrange", -4, READ_SLOW, [at(1, ACCESS)], "stream", "Returns a range of entries of a stream.") => streams::xrange(store, args, Direction::Forward),
    Xread("xread", -4, Attributes { access: Access::Read, plan: Plan::Blocking, fast: false }, [streams(1, ACCESS)], "stream", "Returns new entries of streams, optionally blocking until there are any.") => streams::xread(store, args),
    Xreadgroup("xreadgroup", -7, BLOCKING, [streams(4, ACCESS)], "stream", "Delivers entries of streams to a consumer in a group.") => stream_groups::xreadgroup(store, args),
    Xrevrange("xrevrange", -4, READ_SLOW, [at(1, ACCESS)], "stream", "Returns a range of entries of a stream in reverse order.") => streams::xrange(store, args, Direction::Backward),
    Xsetid("xsetid", -3, ATOMIC, [at(1, UPDATE)], "stream", "Sets the last ID of a stream.") => streams::xsetid(store, args),
    Xtrim("xtrim", -4, ATOMIC_SLOW, [at(1, DELETE)], "stream", "Removes the oldest entries of a stream.") => stream_appends::xtrim(store, args),
    Zadd("zadd", -4, ATOMIC, [at(1, UPDATE)], "sorted-set", "Adds members to a sorted set.") => sorted_sets::zadd(store, args),
    Zcard("zcard", 2, READ, [at(1, EXISTS)], "sorted-set", "Counts the members of a sorted set.") => sorted_sets::zcard(store, &args[1]),
    Zcount("zcount", 4, READ, [at(1, ACCESS)], "sorted-set", "Counts the members in a range of scores.") => sorted_sets::zcount(store, args, RangeBy::Score),
    Zdiff("zdiff", -3, READ_SLOW, [counted(2, ACCESS)], "sorted-set", "Returns the difference of sorted sets.") => sorted_set_algebra::execute(store, &args[1..], Difference, /* destination */ None),
    Zdiffstore("zdiffstore", -4, ATOMIC_SLOW, [at(1, OVERWRITE), counted(3, ACCESS)], "sorted-set", "Stores the difference of sorted sets.") => sorted_set_algebra::execute(store, &args[2..], Difference, Some(&args[1])),
    Zincrby("zincrby", 4, ATOMIC, [at(1, CHANGE)], "sorted-set", "Increments the score of a member.") => sorted_sets::zincrby(store, args),
    Zinter("zinter", -3, READ_SLOW, [counted(2, ACCESS)], "sorted-set", "Returns the intersection of sorted sets.") => sorted_set_algebra::execute(store, &args[1..], Intersection, /* destination */ None),
    Zintercard("zintercard", -3, READ_SLOW, [counted(2, ACCESS)], "sorted-set", "Counts the members of the intersection of sorted sets.") => sorted_set_algebra::zintercard(store, args),
    Zinterstore("zinterstore", -4, ATOMIC_SLOW, [at(1, OVERWRITE), counted(3, ACCESS)], "sorted-set", "Stores the intersection of sorted sets.") => sorted_set_algebra::execute(store, &args[2..], Intersection, Some(&args[1])),
    Zlexcount("zlexcount", 4, READ, [at(1, ACCESS)], "sorted-set", "Counts the members in a lexicographical range.") => sorted_sets::zcount(store, args, RangeBy::Lex),
    Zmpop("zmpop", -4, ATOMIC_SLOW, [counted(2, TAKE)], "sorted-set", "Pops members from the first non-empty sorted set.") => sorted_sets::zmpop(store, args),
    Zmscore("zmscore", -3, READ, [at(1, ACCESS)], "sorted-set", "Returns the scores of members.") => sorted_sets::zmscore(store, args),
    Zpopmax("zpopmax", -2, ATOMIC, [at(1, TAKE)], "sorted-set", "Removes and returns the members with the highest scores.") => sorted_sets::zpop(store, args, Extreme::Max),
    Zpopmin("zpopmin", -2, ATOMIC, [at(1, TAKE)], "sorted-set", "Removes and returns the members with the lowest scores.") => sorted_sets::zpop(store, args, Extreme::Min),
    Zrandmember("zrandmember", -2, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns random members of a sorted set.") => sorted_sets::zrandmember(store, args),
    Zrange("zrange", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns a range of members of a sorted set.") => sorted_sets::zrange(store, args, /* by */ None, Direction::Forward),
    Zrangebylex("zrangebylex", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns the members in a lexicographical range.") => sorted_sets::zrange(store, args, Some(RangeBy::Lex), Direction::Forward),
    Zrangebyscore("zrangebyscore", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns the members in a range of scores.") => sorted_sets::zrange(store, args, Some(RangeBy::Score), Direction::Forward),
    Zrangestore("zrangestore", -5, ATOMIC_SLOW, [at(1, OVERWRITE), at(2, ACCESS)], "sorted-set", "Stores a range of members of a sorted set.") => sorted_sets::zrangestore(store, args),
    Zrank("zrank", -3, READ, [at(1, ACCESS)], "sorted-set", "Returns the rank of a member, by ascending score.") => sorted_sets::zrank(store, args, Direction::Forward),
    Zrem("zrem", -3, ATOMIC, [at(1, DELETE)], "sorted-set", "Removes members from a sorted set.") => sorted_sets::zrem(store, args),
    Zremrangebylex("zremrangebylex", 4, ATOMIC_SLOW, [at(1, DELETE)], "sorted-set", "Removes the members in a lexicographical range.") => sorted_sets::zremrange(store, args, RangeBy::Lex),
    Zremrangebyrank("zremrangebyrank", 4, ATOMIC_SLOW, [at(1, DELETE)], "sorted-set", "Removes the members in a range of ranks.") => sorted_sets::zremrange(store, args, RangeBy::Rank),
    Zremrangebyscore("zremrangebyscore", 4, ATOMIC_SLOW, [at(1, DELETE)], "sorted-set", "Removes the members in a range of scores.") => sorted_sets::zremrange(store, args, RangeBy::Score),
    Zrevrange("zrevrange", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns a range of members of a sorted set in reverse order.") => sorted_sets::zrange(store, args, Some(RangeBy::Rank), Direction::Backward),
    Zrevrangebylex("zrevrangebylex", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns the members in a lexicographical range in reverse order.") => sorted_sets::zrange(store, args, Some(RangeBy::Lex), Direction::Backward),
    Zrevrangebyscore("zrevrangebyscore", -4, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Returns the members in a range of scores in reverse order.") => sorted_sets::zrange(store, args, Some(RangeBy::Score), Direction::Backward),
    Zrevrank("zrevrank", -3, READ, [at(1, ACCESS)], "sorted-set", "Returns the rank of a member, by descending score.") => sorted_sets::zrank(store, args, Direction::Backward),
    Zscan("zscan", -3, READ_SLOW, [at(1, ACCESS)], "sorted-set", "Iterates over the members and scores of a sorted set.") => sorted_sets::zscan(store, args),
    Zscore("zscore", 3, READ, [at(1, ACCESS)], "sorted-set", "Returns the score of a member.") => sorted_sets::zscore(store, args),
    Zunion("zunion", -3, READ_SLOW, [counted(2, ACCESS)], "sorted-set", "Returns the union of sorted sets.") => sorted_set_algebra::execute(store, &args[1..], Union, /* destination */ None),
    Zunionstore("zunionstore", -4, ATOMIC_SLOW, [at(1, OVERWRITE), counted(3, ACCESS)], "sorted-set", "Stores the union of sorted sets.") => sorted_set_algebra::execute(store, &args[2..], Union, Some(&args[1])),
        }
    };
}
pub(crate) use for_commands;

/// Generates [`Id`] and [`COMMANDS`].
macro_rules! table {
    ($handler_parameters:tt $($id:ident($name:literal, $arity:literal, $attributes:expr, $keys:expr, $group:literal, $summary:literal) $(=> $run:expr)?,)*) => {
        /// Identifies a supported command.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Id {
            $(#[doc = $summary] $id,)*
        }

        /// All supported commands, sorted by name.
        pub(crate) static COMMANDS: &[Spec] = &[$(Spec {
            name: $name,
            id: Id::$id,
            arity: $arity,
            access: $attributes.access,
            plan: $attributes.plan,
            fast: $attributes.fast,
            keys: &$keys,
            group: $group,
            summary: $summary,
        },)*];
    };
}
for_commands!(table);

#[cfg(test)]
mod tests;
