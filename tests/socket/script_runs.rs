//! Runs of scripts share Lua states, and small ones stay on the task that serves. No script can tell either.
//!
//! These tests have one thread, and a clock that stands still. So their small runs follow each other in one state.

use crate::socket::support::Node;

async fn eval(node: &Node, script: &str) -> String {
    node.resp(&[&["EVAL", script, "1", "k", "a"]]).await
}

/// Tells states apart: it is made once for each.
const STATE: &str = "return tostring(_G) .. tostring(pcall) .. tostring(redis.sha1hex)";

/// A change, and what is true after it in the same run alone.
const CHANGES: [(&str, &str); 27] = [
    ("string.x = 1", "string.x"),
    ("string.len = nil", "not string.len"),
    ("string.len = function() return 7 end", "('a'):len() == 7"),
    ("table.concat = nil", "not table.concat"),
    ("math.pi = 3", "math.pi == 3"),
    ("os.clock = nil", "not os.clock"),
    ("redis.call = nil", "not redis.call"),
    ("server.LOG_DEBUG = 9", "redis.LOG_DEBUG == 9"),
    ("cjson.null = 1", "cjson.null == 1"),
    ("cmsgpack.x, struct.x, bit.x = 1, 1, 1", "cmsgpack.x or struct.x or bit.x"),
    ("rawset(math, 'x', 1)", "rawget(math, 'x')"),
    ("table.insert(table, 1)", "table[1]"),
    ("setmetatable(math, {__index = function() return 1 end})", "math.x"),
    ("setmetatable(redis, {__metatable = 1})", "getmetatable(redis)"),
    ("getmetatable('').__index.x = 1", "('').x"),
    ("getmetatable('').__index = {x = 1}", "('').x"),
    ("getmetatable('').__call = function() end", "pcall('')"),
    ("getmetatable('').__metatable = 1", "getmetatable('') == 1"),
    ("setmetatable(getmetatable(''), {__metatable = 1})", "getmetatable(getmetatable(''))"),
    ("_G.string.x = 1", "string.x"),
    ("loadstring('math.x = 1')()", "loadstring('return math.x')()"),
    ("KEYS.x, ARGV[2] = 1, 1", "KEYS.x or ARGV[2]"),
    ("cjson.encode_number_precision(3)", "cjson.encode(1 / 3) == '0.333'"),
    ("cjson.decode_max_depth(1)", "not pcall(cjson.decode, '[[1]]')"),
    ("math.randomseed(1)", "(function() local x = math.random() math.randomseed(1) return x == math.random() end)()"),
    ("redis.setresp(3)", "redis.call('get', 'k') == nil"),
    ("redis.pcall = redis.call", "not pcall(redis.pcall, 'nothing')"),
];

#[tokio::test]
async fn no_run_sees_what_another_has_changed() {
    let (node, _clock) = Node::with_manual_clock().await;
    let state = eval(&node, STATE).await;
    for (change, is_changed) in CHANGES {
        let look = format!("return ({is_changed}) and 1 or 0");
        assert_eq!(eval(&node, &format!("{change} {look}")).await, ":1\r\n", "{change}");
        for end in ["", "error('x')", "redis.call('keys', '*')"] {
            eval(&node, &format!("{change} {end}")).await;
            assert_eq!(eval(&node, &look).await, ":0\r\n", "{change} {end}");
        }
    }
    assert_eq!(eval(&node, STATE).await, state, "all ran in one state");
}

#[tokio::test]
async fn globals_stay_as_they_are() {
    let (node, _clock) = Node::with_manual_clock().await;
    for change in ["x = 1", "redis = 1", "rawset(_G, 'x', 1)", "setmetatable(_G, {})", "getmetatable(_G).__index = {}"]
    {
        assert!(eval(&node, change).await.starts_with("-ERR "), "{change}");
    }
    assert_eq!(eval(&node, "table.insert(_G, 5) return _G[1]").await, ":5\r\n");
    assert_eq!(eval(&node, "return next(_G) == nil").await, ":1\r\n");
}

#[tokio::test]
async fn orgs_share_no_state() {
    let (node, _clock) = Node::with_manual_clock().await;
    let state = eval(&node, STATE).await;
    let other = node.resp(&[&["AUTH", "other/x", "p"], &["EVAL", STATE, "0"]]).await;
    assert!(other.starts_with("+OK\r\n$") && !other.ends_with(&state), "{other}");
    assert_eq!(eval(&node, STATE).await, state);
}

#[tokio::test]
async fn a_long_text_is_compiled_once_and_then_runs_as_a_small_script() {
    let (node, _clock) = Node::with_manual_clock().await;
    let state = eval(&node, STATE).await;
    let long =
        format!("#!lua\nlocal a = 0\n{}if ARGV[1] ~= 'a' then error('x') end {STATE}", "a = a + 1\n".repeat(4_000));
    assert_ne!(eval(&node, &long).await, state);
    assert_eq!(eval(&node, &long).await, state);
    assert!(node.resp(&[&["EVAL", &long, "0"]]).await.starts_with("-ERR user_script:4003: x script: "));
}

#[tokio::test]
async fn a_script_cannot_catch_that_it_is_not_small() {
    let (node, _clock) = Node::with_manual_clock().await;
    node.resp(&[&["SET", "large", &"x".repeat(900_000)]]).await;
    let large = [
        "string.rep('x', 1e6)",
        "local t = {} for i = 1, 1e5 do t[i] = i end",
        "for i = 1, 1e6 do end",
        "redis.call('get', 'large')",
        "redis.pcall('keys', '*')",
        "cjson.decode('[' .. ('{},'):rep(2e4) .. '1]')",
        "assert(loadstring((' '):rep(1e4)))",
    ];
    for (work, count) in large.into_iter().zip(1..) {
        for catch in ["pcall(work)", "xpcall(work, function() end)"] {
            let script = format!("local function work() {work} end return ({catch})");
            assert_eq!(eval(&node, &script).await, ":1\r\n", "{script}");
        }
        let script = format!("local count = redis.call('incr', 'k') pcall(function() {work} end) return count");
        assert_eq!(eval(&node, &script).await, format!(":{count}\r\n"), "only the last run counts: {work}");
    }
}

#[tokio::test]
async fn each_run_has_all_of_its_memory() {
    let (node, _clock) = Node::with_manual_clock().await;
    let fill = |mebibytes| {
        format!("local t, s = {{}}, ('x'):rep(1024):rep(1024) for i = 1, {mebibytes} do t[i] = s .. i end return #t")
    };
    for mebibytes in [3, 57, 3, 57] {
        assert_eq!(eval(&node, &fill(mebibytes)).await, format!(":{mebibytes}\r\n"));
    }
}

/// Each run leaves a function with a finalizer, and Lua collects those late. A state that has grown would be dropped.
#[tokio::test]
#[ignore = "long"]
async fn the_garbage_of_many_runs_does_not_add_up() {
    let (node, _clock) = Node::with_manual_clock().await;
    let state = eval(&node, STATE).await;
    let mut commands: Vec<&[&str]> = vec![&["MULTI"]];
    commands.extend([&["EVAL", "return redis.call('ping') and math.pi", "0"] as &[&str]; 100]);
    commands.push(&["EXEC"]);
    for _ in 0..200 {
        assert!(node.resp(&commands).await.ends_with(":3\r\n"));
    }
    assert_eq!(eval(&node, STATE).await, state);
}

/// Long strings outran the collector, so a script with 4 MB of live data exceeded its 64 MiB.
#[tokio::test]
async fn garbage_does_not_count_as_live_memory() {
    let node = Node::start().await;
    for kept_megabytes in [1, 40] {
        let script = format!(
            "local small, kept, base, s = {{}}, {{}}, string.rep('x', 1e6) for i = 1, 5000 do small[i] = {{i}} end \
             for i = 1, {kept_megabytes} do kept[i] = i .. base end for i = 1, 100 do s = base .. i end return #s"
        );
        assert_eq!(node.typed(&format!("EVAL \"{script}\" 0")).await, ":1000003");
    }
}
