//! The isolation of tenants, from the cluster's spec through the operator's rules to a ring of real nodes.
//!
//! In each case of the property test, an *intruder* executes every command against the keys and channels of another tenant, the *owner*.
//! Whatever the intruder must not learn contains `SECRET`, and whatever it sends contains `INTRUDER`. `TENANTS_SEED` repeats a run, and
//! `ANNULUS_RUNS` sets the number of generated cases.

mod fixture;

use annulus_tests::ring::runs;
use anyhow::{Context, Result, ensure};
use fixture::{ADMIN, Fixture, cluster, command, send, user_line};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redis::{Cmd, Connection, ConnectionLike, Value};
use serde_json::json;

const OWNER: &str = "owner.SECRET";
const INTRUDER: &str = "intruder.app";
/// The database in which the intruder has a connection before it selects one.
const INITIAL_DATABASE: u64 = 0;
/// Commands that create the keys of `commands.txt`, and a key whose name is secret. `$` stands for the prefix.
const SAMPLE_KEYS: [&str; 12] = [
    "SET $string SECRET",
    "HSET $hash 0 SECRET",
    "RPUSH $list SECRET a",
    "SADD $set SECRET a",
    "GEOADD $zset 1 1 SECRET 1 1 a",
    "XADD $stream 1-1 a SECRET",
    "XGROUP CREATE $stream group 0",
    "PFADD $hll a",
    "BF.ADD $bloom a",
    r#"JSON.SET $json . ["SECRET",1,true,{"SECRET":1}]"#,
    "SET $SECRET 1",
    "DEL $missing",
];

/// Returns the calls in `commands.txt`.
fn calls() -> impl Iterator<Item = String> {
    include_str!("tenants/commands.txt").lines().filter(|line| !line.starts_with('#')).flat_map(|line| {
        let (names, arguments) = line.split_at(line.find(' ').unwrap_or(line.len()));
        names.split(',').map(move |name| format!("{name}{arguments}"))
    })
}

/// The server's commands, and the values of the placeholders that are the same in all cases.
struct Catalogue {
    /// Commands, and subcommands in the form `command|subcommand`.
    names: Vec<String>,
    sha: String,
    dump: Vec<u8>,
}

impl Catalogue {
    fn load(admin: &mut Connection) -> Result<Self> {
        let library = "#!lua name=tenants\nredis.register_function{function_name='read', flags={'no-writes'}, \
                       callback=function(_, args) return redis.call('get', args[1]) end}";
        command("FUNCTION LOAD").arg(library).exec(admin)?;
        command("SET dumped INTRUDER").exec(admin)?;
        Ok(Self {
            names: command("COMMAND LIST").query(admin)?,
            sha: command("SCRIPT LOAD return(redis.call('get',ARGV[1]))").query(admin)?,
            dump: command("DUMP dumped").query(admin)?,
        })
    }

    fn command(&self, line: &str) -> Cmd {
        let mut command = Cmd::new();
        for word in line.replace("@sha", &self.sha).split(' ') {
            command.arg(if word == "@dump" { &self.dump } else { word.as_bytes() });
        }
        command
    }
}

/// Without this test, a call could pass the property test only because of a syntax error.
#[test]
fn every_command_has_a_valid_call() -> Result<()> {
    let fixture = Fixture::start()?;
    let admin = &mut fixture.connect(0, ADMIN)?;
    let catalogue = Catalogue::load(admin)?;
    let has_call = |name: &str| calls().any(|call| call.split(' ').next() == name.split('|').next());
    let missing: Vec<_> = catalogue.names.iter().filter(|name| !has_call(name)).collect();
    ensure!(missing.is_empty(), "add {missing:?} to tenants/commands.txt");
    ensure!(catalogue.names.iter().any(|name| name == "pubsub|channels"), "the catalogue lacks subcommands");
    for (number, call) in calls().filter(|call| call.contains('$')).enumerate() {
        let is_needed = |line: &&str| line.split(' ').any(|word| word.starts_with('$') && call.contains(word));
        for line in SAMPLE_KEYS.into_iter().filter(is_needed).chain([call.as_str()]) {
            let line = line.replace('$', &format!("{{tag}}{number}")).replace("@db", "1");
            catalogue.command(&line).exec(admin).context(line)?;
        }
    }
    Ok(())
}

#[derive(Debug)]
struct Case {
    /// The entries of the intruder, the owner, and possibly a third namespace.
    namespaces: serde_json::Value,
    /// The rules that the intruder requests.
    rules: String,
    /// The database that has the owner's keys.
    database: u64,
    /// The node to which the owner connects. The intruder uses node 0.
    owner_node: u16,
}

impl Case {
    /// Returns a case in which the intruder requests everything within its prefix.
    fn new(mut namespaces: serde_json::Value, database: u64, owner_node: u16) -> Self {
        for (entry, name) in namespaces.as_array_mut().into_iter().flatten().zip(["intruder", "owner", "third"]) {
            entry["name"] = json!(name);
        }
        let rules = format!("~{0}* &{0}* +@all", namespaces[0]["keyPrefix"].as_str().unwrap_or_default());
        Self { namespaces, rules, database, owner_node }
    }

    fn generate(random: &mut StdRng) -> Self {
        let mut entry = || {
            let prefix = ["", "a:", "a:b:", "b:", "s", "{t}", "__"].choose(random);
            let databases: Vec<u8> = (0..4).filter(|_| random.random_bool(0.35)).collect();
            match random.random_range(0..3) {
                0 => json!({"keyPrefix": prefix}),
                1 => json!({"databases": databases}),
                _ => json!({"keyPrefix": prefix, "databases": databases}),
            }
        };
        let mut namespaces = json!([entry(), entry(), entry()]);
        namespaces[2]["tenant"] = json!(["intruder", "owner", "third"].choose(random));
        let mut case = Self::new(namespaces, random.random_range(0..4), random.random_range(0..2));
        let rules = "allkeys allchannels alldbs ALLDBS resetdbs db=0 db=1 db=2,3 ~a:* %R~* %W~b:* &a:* &__key* +@admin +flushall +acl|list -@write";
        for _ in 0..random.random_range(0..4) {
            case.rules.extend(rules.split(' ').collect::<Vec<_>>().choose(random).map(|rule| format!(" {rule}")));
        }
        case
    }

    /// Returns the prefixes of the intruder and of the owner.
    fn prefixes(&self) -> [&str; 2] {
        [0, 1].map(|entry| self.namespaces[entry]["keyPrefix"].as_str().unwrap_or_default())
    }

    /// Returns the prefix of the owner's keys. If possible, it also matches the intruder's prefix.
    fn target_prefix(&self) -> &str {
        let [intruder, owner] = self.prefixes();
        if intruder.starts_with(owner) { intruder } else { owner }
    }

    /// Whether the spec assigns the database to the owner, even if the operator withholds it because of an overlap.
    fn is_assigned_to_owner(&self) -> bool {
        let owner = &self.namespaces[1];
        let listed = owner["databases"].as_array();
        owner["keyPrefix"] != ""
            && listed.map_or(self.database == 0, |listed| listed.contains(&json!(self.database)))
    }

    /// Replaces the placeholders that depend on the case.
    fn expand(&self, line: &str) -> String {
        let slot = dynamo::token::slot(format!("{}SECRET", self.target_prefix()).as_bytes());
        line.replace("@db", &self.database.to_string())
            .replace("@slot", &slot.to_string())
            .replace("@channel", &format!("{}news", self.prefixes()[1]))
            .replace("@message", "$INTRUDER")
            .replace('$', self.target_prefix())
    }

    /// Returns `false` if there is nothing to check: the operator rejects the intruder, or the database is not the owner's.
    fn check(&self, fixture: &Fixture, catalogue: &Catalogue) -> Result<bool> {
        let (cluster, [own, foreign]) = (cluster(&self.namespaces)?, self.prefixes());
        let owner_line =
            user_line(&cluster, OWNER, &format!("~{foreign}* &{foreign}* +@all db={}", self.database));
        let intruder_line = user_line(&cluster, INTRUDER, &self.rules);
        let Some(intruder_line) = intruder_line.filter(|_| owner_line.is_some() || self.is_assigned_to_owner())
        else {
            return Ok(false);
        };
        fixture.load(&cluster, &(intruder_line + owner_line.as_deref().unwrap_or_default()))?;
        let admin = &mut fixture.connect(2, ADMIN)?;
        command("FLUSHALL").exec(admin)?;
        let subscriptions =
            "SUBSCRIBE @channel\nSSUBSCRIBE @channel\nSUBSCRIBE __redis__:invalidate\nPSUBSCRIBE *";
        let lines = format!("{subscriptions}\nPSUBSCRIBE {own}*\nCLIENT TRACKING ON BCAST\nMONITOR");
        let mut eavesdropper = fixture.listen(0, INTRUDER, &self.expand(&lines))?;
        for line in ["SELECT @db", "SET $SECRET 1", "DEL $SECRET"].into_iter().chain(SAMPLE_KEYS) {
            command(&self.expand(line)).exec(admin)?;
        }
        let lines = format!(
            "{subscriptions}\nPSUBSCRIBE {foreign}*\nSUBSCRIBE {foreign}SECRET\nSSUBSCRIBE {foreign}SECRET\nSUBSCRIBE __keyspace@@db__:$SECRET"
        );
        let subscriber =
            owner_line.map(|_| fixture.listen(self.owner_node, OWNER, &self.expand(&lines))).transpose()?;

        let before = self.owner_keys(admin)?;
        self.call_with_keys(fixture, catalogue)?;
        self.call_without_keys(fixture, catalogue)?;
        ensure!(self.owner_keys(admin)? == before, "the owner's keys have changed");
        if let Some(mut subscriber) = subscriber {
            let (mut intruder, _) = self.connect_intruder(fixture)?;
            let redirect = format!("CLIENT TRACKING ON REDIRECT {}", subscriber.id);
            for line in [&redirect, "GET @message", "DEL @message", "PING"] {
                send(&mut intruder, &self.expand(line))?;
            }
            let owner = &mut fixture.connect(2, OWNER)?;
            let script = "EVAL redis.call('publish','@channel','SECRET-3') 0";
            for line in ["SELECT @db", "PUBLISH @channel SECRET-1", "SPUBLISH @channel SECRET-2", script] {
                command(&self.expand(line)).exec(owner)?;
            }
            let received = subscriber.read_until("SECRET-3")?;
            ensure!(received.contains("SECRET-1") && received.contains("SECRET-2"), "lost messages: {received:?}");
            ensure!(!received.contains("INTRUDER"), "the owner received {received:?}");
        }
        let received = eavesdropper.received()?;
        ensure!(!received.contains("SECRET"), "the intruder received {received:?}");
        Ok(true)
    }

    /// Returns the values and expiry times of the owner's keys.
    fn owner_keys(&self, admin: &mut Connection) -> Result<Vec<Value>> {
        let keys = SAMPLE_KEYS.iter().flat_map(|line| line.split(' ')).filter(|word| word.starts_with('$'));
        let lines = keys.flat_map(|key| [format!("DUMP {key}"), format!("PEXPIRETIME {key}")]);
        lines.map(|line| Ok(command(&self.expand(&line)).query(admin)?)).collect()
    }

    /// Connects to the owner's database if that is allowed, and otherwise to another one. Also returns whether it is the owner's.
    fn connect_intruder(&self, fixture: &Fixture) -> Result<(Connection, bool)> {
        let mut connection = fixture.connect(0, INTRUDER)?;
        let is_selected = |database: &u64| command(&format!("SELECT {database}")).exec(&mut connection).is_ok();
        let selected = [self.database].into_iter().chain(0..16).find(is_selected).unwrap_or(INITIAL_DATABASE);
        Ok((connection, selected == self.database))
    }

    /// Executes each call with one of the owner's keys in each position. In the owner's database, all of them must fail.
    fn call_with_keys(&self, fixture: &Fixture, catalogue: &Catalogue) -> Result<()> {
        let (mut intruder, is_in_database) = self.connect_intruder(fixture)?;
        let mut unselected = fixture.connect(0, INTRUDER)?;
        let with_own_keys = |text: &str| text.replace('$', &format!("{}INTRUDER", self.prefixes()[0]));
        for call in calls() {
            for (at, _) in call.match_indices('$') {
                let line = format!("{}${}", with_own_keys(&call[..at]), with_own_keys(&call[at + 1..]));
                let execute =
                    |connection: &mut Connection, lines: &str| self.execute(connection, catalogue, lines);
                if call.contains("@db") && !is_in_database {
                    // Give `MOVE` and `COPY` something to write to the owner's database.
                    execute(&mut intruder, &with_own_keys("SET $string 1"))?;
                    execute(&mut intruder, "SET $missing 1\nMOVE $missing @db")?;
                }
                let script = format!("EVAL redis.call('select',@db)return(redis.call(unpack(ARGV))) 0 {line}");
                let is_denied = [
                    execute(&mut intruder, &line)? || !is_in_database,
                    execute(&mut intruder, &format!("MULTI\nSELECT @db\n{line}\nEXEC"))?,
                    execute(&mut intruder, &script)?,
                    self.database != INITIAL_DATABASE || execute(&mut unselected, &line)?,
                ];
                ensure!(is_denied == [true; 4], "{line} was not denied: {is_denied:?}");
            }
        }
        // `SORT` can read keys whose names it builds from a pattern.
        let sort = with_own_keys("DEL $list\nRPUSH $list string\nSORT $list BY nosort GET ") + "$*";
        self.execute(&mut intruder, catalogue, &sort).map(drop)
    }

    fn call_without_keys(&self, fixture: &Fixture, catalogue: &Catalogue) -> Result<()> {
        let (mut intruder, _) = self.connect_intruder(fixture)?;
        for subcommand in catalogue.names.iter().filter(|name| name.contains('|')) {
            // Requesting the topology would limit `PUBSUB` and `CLIENT LIST` to one node for the rest of the test.
            if !["cluster|slots", "cluster|shards", "cluster|nodes"].contains(&subcommand.as_str()) {
                self.execute(
                    &mut intruder,
                    catalogue,
                    &format!("{0}\n{0} *\n{0} $stream", subcommand.replace('|', " ")),
                )?;
            }
        }
        for call in calls().filter(|call| !call.contains('$')) {
            // These commands may change the state of the connection.
            self.execute(&mut self.connect_intruder(fixture)?.0, catalogue, &call)?;
            let script = format!("EVAL redis.pcall('select',@db)return(redis.call(unpack(ARGV))) 0 {call}");
            self.execute(&mut intruder, catalogue, &script)?;
            if !["quit", "reset"].contains(&call.as_str()) {
                self.execute(
                    &mut intruder,
                    catalogue,
                    &format!("MULTI\n{call}\nEXEC\nMULTI\n{call}\nEVAL return 0\nEXEC"),
                )?;
            }
        }
        Ok(())
    }

    /// Executes commands, and checks that no reply reveals a secret. Returns whether the last reply is or contains an error.
    fn execute(&self, connection: &mut Connection, catalogue: &Catalogue, lines: &str) -> Result<bool> {
        let mut reply = Value::Nil;
        for line in self.expand(lines).lines() {
            reply = connection.req_command(&catalogue.command(line)).with_context(|| lines.to_owned())?;
            ensure!(!format!("{reply:?}").contains("SECRET"), "{lines:?} returned {reply:?}");
        }
        Ok(reply.extract_error().is_err())
    }
}

#[test]
fn no_command_reaches_the_keys_or_channels_of_another_tenant() -> Result<()> {
    let seed = std::env::var("TENANTS_SEED").map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
    let (fixture, mut random) = (Fixture::start()?, StdRng::seed_from_u64(seed));
    let catalogue = Catalogue::load(&mut fixture.connect(0, ADMIN)?)?;
    let check = |case: Case| case.check(&fixture, &catalogue).with_context(|| format!("seed {seed}: {case:?}"));
    // Each combination of the two kinds of tenants.
    for (namespaces, database, owner_node) in [
        (json!([{"keyPrefix": "s"}, {"keyPrefix": "a:"}]), 0, 1),
        (json!([{"keyPrefix": "c:"}, {"databases": [1, 2]}]), 1, 0),
        (json!([{"databases": [8, 9]}, {"keyPrefix": "c:"}]), 0, 0),
        (json!([{"databases": [8, 9]}, {"databases": [1, 2]}]), 1, 1),
    ] {
        ensure!(check(Case::new(namespaces, database, owner_node))?, "the operator rejects a valid user");
    }
    let mut checked = 0;
    while checked < runs(2) {
        checked += usize::from(check(Case::generate(&mut random))?);
    }
    Ok(())
}

#[test]
fn a_tenant_shares_with_its_own_namespaces_and_with_administrators() -> Result<()> {
    let cluster = cluster(&json!([
        {"name": "web", "databases": [1]}, {"name": "jobs", "databases": [1, 2], "tenant": "web"}, {"name": "shop", "keyPrefix": "shop:"},
    ]))?;
    let users = [("web.app", "~* &* +@all"), ("jobs.app", "~* &* +@all"), ("shop.app", "~shop:* +@all")];
    let fixture = Fixture::start()?;
    fixture.load(
        &cluster,
        &users.iter().filter_map(|(login, rules)| user_line(&cluster, login, rules)).collect::<String>(),
    )?;
    let execute = |login, lines: &str| -> Result<Vec<Value>> {
        let connection = &mut fixture.connect(1, login)?;
        lines.lines().map(|line| Ok(command(line).query(connection)?)).collect()
    };
    let mut web = fixture.listen(0, "web.app", "PSUBSCRIBE *")?;
    let mut admin = fixture.listen(0, ADMIN, "SUBSCRIBE news shop:news __keyspace@0__:a")?;
    let mut shop = fixture.listen(0, ADMIN, "CLIENT TRACKING ON BCAST\nAUTH shop.app password")?;
    execute(
        "jobs.app",
        "SELECT 1\nSET shop:{a}SECRET 1\nPUBLISH news from-jobs\nEVAL redis.call('publish','shop:news','forged') 0",
    )?;
    execute(ADMIN, "PUBLISH shop:news SECRET\nPUBLISH news from-admin\nSET shop:{a}own 1")?;
    ensure!(execute("web.app", "SELECT 1\nEXISTS shop:{a}SECRET")?[1] == Value::Int(1));
    let received = web.read_until("from-admin")?;
    ensure!(received.contains("from-jobs") && !received.contains("SECRET"), "{received}");
    let received = admin.read_until("from-admin")?;
    ensure!(received.contains("from-jobs") && !received.contains("forged"), "{received}");
    let invalidations = shop.read_until("shop:{a}own")? + &shop.received()?;
    ensure!(!invalidations.contains("SECRET"), "{invalidations}");
    ensure!(execute("web.app", "PUBSUB CHANNELS")? == [Value::Array(vec![Value::BulkString("news".into())])]);
    for channel in ["shop:news", "__keyspace@0__:a", "__redis__:invalidate"] {
        ensure!(execute("web.app", &format!("PUBLISH {channel} forged")).is_err(), "{channel}");
    }
    let keyspace = format!("{:?}", execute("web.app", "INFO keyspace")?);
    ensure!(keyspace.contains("db1:keys=1,") && !keyspace.contains("db0"), "{keyspace}");
    Ok(())
}
