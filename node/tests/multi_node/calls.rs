//! A valid call of every command that has keys, and the ways in which a client can send a call.

use super::virtual_time::command;
use redis::Value;
use redis::aio::MultiplexedConnection;

/// The calls. Another test checks that they cover the command table.
const CALLS: &str = include_str!("../../../tests/processes/tenants/commands.txt");
/// The script and the function that the calls name.
const SCRIPT: &str = "return(redis.call('get',ARGV[1]))";
const LIBRARY: &str = "#!lua name=calls\nredis.register_function{function_name='read', flags={'no-writes'}, \
                       callback=function(_, args) return redis.call('get', args[1]) end}";
/// The commands that create the key of each placeholder. A collection has one element, so that random choices have one result.
const SAMPLES: [&str; 10] = [
    "SET $string sample",
    "HSET $hash 0 sample",
    "RPUSH $list a",
    "SADD $set a",
    "GEOADD $zset 1 1 a",
    "XADD $stream 1-1 a sample",
    "XGROUP CREATE $stream group 0",
    "PFADD $hll a",
    "BF.ADD $bloom a",
    r#"JSON.SET $json . ["sample",1,true,{"sample":1}]"#,
];

/// The arguments of a command.
pub type Arguments = Vec<Vec<u8>>;

/// A call in which the keys are placeholders, such as `$list`.
#[derive(Clone, Debug)]
pub struct Call {
    pub line: String,
    arguments: Arguments,
}

/// How a command is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Alone,
    /// Among enough transactions that the node merges them into one program.
    Pipeline,
    Multi,
    Script,
}

/// Returns all calls that have keys, and loads the scripts that they need.
pub async fn load(client: &mut MultiplexedConnection) -> Vec<Call> {
    command("FUNCTION LOAD REPLACE").arg(LIBRARY).exec_async(client).await.unwrap();
    let sha: String = command("SCRIPT LOAD").arg(SCRIPT).query_async(client).await.unwrap();
    command("SET dumped sample").exec_async(client).await.unwrap();
    let dump: Vec<u8> = command("DUMP dumped").query_async(client).await.unwrap();
    let argument = |word: &str| match word {
        "@sha" => sha.clone().into_bytes(),
        "@dump" => dump.clone(),
        "@db" => b"2".to_vec(),
        // The ID of a new stream entry.
        "*" => b"5-5".to_vec(),
        word => word.as_bytes().to_vec(),
    };
    let rows = CALLS.lines().filter(|row| !row.starts_with('#') && row.contains('$'));
    let lines = rows
        .filter_map(|row| row.split_once(' '))
        .flat_map(|(names, arguments)| names.split(',').map(move |name| format!("{name} {arguments}")));
    lines.map(|line| Call { arguments: line.split(' ').map(argument).collect(), line }).collect()
}

impl Call {
    pub fn name(&self) -> &str {
        self.line.split(' ').next().unwrap()
    }

    /// Returns the distinct placeholders, in order.
    pub fn keys(&self) -> Vec<&str> {
        let mut keys = Vec::from_iter(self.line.split(' ').filter(|word| word.starts_with('$')));
        keys.dedup();
        keys
    }

    /// Returns the arguments, with the key that `key_for` returns for each placeholder.
    pub fn arguments(&self, key_for: impl Fn(&str) -> String) -> Arguments {
        let argument = |(word, argument): (&str, &Vec<u8>)| match word.starts_with('$') {
            true => key_for(word).into_bytes(),
            false => argument.clone(),
        };
        self.line.split(' ').zip(&self.arguments).map(argument).collect()
    }

    /// Returns the routes on which the command is allowed.
    pub fn routes(&self) -> &'static [Route] {
        let is_script = self.name().starts_with("eval") || self.name().starts_with("fcall");
        let needs_context = self.line.starts_with("annulus PUT") || self.line.starts_with("annulus DEL");
        if needs_context || self.name() == "watch" {
            &[Route::Alone, Route::Pipeline]
        } else if is_script {
            &[Route::Alone, Route::Pipeline, Route::Multi]
        } else {
            &[Route::Alone, Route::Pipeline, Route::Multi, Route::Script]
        }
    }
}

/// Gives `key` a value of the type that `placeholder` names.
pub async fn create_sample(client: &mut MultiplexedConnection, placeholder: &str, key: &str) {
    for line in SAMPLES.iter().filter(|line| line.split(' ').any(|word| word == placeholder)) {
        send(client, Route::Alone, words(&line.replace(placeholder, key))).await;
    }
}

pub fn words(line: &str) -> Arguments {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Sends a command, and returns its reply as [text](to_text).
pub async fn send(client: &mut MultiplexedConnection, route: Route, arguments: Arguments) -> String {
    let (commands, position) = match route {
        Route::Alone => (vec![arguments], 0),
        Route::Pipeline => {
            let mut pops = Vec::from_iter((0..5).map(|number| words(&format!("LPOP neighbour{number}"))));
            pops.insert(2, arguments);
            (pops, 2)
        }
        Route::Multi => (vec![words("MULTI"), arguments, words("EXEC")], 1),
        Route::Script => (vec![[words("EVAL return(redis.pcall(unpack(ARGV))) 0"), arguments].concat()], 0),
    };
    let mut pipeline = redis::pipe();
    for arguments in &commands {
        pipeline.add_command(redis::Cmd::new().arg(arguments).take());
    }
    let replies = client.send_packed_commands(&pipeline, 0, commands.len()).await;
    match (route, &replies.expect("the connection stays open")[position..]) {
        (Route::Multi, [Value::SimpleString(_queued), Value::Array(replies)]) => to_text(&replies[0]),
        (Route::Multi, [Value::SimpleString(_queued), failure]) => to_text(failure),
        (_, replies) => to_text(&replies[0]),
    }
}

/// Formats a reply. An error is a minus sign, followed by its message.
pub fn to_text(reply: &Value) -> String {
    match reply {
        Value::ServerError(error) => format!("-{} {}", error.code(), error.details().unwrap_or_default()),
        Value::BulkString(bytes) => format!("'{}'", bytes.escape_ascii()),
        Value::Array(replies) => format!("[{}]", Vec::from_iter(replies.iter().map(to_text)).join(" ")),
        other => format!("{other:?}"),
    }
}
