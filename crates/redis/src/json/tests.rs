use super::*;
use annulus_fuzz::{fuzz, mutate, mutate_text, with_memory_limit};

const DOCUMENT: &str =
    r#"{"b":[1,2.0,{"a":"x7\n","p":"^x"},[3]],"a":{"a":null,"x-y:z":true},"$c":-1e21,"é":18446744073709551615}"#;

const PATHS: [(&str, &str); 17] = [
    ("a.x-y:z", "true"),
    ("$c", "-1e21"),
    ("['\\u00e9']", "18446744073709551615"),
    ("$.b.[-1][0]", "3"),
    ("$.b[1,0,0,9,-9]", "2.0 1 1"),
    ("$.b[-9:9:3]", "1 [3]"),
    ("$..a", r#"{"a":null,"x-y:z":true} "x7\n" null"#),
    (".a.*", "null true"),
    ("$.a[0]", ""),
    ("$.b[?(@ == 2)]", "2.0"),
    ("$.b[?@ > $.b[0] || @ == [3]]", "2.0 [3]"),
    ("$.b[?(@ >= 1 && !(@ != 1))]", "1"),
    ("$.b[?@[*] < 4]", "[3]"),
    (r"$.b[?(@.a =~ '(?i)X\d')].p", r#""^x""#),
    ("$.b[?(@.a =~ @.p)].p", r#""^x""#),
    ("$.b[?(@.a =~ 'y')]", ""),
    (r#"$[?@ == {"x-y:z":true,"a":null}].a"#, "null"),
];

fn select(path: &str, document: &str) -> Result<String, JsonError> {
    let (path, root) = (Path::parse(path.as_bytes())?, Json::parse(document.as_bytes())?);
    let nodes = path.select(&root, &mut Budget::default())?;
    Ok(nodes.iter().map(|node| node.to_text(usize::MAX).unwrap()).collect::<Vec<_>>().join(" "))
}

fn nested(levels: usize) -> String {
    "[".repeat(levels) + &"]".repeat(levels)
}

#[test]
fn text_is_normalized_without_losing_order_or_precision() {
    for (text, expected) in [
        (DOCUMENT, DOCUMENT),
        (" { \"b\" : 1 , \"a\" : [ ] , \"b\" : 2 } ", r#"{"b":2,"a":[]}"#),
        (
            "[-0,1E2,0.30000000000000004,2.2250738585072011e-308]",
            "[-0.0,100.0,0.30000000000000004,2.225073858507201e-308]",
        ),
        (r#""\ud83d\ude00\/\u0001""#, r#""😀/\u0001""#),
    ] {
        assert_eq!(select("$", text).unwrap(), expected);
    }
}

#[test]
fn paths_select_nodes() {
    for (path, expected) in PATHS {
        assert_eq!(select(path, DOCUMENT).as_deref(), Ok(expected), "{path}");
    }
    for path in ["", " ", "$.", "$..", "$[]", "$[1,]", "$[::0]", "$[a]", "$['a", "$[?1]", "$[?(@]", "$.a b"] {
        assert!(matches!(select(path, "1"), Err(JsonError::Path { .. })), "{path}");
    }
    for path in ["$[?length(@) > 1]", "$.a.sum()", "$[?(@ + 1 > 2)]", "$[?@ in [1]]"] {
        assert_eq!(select(path, "1"), Err(JsonError::UnsupportedPath), "{path}");
    }
}

#[test]
fn depth_and_work_are_limited() {
    let deepest = nested(LEVELS_MAX);
    assert_eq!(select("$", &deepest).unwrap(), deepest);
    assert_eq!(select("$", &nested(LEVELS_MAX + 1)), Err(JsonError::TooDeep));
    assert_eq!(select("$..*..*..*..*..*", &deepest), Err(JsonError::TooManySteps));
    let long_string = format!("[\"{}\"]", "a".repeat(1 << 20));
    assert_eq!(select("$[?@ =~ '(a?){200}b']", &long_string), Err(JsonError::TooManySteps));
    // Each filter descends to the deepest node, which takes the most stack.
    let filters = |count| format!("${}[?", "[0]".repeat(LEVELS_MAX - 2)).repeat(count) + "@" + &"]".repeat(count);
    assert_eq!(select(&filters(5), &deepest).unwrap(), "[]");
    for path in [filters(6), format!("$[?{}", "(".repeat(50_000))] {
        assert!(matches!(select(&path, "1"), Err(JsonError::Path { problem: "nesting limit exceeded", .. })));
    }
}

#[test]
fn parser_agrees_with_serde_json_on_any_input() {
    fuzz("JSON texts", |rng| {
        let text = mutate(rng, DOCUMENT.as_bytes(), br#"[0.5e-3,"\ud83d\ude00\u00e9",{}]"#);
        let parsed = with_memory_limit(256 * text.len() + 4096, || Json::parse(&text));
        let reference = serde_json::from_slice::<serde_json::Value>(&text);
        assert_eq!(parsed.is_ok(), reference.is_ok(), "{}", String::from_utf8_lossy(&text));
        if let Ok(value) = parsed {
            assert_eq!(Json::parse(value.to_text(usize::MAX).unwrap().as_bytes()).unwrap(), value);
        }
    });
}

#[test]
fn any_path_is_rejected_or_locates_the_nodes_that_it_selects() {
    let root = Json::parse(DOCUMENT.as_bytes()).unwrap();
    fuzz("JSON paths", |rng| {
        let (first, second) = (rng.pick(&PATHS).0, rng.pick(&PATHS).0);
        let text = mutate_text(rng, first, second);
        let Ok(path) = with_memory_limit(1024 * text.len() + 4096, || Path::parse(text.as_bytes())) else {
            return;
        };
        let Ok(locations) = path.locate(&root, &mut Budget::default()) else { return };
        let located: Vec<_> = locations.iter().map(|at| root.clone().node_mut(at).unwrap().clone()).collect();
        assert_eq!(path.select(&root, &mut Budget::default()).unwrap(), Vec::from_iter(&located), "{text}");
    });
}
