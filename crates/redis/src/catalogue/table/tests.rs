use super::*;
use crate::protocol::unsupported;

#[test]
fn no_command_is_both_in_the_table_and_listed_as_unsupported() {
    for spec in COMMANDS {
        assert_eq!(unsupported::reason(spec.name.as_bytes()), None, "{}", spec.name);
    }
}

#[test]
fn the_table_is_sorted_and_every_name_is_found() {
    assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
    for spec in COMMANDS {
        let found = Spec::find(spec.name.to_uppercase().as_bytes()).map(|found| found.id);
        assert_eq!(found, Some(spec.id));
        assert_eq!(COMMANDS[spec.index()].id, spec.id);
    }
    assert!(Spec::find(b"").is_none() && Spec::find(b"sets").is_none() && Spec::find(&[b'x'; 99]).is_none());
}

/// The first column of the table "Served" in docs/reference/commands.md must list exactly the supported commands.
#[test]
fn the_documentation_names_every_command() {
    let path = "../../docs/reference/commands.md";
    let text = std::fs::read_to_string(path).unwrap();
    let (_, served) = text.split_once("## Served\n").unwrap();
    let (served, _) = served.split_once("## Refused").unwrap();
    let mut documented = std::collections::BTreeSet::new();
    for row in served.lines().filter(|line| line.starts_with("| `")) {
        let names = row.split('|').nth(1).unwrap();
        // Each code span is a command, a command with options or subcommands, or only an option or subcommand.
        let words: Vec<String> = names.split('`').skip(1).step_by(2).map(str::to_lowercase).collect();
        assert!(Spec::find(words[0].split(' ').next().unwrap().as_bytes()).is_some(), "no such command: {row}");
        let commands = words.iter().filter_map(|word| word.split(' ').next());
        documented.extend(commands.filter_map(|word| Spec::find(word.as_bytes())).map(|spec| spec.name));
    }
    let missing: Vec<_> = COMMANDS.iter().filter(|spec| !documented.contains(spec.name)).collect();
    assert!(missing.is_empty(), "not in docs/reference/commands.md: {missing:?}");
}

#[test]
fn key_arguments_are_identified() {
    let keys = |line: &str| {
        let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let spec = Spec::find(&arguments[0]).unwrap();
        spec.keys_of(&arguments).map(|key| String::from_utf8_lossy(key).into_owned()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(keys("mset a 1 b 2"), "a b");
    assert_eq!(keys("del a b c"), "a b c");
    assert_eq!(keys("set a b EX 1"), "a");
    assert_eq!(keys("ping a"), "");
    assert_eq!(keys("get"), "");
    assert_eq!(keys("georadius a 1 2 3 km store b"), "a b");
    assert_eq!(keys("georadiusbymember a store 3 km count 1 storedist b"), "a b");
    assert_eq!(keys("georadius a 1 2 3 km store store count 5"), "a store");
    assert_eq!(keys("annulus"), "");
    assert_eq!(keys("fcall f 2 a b c"), "a b");
    assert_eq!(keys("xread count 2 streams a b 0 0"), "a b");
    assert_eq!(keys("xreadgroup group streams c streams a >"), "a");
}
