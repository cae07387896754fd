//! Tests of the script environment, return values and sandbox, without a store.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;

use super::{Called, Overseer, Program, ScriptHost, ScriptInput, run};
use redynamo_resp::Reply;

/// A script host that echoes a command's arguments, or returns a fixed reply for a few command names.
struct Echo;

impl ScriptHost for Echo {
    fn call(&mut self, args: &[Bytes]) -> Called {
        match &args[0][..] {
            b"end" => Called::Ended,
            b"fail" => Called::Answered(Reply::error("WRONGTYPE no")),
            b"map" => Called::Answered(Reply::Map(vec![(Reply::bulk("a"), Reply::Double(1.5))])),
            _ => Called::Answered(Reply::array(args.iter().cloned().map(Reply::Bulk))),
        }
    }

    fn may_call(&mut self, args: &[Bytes]) -> Option<bool> {
        (args[0] != "nothing").then_some(true)
    }
}

/// Stops a script after the interpreter has polled for a stop request this many times.
struct After(AtomicU32);

impl Overseer for After {
    fn must_end(&self) -> Option<&'static str> {
        let left = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            });
        left.is_err().then_some("It was told to.")
    }
}

fn answer_within(checks: u32, text: &str) -> Reply {
    let program = Program::new(Bytes::copy_from_slice(text.as_bytes())).unwrap();
    let (keys, args) = ([Bytes::from("k")], [Bytes::from("a"), Bytes::from("b")]);
    let overseer = &After(AtomicU32::new(checks));
    run(
        &ScriptInput {
            program: &program,
            function: None,
            keys: &keys,
            args: &args,
            seed: 0,
            overseer,
        },
        &mut Echo,
    )
}

fn answer(text: &str) -> Reply {
    answer_within(10_000, text)
}

fn refusal(text: &str) -> String {
    match answer(text) {
        Reply::Error(said) => String::from_utf8_lossy(&said).into_owned(),
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn a_script_reads_keys_and_argv_calls_commands_and_returns_values() {
    assert_eq!(answer("return {KEYS[1], ARGV[2], 3.99, true, false}"), {
        Reply::Array(vec![
            Reply::bulk("k"),
            Reply::bulk("b"),
            Reply::Int(3),
            Reply::Int(1),
            Reply::Nil,
        ])
    });
    assert_eq!(answer("return redis.call('x', 1, 2.5, 1e15)"), {
        Reply::array(["x", "1", "2.5", "1000000000000000"].map(Reply::bulk))
    });
    assert_eq!(
        answer("return redis.pcall('fail').err"),
        Reply::bulk("WRONGTYPE no")
    );
    assert_eq!(
        answer("redis.setresp(3); return redis.call('map').map.a"),
        Reply::Double(1.5)
    );
    assert_eq!(
        answer("return {redis.acl_check_cmd('x'), redis.replicate_commands()}"),
        { Reply::Array(vec![Reply::Int(1), Reply::Int(1)]) }
    );
}

#[test]
fn script_errors_include_the_sha_and_line_number() {
    let name = |text: &str| redynamo_base::sha1::sha1_hex(text.as_bytes());
    for (text, said, line) in [
        ("return redis.call('fail')", "WRONGTYPE no", 1),
        ("\n\nerror('mine')", "ERR user_script:3: mine", 3),
        (
            "\nreturn nil + 1",
            "ERR user_script:2: attempt to perform arithmetic on a nil value",
            2,
        ),
        ("error({err='CODE mine'})", "CODE mine", 1),
        (
            "return foo",
            "ERR user_script:1: Script attempted to access nonexistent global variable 'foo'",
            1,
        ),
        (
            "cjson.decode('{')",
            "ERR user_script:1: Expected object key string but found T_END at character 2",
            1,
        ),
        (
            "local x = 1\nx = cjson.encode()",
            "ERR user_script:2: bad argument #1 to 'encode' (expected 1 argument)",
            2,
        ),
    ] {
        assert_eq!(
            refusal(text),
            format!("{said} script: {}, on @user_script:{line}.", name(text))
        );
    }
    assert!(
        refusal("return (")
            .starts_with("ERR Error compiling script (new function): user_script:1: ")
    );
    assert_eq!(
        answer("local ok, why = pcall(redis.call, 'fail'); return why"),
        Reply::bulk("WRONGTYPE no")
    );
}

#[test]
fn globals_and_library_tables_are_read_only() {
    for text in [
        "x = 1",
        "KEYS = 1",
        "redis.call = 1",
        "cjson.encode = 1",
        "string.len = 1",
        "_G.redis = 1",
        "rawset(_G, 'x', 1)",
        "rawset(redis, 'call', 1)",
        "table.insert(redis, 'left')",
        "setmetatable(_G, {})",
        "setmetatable(redis, {})",
        "getmetatable(_G).__index = 1",
        "getmetatable('').__index = 1",
    ] {
        assert!(
            refusal(text).contains("Attempt to modify a readonly table"),
            "{text}: {}",
            refusal(text)
        );
    }
    answer("collectgarbage('stop')");
    assert_eq!(
        answer("math.randomseed(7); return math.random(100)"),
        answer("math.randomseed(7); return math.random(100)")
    );
}

#[test]
fn the_sandbox_blocks_system_libraries_and_bytecode() {
    for name in [
        "io", "debug", "package", "require", "module", "dofile", "loadfile", "print", "newproxy",
        "getfenv", "setfenv",
    ] {
        assert!(
            refusal(&format!("return {name}")).contains("nonexistent global variable"),
            "{name}"
        );
    }
    assert_eq!(
        answer("return {next(os), (next(os, 'clock'))}"),
        Reply::array([Reply::bulk("clock")])
    );
    assert_eq!(
        answer("return {loadstring(string.dump(function() end))}"),
        Reply::Array(vec![])
    );
    assert_eq!(
        answer("return loadstring('return KEYS[1]')()"),
        Reply::bulk("k")
    );
    assert!(refusal("return loadstring('x = 1')()").contains("readonly"));
}

/// The argument limit equals the stack limit of the Lua in Redis.
#[test]
fn redis_call_accepts_as_many_arguments_as_unpack_can_return() {
    for element in ["at", "'word ' .. at"] {
        let list = format!("local list = {{}} for at = 1, 8000 do list[at] = {element} end");
        let Reply::Array(said) = answer(&format!(
            "{list} list[8000] = nil return redis.call('x', 'y', unpack(list))"
        )) else {
            panic!("{element}")
        };
        assert_eq!(said.len(), 8_001);
        assert!(
            matches!(&said[8_000], Reply::Bulk(last) if last.ends_with(b"7999")),
            "{:?}",
            said[8_000]
        );
        assert!(
            refusal(&format!("{list} local one = unpack(list)"))
                .contains("user_script:1: too many results to unpack")
        );
    }
    assert_eq!(
        answer("return {unpack({1, 2, 3, 4}, '2', 3)}"),
        Reply::Array(vec![Reply::Int(2), Reply::Int(3)])
    );
    assert_eq!(answer("return {unpack({}, 5, 4)}"), Reply::Array(vec![]));
    assert!(
        refusal("local one = unpack(1)")
            .contains("user_script:1: bad argument #1 to 'unpack' (table expected, got number)")
    );
    assert!(
        refusal("return unpack({}, 'x')")
            .contains("bad argument #2 to 'unpack' (number expected, got string)")
    );
    assert!(
        refusal("local t = {} for at = 1, 2000 do t[at] = {} end return redis.call(unpack(t))")
            .contains("must be strings")
    );
}

#[test]
fn an_endless_script_is_aborted_even_inside_pcall_or_a_coroutine() {
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(redis.call, 'end') end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "while true do coroutine.wrap(function() while true do end end)() end",
        "while true do pcall(coroutine.wrap(function() while true do pcall(error) end end)) end",
    ] {
        assert!(answer_within(3, text).is_error(), "{text}");
        assert_eq!(answer("return 1"), Reply::Int(1), "after {text}");
    }
}

#[test]
fn unbounded_recursion_or_allocation_does_not_crash_the_interpreter() {
    for text in [
        "local t = {} t[1] = t return t",
        "local t = {} t[1] = t t[2] = t return t",
        "local t = {} t[1] = t t[2] = t return cjson.encode(t)",
        "return cjson.encode({string.rep('x', 2e8)})",
        "local s = 'x' while true do s = s .. s end",
        "return string.rep('x', 2e9)",
        "return unpack({}, 0, 2147483647)",
        "return unpack({}, -2147483648, 2147483647)",
        "local t = {} for i = 1, 1e9 do t[i] = i end",
        "return string.find(string.rep('a', 300000), string.rep('a?', 300000))",
        "return string.find(string.rep('a', 300000), string.rep('(a', 300000))",
        "local f = function(f) return f(f) .. 1 end return f(f)",
        "return loadstring(string.rep('(', 100000))()",
        "return cjson.decode(string.rep('[', 100000))",
        "return cmsgpack.unpack(string.rep(string.char(0x91), 100000))",
        "return cmsgpack.unpack(string.char(0xdd, 255, 255, 255, 255))",
    ] {
        let _ = answer(text);
        assert_eq!(answer("return 1"), Reply::Int(1), "after {text}");
    }
}

/// Lua's `table` functions cannot be interrupted, and would visit every index of a huge sparse table.
#[test]
fn table_functions_reject_huge_sparse_arrays() {
    let keys: String = (1..30).map(|at| format!(", [{}] = 1", 1 << at)).collect();
    let long = format!("local t = {{1{keys}}}");
    for text in [
        "table.insert({}, -2^27, 1)".to_owned(),
        format!("{long} table.insert(t, 1, 1)"),
        format!("{long} table.remove(t, 1)"),
        format!("{long} table.sort(t, rawequal)"),
        format!("{long} table.foreachi(t, select)"),
    ] {
        assert!(
            refusal(&text).starts_with("ERR user_script:1: list too long"),
            "{text}: {}",
            refusal(&text)
        );
    }
}

#[test]
fn every_name_of_the_pattern_matcher_refuses_a_pattern_that_would_overflow_the_stack() {
    for name in ["find", "match", "gmatch", "gfind"] {
        let script = format!("return string.{name}('a', ('a?'):rep(2000))");
        assert!(refusal(&script).contains("pattern too complex"), "{name}");
    }
}

#[test]
fn a_library_may_keep_redis_call_from_one_call_to_the_next() {
    let text = "#!lua name=l\nlocal call\n\
        redis.register_function('f', function(keys) call = call or redis.call return call(keys[1]) end)";
    let (_, program) = super::functions::read_library(&text.into()).unwrap();
    for key in ["first", "second"] {
        let input = ScriptInput {
            program: &program,
            function: Some(&"f".into()),
            keys: &[key.into()],
            args: &[],
            seed: 0,
            overseer: &After(AtomicU32::new(10)),
        };
        assert_eq!(run(&input, &mut Echo), Reply::array([Reply::bulk(key)]));
    }
}

#[test]
fn cached_scripts_leave_room_for_the_arguments_of_a_command() {
    for number in 0..7_800 {
        super::check(&Program::new(format!("return {number}").into()).unwrap()).unwrap();
    }
    let text =
        "local t = {} for at = 1, 900 do t[at] = 'w' .. at end return #redis.call(unpack(t))";
    assert_eq!(answer(text), Reply::Int(900));
}

/// The collector frees these strings all the time, and new ones get their addresses.
#[test]
fn arguments_arrive_unchanged_whatever_was_passed_before() {
    let text = "for at = 1, 3000 do
        local word = ('x'):rep(at % 300) .. at
        local said = redis.call('echo', word, '', at, word)
        if table.concat(said, ' ') ~= 'echo ' .. word .. '  ' .. at .. ' ' .. word then return word end
        if at % 20 == 0 then collectgarbage() end
    end";
    assert_eq!(answer(text), Reply::Nil);
    assert!(refusal("redis.call('x', 'y', nil)").contains("must be strings"));
    assert!(refusal("redis.acl_check_cmd()").contains("at least one argument"));
    assert_eq!(answer("return #redis.call('x')"), Reply::Int(1));
}

#[test]
fn the_memory_limit_holds_in_and_after_commands_and_libraries() {
    for step in [
        "redis.call('x', 'y')",
        "redis.pcall('fail')",
        "cjson.decode(cjson.encode({1}))",
        "pcall(cjson.encode, redis.call)",
        "pcall(cjson.decode, '[')",
        "cmsgpack.unpack(cmsgpack.pack({1}))",
    ] {
        let text = format!("{step} return #('x'):rep(4e7)");
        assert!(refusal(&text).contains("not enough memory"), "{step}");
    }
    for text in [
        "return #cjson.decode('[' .. ('[],'):rep(1e6) .. '1]')",
        "return #cmsgpack.unpack('\\221\\0\\15\\0\\0' .. ('\\144'):rep(1e6))",
        "local s = ('x'):rep(1e6) local t = {} for at = 1, 40 do t[at] = s end return #cjson.encode(t)",
    ] {
        assert!(refusal(text).contains("memory"), "{text}");
    }
}
