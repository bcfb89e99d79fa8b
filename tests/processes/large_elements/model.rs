//! A model of one collection. Each operation is also sent to a server, and fails unless the reply agrees with the model.

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use redis::{Cmd, Connection, Value, cmd};

/// The documented limit of an element, or of a field with its value.
pub const ELEMENT_BYTES_MAX: usize = (8 << 20) - (8 << 10);
/// Only shorter members of a sorted set may have equal scores, because the prefixes that such members share are limited.
const TIED_BYTES_MAX: usize = 300_000;
/// Only shorter elements may be the names of fields. A name with an expiry time is stored three times.
const FIELD_NAME_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    List,
    Set,
    /// Every third field has an expiry time, if the server supports that.
    Hash,
    SortedSet,
    Stream,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The score or the stream ID. Zero for the other kinds.
    order: u64,
    /// A member, a list element or a field name.
    name: Vec<u8>,
    /// The value of a field, in a hash or a stream.
    value: Vec<u8>,
}

#[derive(Clone)]
pub struct Model {
    pub kind: Kind,
    pub key: String,
    /// In the collection's order. A set or hash is sorted.
    elements: Vec<Element>,
    last_id: u64,
}

impl Model {
    pub fn new(kind: Kind) -> Self {
        Self { kind, key: format!("{kind:?}"), elements: Vec::new(), last_id: 0 }
    }

    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns an element of this size. Half of the elements differ only in their last bytes. Very short ones may repeat.
    pub fn generate(&mut self, random: &mut StdRng, bytes: usize) -> Element {
        self.last_id += 1;
        let (id, mut text) = (self.last_id.to_le_bytes(), vec![b'x'; bytes]);
        let id = &id[..bytes.min(4)];
        let start = if random.random() { 0 } else { bytes - id.len() };
        text[start..start + id.len()].copy_from_slice(id);
        let mut element = Element { order: 0, name: text, value: Vec::new() };
        match self.kind {
            Kind::List | Kind::Set => {}
            Kind::SortedSet if bytes <= TIED_BYTES_MAX => element.order = random.random_range(0..50) << 32,
            Kind::SortedSet => element.order = (random.random_range(0..50) << 32) + self.last_id,
            Kind::Hash if bytes <= FIELD_NAME_BYTES_MAX && random.random_ratio(1, 3) => {}
            Kind::Hash | Kind::Stream => {
                element.value = std::mem::replace(&mut element.name, id.to_vec()).split_off(id.len());
                element.order = if self.kind == Kind::Stream { self.last_id } else { 0 };
            }
        }
        element
    }

    /// Adds or replaces an element, and returns its index.
    pub fn add(&mut self, server: &mut Connection, random: &mut StdRng, element: Element) -> Result<usize> {
        let is_left = self.kind == Kind::List && random.random();
        let reply: Value = self.add_command(&element, is_left).query(server)?;
        let old_len = self.len();
        let index = match self.kind {
            Kind::List if is_left => 0,
            Kind::List | Kind::Stream => old_len,
            Kind::Set | Kind::Hash | Kind::SortedSet => {
                self.elements.retain(|other| other.name != element.name);
                self.elements.partition_point(|other| *other < element)
            }
        };
        if self.kind == Kind::Hash && random.random_ratio(1, 3) {
            let mut expire = self.command("HEXPIRE");
            expire.arg(random.random_range(10_000..20_000)).arg("FIELDS").arg(1).arg(&element.name);
            ensure!(expire.query::<[i64; 1]>(server)? == [1], "HEXPIRE did not find the field");
        }
        let expected = match self.kind {
            Kind::List => Value::Int(i64::try_from(old_len + 1)?),
            Kind::Stream => Value::BulkString(format!("{}-0", element.order).into_bytes()),
            _ => Value::Int((self.len() == old_len).into()),
        };
        ensure!(reply == expected, "adding returned {reply:?} instead of {expected:?}");
        self.elements.insert(index, element);
        Ok(index)
    }

    /// Checks one element.
    pub fn read(&self, server: &mut Connection, index: usize) -> Result<()> {
        let element @ Element { order, name, value } = &self.elements[index];
        let is_equal = match self.kind {
            Kind::List => self.command("LINDEX").arg(index).query::<Vec<u8>>(server)? == *name,
            Kind::Set => self.command("SISMEMBER").arg(name).query(server)?,
            Kind::Hash => self.command("HGET").arg(name).query::<Option<Vec<u8>>>(server)?.as_ref() == Some(value),
            Kind::SortedSet => {
                self.command("ZRANK").arg(name).arg("WITHSCORE").query::<(usize, u64)>(server)? == (index, *order)
            }
            Kind::Stream => self.stream_entry(server, *order)?.as_ref() == Some(element),
        };
        ensure!(is_equal, "element {index} differs");
        Ok(())
    }

    /// Removes one element, and checks that it is gone.
    pub fn remove(&mut self, server: &mut Connection, index: usize) -> Result<()> {
        let Element { order, name, .. } = self.elements.remove(index);
        let (remove, lookup) = match self.kind {
            Kind::List if index == 0 || index == self.len() => {
                let popped: Vec<u8> = self.command(if index == 0 { "LPOP" } else { "RPOP" }).query(server)?;
                ensure!(popped == name, "another element was popped");
                return self.check_len(server);
            }
            Kind::List => {
                self.command("LSET").arg(index).arg("marked").exec(server)?;
                (self.command("LREM").arg(1).arg("marked").clone(), self.command("LPOS").arg("marked").clone())
            }
            Kind::Set => (self.command("SREM").arg(&name).clone(), self.command("SISMEMBER").arg(&name).clone()),
            Kind::Hash => (self.command("HDEL").arg(&name).clone(), self.command("HGET").arg(&name).clone()),
            Kind::SortedSet => {
                (self.command("ZREM").arg(&name).clone(), self.command("ZSCORE").arg(&name).clone())
            }
            Kind::Stream => (self.command("XDEL").arg(order).clone(), self.command("XDEL").arg(order).clone()),
        };
        ensure!(remove.query::<u64>(server)? == 1, "the element was not found");
        ensure!(matches!(lookup.query(server)?, Value::Nil | Value::Int(0)), "the element remains");
        self.check_len(server)
    }

    /// Removes the first elements, with one command if the kind has an order.
    pub fn trim(&mut self, server: &mut Connection, count: usize) -> Result<()> {
        match self.kind {
            _ if count == 0 => {}
            Kind::Set | Kind::Hash => return (0..count).try_for_each(|_| self.remove(server, 0)),
            Kind::List => self.command("LTRIM").arg(count).arg(-1).exec(server)?,
            Kind::SortedSet => self.command("ZREMRANGEBYRANK").arg(0).arg(count - 1).exec(server)?,
            Kind::Stream => self.command("XTRIM").arg("MAXLEN").arg(self.len() - count).exec(server)?,
        }
        self.elements.drain(..count);
        self.check_len(server)
    }

    /// Returns the index of the largest element.
    pub fn largest(&self) -> Option<usize> {
        (0..self.len()).max_by_key(|&index| self.elements[index].name.len() + self.elements[index].value.len())
    }

    /// Writes all elements to another server, which does not have the key.
    pub fn write_all(&self, server: &mut Connection) -> Result<()> {
        let is_left = false;
        Ok(self.elements.iter().try_for_each(|element| self.add_command(element, is_left).exec(server))?)
    }

    /// Compares all elements, with commands that each return a few.
    pub fn check_all(&self, server: &mut Connection) -> Result<()> {
        self.check_len(server)?;
        for name in [["MEMORY", "USAGE"], ["OBJECT", "ENCODING"]] {
            cmd(name[0]).arg(name[1]).arg(&self.key).exec(server).context(name[0])?;
        }
        let scan = match self.kind {
            Kind::List | Kind::Stream => return (0..self.len()).try_for_each(|index| self.read(server, index)),
            Kind::Set => "SSCAN",
            Kind::Hash => "HSCAN",
            Kind::SortedSet => "ZSCAN",
        };
        let (mut found, mut cursor) = (Vec::new(), Some(0));
        while let Some(from) = cursor {
            let (next, items): (u64, Vec<Vec<u8>>) = self.command(scan).arg(from).query(server).context(scan)?;
            let mut items = items.into_iter();
            while let Some(name) = items.next() {
                let mut element = Element { order: 0, name, value: Vec::new() };
                match self.kind {
                    Kind::Hash => element.value = items.next().context("no value")?,
                    Kind::SortedSet => {
                        element.order = String::from_utf8(items.next().context("no score")?)?.parse()?
                    }
                    _ => {}
                }
                found.push(element);
            }
            cursor = (next > 0).then_some(next);
        }
        found.sort_unstable();
        ensure!(found == self.elements, "{scan} returned other elements: {} of {}", found.len(), self.len());
        Ok(())
    }

    fn check_len(&self, server: &mut Connection) -> Result<()> {
        let name = ["LLEN", "SCARD", "HLEN", "ZCARD", "XLEN"][self.kind as usize];
        let len: usize = self.command(name).query(server)?;
        ensure!(len == self.len(), "{name} is {len} instead of {}", self.len());
        Ok(())
    }

    fn add_command(&self, Element { order, name, value }: &Element, is_left: bool) -> Cmd {
        let mut command = self.command(match self.kind {
            Kind::List if is_left => "LPUSH",
            kind => ["RPUSH", "SADD", "HSET", "ZADD", "XADD"][kind as usize],
        });
        let (has_order, has_value) =
            (matches!(self.kind, Kind::SortedSet | Kind::Stream), matches!(self.kind, Kind::Hash | Kind::Stream));
        command.arg(has_order.then_some(order)).arg(name).arg(has_value.then_some(value));
        command
    }

    fn stream_entry(&self, server: &mut Connection, id: u64) -> Result<Option<Element>> {
        type Entry = (String, (Vec<u8>, Vec<u8>));
        let entries: Vec<Value> = self.command("XRANGE").arg(id).arg(id).query(server)?;
        let [entry] = &entries[..] else { bail!("XRANGE returned {} entries", entries.len()) };
        let (_, (name, value)): Entry = redis::from_redis_value_ref(entry)?;
        Ok(Some(Element { order: id, name, value }))
    }

    fn command(&self, name: &str) -> Cmd {
        let mut command = cmd(name);
        command.arg(&self.key);
        command
    }
}
