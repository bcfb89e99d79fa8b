//! The Lua libraries of `FUNCTION LOAD`: loads a library by running its code, and maintains the list of loaded libraries.

use super::lua::{check, discover_functions, sha1_hex, wrap_library};
use crate::protocol::error::CommandError;
use crate::protocol::inline::split_words;
use crate::protocol::reply::Reply;
use bytes::Bytes;
use std::sync::Arc;

/// Maximum total size of the code of all libraries, in bytes. Every node holds all libraries in memory.
const BYTES_MAX: usize = 8 << 20;
/// Maximum number of libraries.
const LIBRARIES_MAX: usize = 500;

/// A function library.
#[derive(Debug)]
pub(crate) struct Library {
    pub(crate) name: String,
    pub(crate) code: Bytes,
    /// SHA-1 of the code.
    pub(crate) sha: String,
    /// The code, wrapped in a script that calls one of the library's functions. The script runs like an `EVAL`, with the
    /// function's name as its last argument.
    pub(crate) script: Bytes,
    pub(crate) functions: Vec<Function>,
}

/// A function that a library has registered.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: Bytes,
    pub(crate) description: Option<Bytes>,
    pub(crate) flags: Vec<Bytes>,
}

impl Library {
    /// Loads a library by running its code once, to discover the functions that it registers.
    pub(crate) fn load(code: &Bytes) -> Result<Self, CommandError> {
        let name = parse_name(code)?;
        // The first line is not Lua. Its newline is retained, so that line numbers stay correct.
        let body = code.slice(code.iter().position(|&byte| byte == b'\n').unwrap_or(code.len())..);
        let functions = match discover_functions(&body)? {
            Reply::Array(functions) => functions.into_iter().filter_map(Function::from_reply).collect(),
            Reply::Error(reason) => return Err(CommandError::Other(reason)),
            _ => Vec::new(),
        };
        let script = wrap_library(&body);
        // Fail now if the script does not compile.
        check(&script)?;
        // Copy the code, because a slice would retain the client's whole request buffer.
        let code = Bytes::copy_from_slice(code);
        Ok(Self { name, sha: sha1_hex(&code), code, script, functions })
    }

    /// Loads a library that another node has already accepted. If loading fails here, for example because this node is too busy,
    /// returns a library with no functions instead of an error. The other libraries therefore still work, and the failed library can
    /// be replaced or deleted.
    pub(crate) fn load_stored(code: &Bytes) -> Result<Self, CommandError> {
        let name = parse_name(code)?;
        Ok(Self::load(code).unwrap_or_else(|error| {
            tracing::warn!(library = name, %error, "cannot load a function library");
            Self { name, sha: sha1_hex(code), code: code.clone(), script: Bytes::new(), functions: Vec::new() }
        }))
    }

    /// Whether loading succeeded. A valid library has at least one function.
    pub(crate) fn is_loaded(&self) -> bool {
        !self.functions.is_empty()
    }
}

impl Function {
    /// Parses an array of the name, the description (which may be null) and the flags.
    fn from_reply(registered: Reply) -> Option<Self> {
        let Reply::Array(parts) = registered else { return None };
        let mut parts = parts.into_iter().map(|part| if let Reply::Bulk(text) = part { Some(text) } else { None });
        Some(Self { name: parts.next()??, description: parts.next()?, flags: parts.flatten().collect() })
    }

    /// Whether the function has the flag `no-writes`.
    pub(crate) fn is_read_only(&self) -> bool {
        self.flags.iter().any(|flag| flag == "no-writes")
    }
}

/// Parses the library's name from the first line of its code, `#!lua name=NAME`.
pub(crate) fn parse_name(code: &[u8]) -> Result<String, CommandError> {
    const INVALID: CommandError = CommandError::Fixed("ERR Invalid library metadata");
    let line = code.strip_prefix(b"#!").ok_or(CommandError::Fixed("ERR Missing library metadata"))?;
    let line = &line[..line.iter().position(|&byte| byte == b'\n').ok_or(INVALID)?];
    // The engine name must immediately follow `#!`.
    let has_engine = line.first().is_some_and(|byte| !byte.is_ascii_whitespace());
    let words = split_words(line).ok_or(INVALID)?;
    let words: Vec<_> = words.iter().map(|word| String::from_utf8_lossy(word)).collect();
    let (engine, options) = words.split_at(usize::from(has_engine));
    let mut name = None;
    for option in options {
        let value = option.split_at_checked("name=".len()).filter(|(key, _)| key.eq_ignore_ascii_case("name="));
        let Some((_, value)) = value else {
            return Err(CommandError::Other(format!("ERR Invalid metadata value given: {option}")));
        };
        if name.replace(value).is_some() {
            return Err(CommandError::Fixed("ERR Invalid metadata value, name argument was given multiple times"));
        }
    }
    let name = name.ok_or(CommandError::Fixed("ERR Library name was not given"))?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(CommandError::Fixed(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long",
        ));
    }
    match engine.first() {
        Some(engine) if engine.eq_ignore_ascii_case("lua") => Ok(name.to_owned()),
        engine => {
            let engine = engine.map_or("", |engine| &**engine);
            Err(CommandError::Other(format!("ERR Engine '{engine}' not found")))
        }
    }
}

/// Whether one of the libraries has this name.
pub(crate) fn has_library(libraries: &[Arc<Library>], name: &str) -> bool {
    libraries.iter().any(|library| library.name == name)
}

/// Adds libraries, replacing those with the same names. Fails if two functions would have the same name, or if a limit is
/// exceeded.
pub(crate) fn put(libraries: &mut Vec<Arc<Library>>, added: Vec<Arc<Library>>) -> Result<(), CommandError> {
    libraries.retain(|library| !has_library(&added, &library.name));
    for library in added {
        if let Some(conflict) = library.functions.iter().find(|function| find(libraries, &function.name).is_some())
        {
            let name = String::from_utf8_lossy(&conflict.name);
            return Err(CommandError::Other(format!("ERR Function {name} already exists")));
        }
        libraries.push(library);
    }
    if libraries.len() > LIBRARIES_MAX {
        return Err(CommandError::Other(format!("ERR too many libraries: the limit is {LIBRARIES_MAX}")));
    }
    match libraries.iter().map(|library| library.code.len()).sum::<usize>() > BYTES_MAX {
        true => {
            Err(CommandError::Other(format!("ERR the total size of all libraries would exceed {BYTES_MAX} bytes")))
        }
        false => Ok(()),
    }
}

/// Looks up a function case-insensitively, and returns it with its library.
pub(crate) fn find<'a>(libraries: &'a [Arc<Library>], name: &[u8]) -> Option<(&'a Library, &'a Function)> {
    let mut functions =
        libraries.iter().flat_map(|library| library.functions.iter().map(move |function| (&**library, function)));
    functions.find(|(_, function)| function.name.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(code: &str) -> Result<Library, CommandError> {
        Library::load(&Bytes::from(code.to_owned()))
    }

    #[test]
    fn loading_a_library_discovers_its_functions() {
        let code = "#!lua name=mine\n\
                    local function one() return 1 end\n\
                    redis.register_function('one', one)\n\
                    redis.register_function{function_name = 'two', callback = one, description = 'Twice', \
                    flags = {'allow-oom', 'no-writes'}}";
        let library = load(code).unwrap();
        let registered: Vec<_> = library
            .functions
            .iter()
            .map(|function| (&function.name[..], &function.description, &function.flags))
            .collect();
        let flags = vec![Bytes::from("no-writes"), Bytes::from("allow-oom")];
        assert_eq!(registered, [(&b"one"[..], &None, &vec![]), (b"two", &Some(Bytes::from("Twice")), &flags)]);
        assert_eq!((&library.name[..], library.functions[1].is_read_only()), ("mine", true));
    }

    #[test]
    fn a_library_that_loads_for_too_long_is_refused_and_the_next_one_loads() {
        let error = load("#!lua name=mine\nwhile true do end").unwrap_err();
        assert!(error.to_string().contains("longer than a second"), "{error}");
        assert!(load("#!lua name=mine\nredis.register_function('f', function() end)").is_ok());
    }

    #[test]
    fn put_replaces_libraries_together_and_rejects_duplicate_functions_and_too_many_libraries() {
        let library = |name: &str, function: &str| {
            let code = format!("#!lua name={name}\nredis.register_function('{function}', function() end)");
            Arc::new(load(&code).unwrap())
        };
        let mut all = vec![library("a", "f"), library("b", "g")];
        // The two libraries swap their functions.
        put(&mut all, vec![library("a", "g"), library("b", "f")]).unwrap();
        assert!(find(&all, b"G").is_some_and(|(library, _)| library.name == "a"));
        let conflict = put(&mut all, vec![library("c", "F")]).unwrap_err();
        assert_eq!(conflict.to_string(), "ERR Function F already exists");
        let many = (0..LIBRARIES_MAX).map(|number| library(&format!("l{number}"), &format!("f{number}")));
        assert!(put(&mut all, many.collect()).is_err());
    }
}
