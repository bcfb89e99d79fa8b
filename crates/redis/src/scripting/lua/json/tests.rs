use super::*;

#[test]
fn numbers_are_formatted_as_in_c() {
    for (number, text) in [
        (1.0, "1"),
        (0.1, "0.1"),
        (-1.5, "-1.5"),
        (1e14, "1e+14"),
        (12_345_678_901_234.0, "12345678901234"),
        (1e-5, "1e-05"),
        (0.000_123, "0.000123"),
        (1.0 / 3.0, "0.33333333333333"),
        (1e100, "1e+100"),
    ] {
        assert_eq!(format_number(number, 14), text);
    }
}

#[test]
fn tables_round_trip() {
    let lua = Lua::new();
    lua.globals().set("cjson", library(&lua, &SharedSettings::default()).unwrap()).unwrap();
    let run = |script: &str| lua.load(script).eval::<String>().unwrap();
    assert_eq!(
        run("return cjson.encode({1, 'a/b', true, cjson.null, {x = 1.5}})"),
        r#"[1,"a\/b",true,null,{"x":1.5}]"#
    );
    assert_eq!(run("return cjson.encode({})"), "{}");
    assert_eq!(run(r#"return cjson.encode(cjson.decode('{"a":[1,2,null]}'))"#), r#"{"a":[1,2,null]}"#);
    assert_eq!(run("return tostring(pcall(cjson.encode, {[1] = 1, [100] = 2}))"), "false");
    assert_eq!(run("return tostring(pcall(cjson.decode, '{'))"), "false");
}

#[test]
fn sparse_arrays_are_rejected_as_in_cjson() {
    let lua = Lua::new();
    lua.globals().set("cjson", library(&lua, &SharedSettings::default()).unwrap()).unwrap();
    for (table, is_accepted) in [
        ("{[10] = 1}", true),
        ("{1, 2, 3, 4, [11] = 5}", false),
        ("{1, 2, 3, 4, 5, [12] = 6}", true),
        ("{1, 2, 3, 4, 5, [13] = 6}", false),
    ] {
        let script = format!("return (pcall(cjson.encode, {table}))");
        assert_eq!(lua.load(script.as_str()).eval::<bool>().unwrap(), is_accepted, "{table}");
    }
}

/// Runs on a larger stack, because unoptimized builds need several times as much stack space to decode nested input.
#[test]
fn decoding_matches_cjson() {
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    thread.spawn(check_decoding).unwrap().join().unwrap();
}

fn check_decoding() {
    let lua = Lua::new();
    lua.globals().set("cjson", library(&lua, &SharedSettings::default()).unwrap()).unwrap();
    let all_bytes: Vec<u8> = (0..=u8::MAX).collect();
    lua.globals().set("all", lua.create_string(&all_bytes).unwrap()).unwrap();
    let script = "local read = cjson.decode(cjson.encode({all, {[all] = all}})) return read[1] == all and read[2][all] == all";
    assert!(lua.load(script).eval::<bool>().unwrap(), "binary data round-trips");
    let round_trip = |text: &str| {
        lua.globals().set("text", text).unwrap();
        let encoded = lua.load("return cjson.encode(cjson.decode(text))").eval::<mlua::LuaString>();
        encoded.map(|json| json.to_string_lossy()).map_err(|error| error.to_string())
    };
    for (text, expected) in [
        (" [1, -2.5e1 ,true,false,null] ", "[1,-25,true,false,null]"),
        (r#""\u00e9\ud83d\ude00\n\/\b""#, r#""é😀\n\/\b""#),
        (r#"{"a" : {"b":[ ]} }"#, r#"{"a":{"b":{}}}"#),
        ("17", "17"),
        ("\"a\tb\"", r#""a\tb""#),
    ] {
        assert_eq!(round_trip(text).unwrap(), expected, "{text}");
    }
    for (text, expected) in [
        ("", "Expected value but found T_END at character 1"),
        ("[1 2]", "Expected comma or array end but found"),
        ("{1:2}", "Expected object key string but found"),
        (r#"{"a" 2}"#, "Expected colon but found"),
        ("[1] x", "Expected the end but found"),
        (r#""abc"#, "unexpected end of string"),
        (r#""\x""#, "invalid escape code"),
        (r#""\ud800""#, "invalid unicode escape code"),
        (r#""\udc00\udc00""#, "invalid unicode escape code"),
        (&"[".repeat(1001), "too many nested data structures (1001)"),
        ("nul", "Expected value"),
        ("1e", "Expected value"),
    ] {
        assert!(round_trip(text).unwrap_err().contains(expected), "{text}: {:?}", round_trip(text));
    }
}
