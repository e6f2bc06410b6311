//! `EVAL` and its kin. The answers are those of `redis-server`, where the opposite is not said.

use outrigger::store::transaction::BASELINE_KEYS_MAX;

use crate::socket::access::{READER, Tenants};
use crate::socket::support::{Node, answers, local};

/// What scripts without keys return.
async fn returned(scripts: &[(&str, &str)]) {
    let node = Node::start().await;
    for (script, answer) in scripts {
        let got = node.resp(&[&["EVAL", script, "0"]]).await;
        // The name of a script is of no interest here.
        let got = got.rsplit_once(" script: ").map_or(&*got, |(told, _)| told).trim_end();
        assert_eq!(got, answer.replace("\\n", "\r\n").trim_end(), "{script}");
    }
}

/// Releases a lock of redis-py, of Redlock, and of everybody who read the manual of `SET`.
const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

#[tokio::test]
async fn a_lock_that_is_a_script_is_released_by_its_holder_alone() {
    let digest = "e9f69f2beb755be68b5e456ee2ce9aadfbc4ebf4";
    answers(&[
        (&["SET", "lock", "mine", "NX", "PX", "10000"], "+OK\r\n"),
        (&["EVALSHA", digest, "1", "lock", "mine"], "-NOSCRIPT No matching script. Please use EVAL.\r\n"),
        (&["EVAL", RELEASE, "1", "lock", "other"], ":0\r\n"),
        (&["EXISTS", "lock"], ":1\r\n"),
        (&["EVALSHA", digest, "1", "lock", "mine"], ":1\r\n"),
        (&["EXISTS", "lock"], ":0\r\n"),
        (&["SCRIPT", "FLUSH"], "+OK\r\n"),
        (&["SCRIPT", "EXISTS", digest], "*1\r\n:0\r\n"),
        (&["SCRIPT", "LOAD", RELEASE], &format!("$40\r\n{digest}\r\n")),
        (&["SCRIPT", "EXISTS", "x", digest], "*2\r\n:0\r\n:1\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "lock", "mine"], "+QUEUED\r\n"),
        (&["EVALSHA", digest, "1", "lock", "mine"], "+QUEUED\r\n"),
        (&["EVALSHA", "x", "0"], "+QUEUED\r\n"),
        (&["EXISTS", "lock"], "+QUEUED\r\n"),
        (&["EXEC"], "*4\r\n+OK\r\n:1\r\n-NOSCRIPT No matching script. Please use EVAL.\r\n:0\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn keys_arguments_and_replies_are_values_of_lua() {
    let keys = "return {KEYS[1], KEYS[2], ARGV[1], #ARGV}";
    answers(&[
        (&["EVAL", keys, "2", "a", "b", "c"], "*4\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n:1\r\n"),
        (&["EVAL", "return redis.call('set', KEYS[1], 10)", "1", "k"], "+OK\r\n"),
        (&["EVAL", "return redis.call('incrby', KEYS[1], 0.5 * 4)", "1", "k"], ":12\r\n"),
        (&["EVAL", "return redis.call('get', KEYS[1]) == false", "1", "none"], ":1\r\n"),
        (&["EVAL", "return redis.call('mget', KEYS[1], KEYS[2])", "2", "k", "none"], "*2\r\n$2\r\n12\r\n$-1\r\n"),
        (
            &["EVAL", "redis.call('append', KEYS[1], 'x') return redis.pcall('incr', KEYS[1]).err", "1", "k"],
            "$43\r\nERR value is not an integer or out of range\r\n",
        ),
        (&["GET", "k"], "$3\r\n12x\r\n"),
        (&["EVAL", "redis.call('set', KEYS[1], 'kept') error({err = 'MY fault'})", "1", "k"], "-MY fault script: "),
        (&["EVAL", "", "0"], ""),
    ])
    .await;
    answers(&[
        (&["EVAL", "redis.call('expire', KEYS[1], 9) return redis.call('ttl', KEYS[1])", "1", "k"], ":-2\r\n"),
        (&["EVAL", "return 1", "x"], "-ERR value is not an integer or out of range\r\n"),
        (&["EVAL", "return 1", "-1"], "-ERR Number of keys can't be negative\r\n"),
        (&["EVAL", "return 1", "1"], "-ERR Number of keys can't be greater than number of args\r\n"),
        (&["EVAL", "x x", "0"], "-ERR Error compiling script (new function): user_script:1: '=' expected near 'x'\r\n"),
        (
            &["SCRIPT", "LOAD", "x x"],
            "-ERR Error compiling script (new function): user_script:1: '=' expected near 'x'\r\n",
        ),
        (
            &["EVAL_RO", "return redis.pcall('set', KEYS[1], 1)", "1", "k"],
            "-ERR Write commands are not allowed from read-only scripts.\r\n",
        ),
        (
            &["EVAL", "#!lua flags=no-writes\nreturn redis.pcall('del', KEYS[1])", "1", "k"],
            "-ERR Write commands are not allowed from read-only scripts.\r\n",
        ),
        (&["EVAL", "#!python\nreturn 5", "0"], "-ERR Unexpected engine in script shebang: #!python\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn what_a_script_returns_is_a_reply() {
    returned(&[
        ("return 3.99", ":3"),
        ("return -3.99", ":-3"),
        ("return {1, 'a', {2, true, false}, nil, 5}", "*3\\n:1\\n$1\\na\\n*3\\n:2\\n:1\\n$-1"),
        ("return {a = 1}", "*0"),
        ("return function() end", "$-1"),
        ("return redis.status_reply('FINE')", "+FINE"),
        ("return redis.error_reply('MY error')", "-MY error"),
        ("return redis.error_reply('-MY error')", "-MY error"),
        ("return redis.error_reply('error')", "-ERR error"),
        ("return {ok = 'a\\nb'}", "+a b"),
        ("return redis.sha1hex('a')", "$40\\n86f7e437faa5a7fce15d1ddcb9eaeaea377667b8"),
        ("return redis.call('ping')", "+PONG"),
        (
            "local a, b = pcall(redis.call, 'nothing') return {tostring(a), b}",
            "*2\\n$5\\nfalse\\n$44\\nERR Unknown Redis command called from script",
        ),
    ])
    .await;
}

#[tokio::test]
async fn a_script_is_told_where_it_failed() {
    returned(&[
        ("\n\nerror('boom')", "-ERR user_script:3: boom"),
        ("error('x', 0)", "-ERR x"),
        ("\n return redis.call('incr')", "-ERR Wrong number of args calling Redis command from script"),
        ("foo = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("_G.foo = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("return foo", "-ERR user_script:1: Script attempted to access nonexistent global variable 'foo'"),
        ("local t = {} t.x.y = 1", "-ERR user_script:1: attempt to index field 'x' (a nil value)"),
        ("return redis.call()", "-ERR Please specify at least one argument for this redis lib call"),
        ("return redis.call('get')", "-ERR Wrong number of args calling Redis command from script"),
        ("return redis.call('get', {})", "-ERR Lua redis lib command arguments must be strings or integers"),
        ("return redis.call('subscribe', 'a')", "-ERR This Redis command is not allowed from script"),
        ("redis.log(77, 'hello')", "-ERR Invalid log level."),
        ("redis.log('loud', 'hello')", "-ERR First argument must be a number (log level)."),
        (
            "return redis.call('flushall')",
            "-ERR This Redis command is not allowed from script in Outrigger; nothing was written: send it by itself",
        ),
    ])
    .await;
}

#[tokio::test]
async fn the_answer_names_the_script_and_the_line() {
    let told = "-ERR value is not an integer or out of range script: 34bb648e38f738ab454fa7d551650823b5806d8d, on @user_script:2.\r\n";
    answers(&[(&["SET", "k", "x"], "+OK\r\n"), (&["EVAL", "\nreturn redis.call('incr', KEYS[1])", "1", "k"], told)])
        .await;
}

/// Neither files, nor processes, nor modules, nor what was compiled elsewhere.
#[tokio::test]
async fn a_script_reaches_nothing_but_its_keys() {
    let node = Node::start().await;
    for name in ["io", "require", "package", "loadfile", "dofile", "debug", "getfenv", "setfenv", "newproxy", "print"] {
        let got = node.resp(&[&["EVAL", &format!("return {name}"), "0"]]).await;
        let missing = format!("-ERR user_script:1: Script attempted to access nonexistent global variable '{name}'");
        assert!(got.starts_with(&missing), "{got}");
    }
    returned(&[
        ("local names = {} for name in pairs(os) do names[#names + 1] = name end return names", "*1\\n$5\\nclock"),
        ("return string.dump(error)", "-ERR Outrigger's Lua does not have 'string.dump' (see docs/guide/redis.md): the script was stopped, and nothing was written"),
        ("return loadstring('return 1 + 1')()", ":2"),
        ("return {loadstring('\\27Lua')}", "*0"),
        (
            "return loadstring('return io')()",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'io'",
        ),
        ("string.rep = nil return 1", ":1"),
        ("return type(string.rep)", "$8\\nfunction"),
        ("return getmetatable('').__index == string", ":1"),
    ])
    .await;
}

/// Cases that Redis has had to fix in its Lua; `docs/security.md` lists them.
#[tokio::test]
async fn extreme_arguments_get_ordinary_answers() {
    returned(&[
        ("local t = {1, 2, 3} t[-2^31] = 7 return t[-2^31]", ":7"),
        ("return {unpack({1, 2, 3}, 0, 2^31 - 1)}", "-ERR user_script:1: too many results to unpack"),
        ("return {ok = bit.tohex(255, -2^31)}", "+000000FF"),
        ("return struct.pack('>I2147483648', 1)", "-ERR user_script:1: integral size overflow"),
        ("local s = ('='):rep(1e5) return loadstring('return #[' .. s .. '[ab]' .. s .. ']')()", ":2"),
        ("return loadstring((' '):rep(1e4) .. 'return 1', 'a\\0b')()", ":1"),
        ("return {ok = 'a\\r\\nb'}", "+a  b"),
        ("error('a\\r\\nb', 0)", "-ERR a  b"),
    ])
    .await;
}

#[tokio::test]
async fn texts_and_json_are_as_in_redis() {
    returned(&[
        ("return {('hello world'):gsub('o', {o = '0'}, 1)}", "*2\\n$11\\nhell0 world\\n:1"),
        ("return {('hello world'):gsub('(%w+)', '<%1>')}", "*2\\n$15\\n<hello> <world>\\n:2"),
        ("return {('hello'):gsub('', '-')}", "*2\\n$11\\n-h-e-l-l-o-\\n:6"),
        ("return {('abc'):gsub('%w', function(c) if c ~= 'b' then return c:upper() end end)}", "*2\\n$3\\nAbC\\n:3"),
        ("return {('aaa'):gsub('^a', 'x')}", "*2\\n$3\\nxaa\\n:1"),
        ("return {('abc'):gsub('b', '%3')}", "-ERR user_script:1: invalid capture index"),
        ("return {('hello'):find('l', 4)}", "*2\\n:4\\n:4"),
        ("return {('hello'):find('', 10)}", "*2\\n:6\\n:5"),
        ("return {('a.b'):find('.', 1, true)}", "*2\\n:2\\n:2"),
        ("return {('key=val'):match('(%w+)=(%w+)')}", "*2\\n$3\\nkey\\n$3\\nval"),
        (
            "local t = {} for w in ('one two'):gmatch('%a*') do t[#t + 1] = w end return t",
            "*4\\n$3\\none\\n$0\\n\\n$3\\ntwo\\n$0\\n",
        ),
        ("return ('a'):find('[a')", "-ERR user_script:1: malformed pattern (missing ']')"),
        ("return {unpack({1, 2, 3}, 2)}", "*2\\n:2\\n:3"),
        ("local a = unpack({}, 0, 1e9)", "-ERR user_script:1: too many results to unpack"),
        ("return cjson.encode({1, 'a\"/b', {a = 1.5}, 1 / 3})", "$39\\n[1,\"a\\\"\\/b\",{\"a\":1.5},0.33333333333333]"),
        ("return cjson.encode({[1] = 1, [3] = cjson.null})", "$13\\n[1,null,null]"),
        (
            "return cjson.encode({[1] = 1, [300] = 3})",
            "-ERR user_script:1: Cannot serialise table: excessively sparse array",
        ),
        ("return cjson.decode('{\"a\":[1,2.5,\"x\",null]}').a", "*4\\n:1\\n:2\\n$1\\nx\\n$-1"),
    ])
    .await;
}

/// Whatever it tries: a loop, one that catches being stopped, a pattern that takes for ever, and all of the memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_does_not_end_is_stopped_and_writes_nothing() {
    let (hasty, patient) = (Node::hasty(local).await, Node::start().await);
    let run = async |node: &Node, script: &str| {
        // Each with a key of its own, for which it would wait otherwise.
        let key = script.len().to_string();
        let script = format!("redis.call('set', KEYS[1], 'x') {script}");
        node.resp(&[&["EVAL", &script, "1", &key], &["EXISTS", &key]]).await
    };
    let (endless, catching, pattern) = tokio::join!(
        run(&hasty, "while true do end"),
        run(&hasty, "while true do pcall(function() while true do end end) end"),
        run(&hasty, "return (('a'):rep(10000)):find('.-.-.-.-.-b')"),
    );
    let memory = run(&patient, "local t, s = {}, ('x'):rep(100000) while true do t[#t + 1] = s .. #t end").await;
    for (got, what) in
        [(endless, "much time"), (catching, "much time"), (pattern, "much time"), (memory, "67108864 bytes")]
    {
        assert!(got.starts_with("-ERR the script took ") && got.contains(what), "{got}");
        assert!(got.ends_with("it was stopped, and nothing was written\r\n:0\r\n"), "{got}");
    }
}

/// The allocation that fails is that of a reply, which the node makes, and not Lua.
#[tokio::test]
async fn a_script_that_runs_out_of_memory_in_a_library_writes_nothing() {
    let script = "redis.call('setrange', KEYS[1], 59999, 'x') local all = {} \
                  for i = 1, 2000 do all[i] = redis.call('getrange', KEYS[1], i, -1) end";
    let got = Node::start().await.resp(&[&["EVAL", script, "1", "k"], &["EXISTS", "k"]]).await;
    assert!(got.ends_with("67108864 bytes of memory: it was stopped, and nothing was written\r\n:0\r\n"), "{got}");
}

/// A first run has little memory. With one of these amounts of it in use, only the stack has no room to grow.
/// The entry in `_G` keeps the state from being reused, so each run begins with a small stack and no garbage.
#[tokio::test]
async fn a_script_whose_stack_cannot_grow_is_run_again_with_more_memory() {
    let node = Node::start().await;
    for many in ["unpack({}, 1, 7000)", "ARGV[1]:byte(1, 7000)"] {
        let script = format!(
            "table.insert(_G, 1) local kept = {{}} for i = 1, tonumber(ARGV[2]) do kept[i] = ARGV[1]:sub(i) end return select('#', {many})"
        );
        for count in 15..30 {
            let got = node.resp(&[&["EVAL", &script, "0", &"x".repeat(20_000), &count.to_string()]]).await;
            assert_eq!(got, ":7000\r\n", "{many}");
        }
    }
}

/// With one of these amounts of memory in use, only the stack has no room to grow. Lua reports that as an error like any other.
#[tokio::test]
async fn a_script_whose_stack_cannot_grow_at_the_full_limit_writes_nothing() {
    let node = Node::with_little_memory().await;
    let script = "redis.call('set', KEYS[1], 'x') local kept = {} for i = 1, tonumber(KEYS[1]) do kept[i] = ARGV[1]:sub(i) end \
                  return select('#', unpack({}, 1, 7000))";
    let (text, mut outcomes) = ("x".repeat(50_000), Vec::new());
    for count in (161..173).map(|count| count.to_string()) {
        outcomes.push(node.resp(&[&["EVAL", script, "1", &count, &text], &["EXISTS", &count]]).await);
    }
    outcomes.dedup();
    let stopped =
        "-ERR the script took more than 8388608 bytes of memory: it was stopped, and nothing was written\r\n:0\r\n";
    assert_eq!(outcomes, [":7000\r\n:1\r\n", stopped]);
}

/// The last script breaks the function that describes its error.
#[tokio::test]
async fn a_script_keeps_its_writes_unless_it_has_lacked_memory() {
    let node = Node::start().await;
    for (key, rest, start, exists) in [
        ("a", "pcall(string.rep, 'x', 1e8) return 7", "-ERR the script took more than 67108864 bytes", 0),
        ("b", "pcall(string.rep, 'x', 1e8) error('too big')", "-ERR the script took more than 67108864 bytes", 0),
        ("c", "error('not enough memory', 0)", "-ERR not enough memory script: ", 1),
        ("d", "getmetatable('').__tostring = error error('x')", "-ERR unknown error script: ", 1),
    ] {
        let script = format!("redis.call('set', KEYS[1], 'x') {rest}");
        let got = node.resp(&[&["EVAL", &script, "1", key], &["EXISTS", key]]).await;
        assert!(got.starts_with(start) && got.ends_with(&format!("\r\n:{exists}\r\n")), "{rest}: {got}");
    }
}

/// The collector called a finalizer there, and that call's error left the memory limit lifted.
#[tokio::test]
async fn the_memory_limit_holds_after_a_collection_at_the_end_of_a_stack() {
    let node = Node::start().await;
    for (descend, depths) in [("dive(depth - 1)", "16370, 16384"), ("pcall(dive, depth - 1)", "185, 200")] {
        let script = format!(
            "local text = '[' .. ('[],'):rep(200) .. '0]' \
             local function dive(depth) if depth > 0 then {descend} else for _ = 1, 80 do cjson.decode(text) end end end \
             for depth = {depths} do for _ = 1, 20 do pcall(cjson.decode, '?') end pcall(dive, depth) end \
             local all, long = {{}}, ('x'):rep(100000) for i = 1, 1000 do all[i] = long .. i end return #all"
        );
        let got = node.resp(&[&["EVAL", &script, "0"]]).await;
        assert!(got.contains("67108864 bytes"), "{descend}: {got}");
    }
}

/// Lua's own hash skips the bytes in which they differ. This took quadratic time, and was stopped.
#[tokio::test]
async fn many_long_strings_that_hardly_differ_are_made_in_time() {
    let script = "local all, front, back = {}, ('x'):rep(202), ('x'):rep(48) \
                  for i = 100000, 159999 do all[front .. i .. back] = i end return all[front .. 123456 .. back]";
    returned(&[(script, ":123456")]).await;
}

/// Each of these tables was answered as an empty array.
#[tokio::test]
async fn tables_stand_for_the_types_of_resp3() {
    let node = Node::start().await;
    for (script, resp2, resp3) in [
        ("return {double = 3.5}", "$3 3.5", ",3.5"),
        ("return {map = {a = 1}}", "*2 $1 a :1", "%1 $1 a :1"),
        ("return {set = {a = true}}", "*1 $1 a", "~1 $1 a"),
        ("return {big_number = '123'}", "$3 123", "(123"),
        ("return {verbatim_string = {format = 'mkd', string = 'hi'}}", "$2 hi", "=6 mkd:hi"),
        ("redis.setresp(3) return {false, redis.call('get', 'k') == nil}", "*2 :0 :1", "*2 #f #t"),
        ("redis.setresp(3) return redis.call('lcs', 'k', 'k', 'idx').map.len", ":0", ":0"),
    ] {
        for (version, answer) in [("2", resp2), ("3", resp3)] {
            let got = node.resp(&[&["HELLO", version], &["EVAL", script, "1", "k"]]).await.replace("\r\n", " ");
            assert_eq!(got.split_once("modules *0 ").unwrap().1.trim_end(), answer, "{script}");
        }
    }
}

#[tokio::test]
async fn json_has_settings_and_bounds() {
    returned(&[
        ("cjson.encode_sparse_array(true) return {ok = cjson.encode({[20] = 1})}", "+{\"20\":1}"),
        ("cjson.encode_number_precision(3) return {ok = cjson.encode({1 / 3, 12345})}", "+[0.333,1.23e+04]"),
        ("return cjson.decode('[01, 0x10, \"\\t\"]')", "*3\\n:1\\n:16\\n$1\\n\t"),
        ("return cjson.decode('[1 2]')", "-ERR user_script:1: Expected comma or array end but found T_NUMBER at character 4"),
        // From here on unlike Redis, where settings last and can lift the bounds.
        ("cjson.new().encode_number_precision(3) return cjson.encode_number_precision()", ":14"),
        (
            "local t = {} t.t = t cjson.encode_max_depth(1e9) return cjson.encode(t)",
            "-ERR Cannot serialise, excessive nesting (1001): the script was stopped, and nothing was written",
        ),
        (
            "cjson.decode_max_depth(1e9) return cjson.decode(('['):rep(1e5))",
            "-ERR Found too many nested data structures (1001) at character 1001: the script was stopped, and nothing was written",
        ),
        (
            "local t = {} t.map = t return t",
            "-ERR the script took more than 64 levels of nesting for its reply: it was stopped, and nothing was written",
        ),
    ])
    .await;
}

#[tokio::test]
async fn bits_structs_and_messagepack_are_there_within_bounds() {
    returned(&[
        ("return {ok = bit.tohex(bit.bxor(bit.lshift(1, 31), 0xff))}", "+800000ff"),
        ("return {struct.unpack('>hBc0', struct.pack('>hBc0', -2, 2, 'ab'))}", "*3\\n:-2\\n$2\\nab\\n:6"),
        (r"return cmsgpack.pack({a = {1, 300}}) == '\129\161a\146\1\205\1\44'", ":1"),
        (r"return cmsgpack.unpack('\129\161a\146\1\205\1\44').a", "*2\\n:1\\n:300"),
        (r"return cmsgpack.unpack('\221\255\255\255\255')", "-ERR user_script:1: Missing bytes in input."),
        // From here on unlike Redis.
        (r"return cmsgpack.unpack(('\145'):rep(1e5))", "-ERR the input is nested more than 1000 deep: the script was stopped, and nothing was written"),
        (
            r"return cmsgpack.unpack(('\160'):rep(1e5))",
            "-ERR more than 7000 values to return: use unpack_one or unpack_limit: the script was stopped, and nothing was written",
        ),
        (
            "return struct.unpack(('c'):rep(1e4), ('c'):rep(1e4))",
            "-ERR more than 7000 values to return: unpack a part at a time: the script was stopped, and nothing was written",
        ),
        // More values at once than Rust can hold of Lua's.
        (r"return (pcall(cmsgpack.unpack, ('\160'):rep(6999) .. ('\129\160'):rep(999) .. '\1'))", "$-1"),
        (
            "local s = ('x'):rep(1000):rep(1000) local t = {s, s, s, s, s} return cmsgpack.pack(t, t, t, t)",
            "-ERR Cannot serialise value: the text would be longer than 16777216 bytes: the script was stopped, and nothing was written",
        ),
        (
            "return redis.call('fcall', 'f', 0)",
            "-ERR Unknown Redis command called from script (Outrigger has scripts (EVAL), but no functions: see COMMAND LIST, or docs/guide/redis.md)",
        ),
    ])
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_script_uses_keys_that_it_was_not_given_up_to_the_limit() {
    let node = Node::with_little_memory().await;
    let follow = r#"SET a b; SET b 7; EVAL "return redis.call('incr', redis.call('get', 'a'))" 0; GET b"#;
    assert_eq!(node.typed(follow).await, "+OK +OK :8 $1 8");
    let fill = |count| format!(r#"EVAL "for n = 1, {count} do redis.pcall('set', n, n) end" 1 a; DBSIZE"#);
    for count in [BASELINE_KEYS_MAX + 1, 1_000_000] {
        let got = node.typed(&fill(count)).await;
        assert!(got.starts_with("-ERR a script or transaction touches at most") && got.ends_with(" :2"), "{got}");
    }
    assert_eq!(node.typed(&fill(100)).await, "$-1 :102");
    let got = node.typed(r#"AUTH a/* p; EVAL "redis.call('set', 'wf/mail/1', 1)" 0; DBSIZE"#).await;
    assert!(got.contains("several namespaces") && got.ends_with(" :0"), "{got}");
}

#[tokio::test]
async fn a_script_lists_keys_with_its_own_writes() {
    let node = Node::start().await;
    assert_eq!(node.typed(r#"EVAL "return redis.call('keys', '*')" 0"#).await, "*0");
    for list in ["redis.pcall('keys', 'x*')", "redis.call('scan', 0, 'match', 'x*')[2]"] {
        let script = format!(
            "redis.call('rename', 'x1', 'x3') local all = {list} table.sort(all) redis.call('del', unpack(all)) return all"
        );
        let got = node.typed(&format!(r#"MSET x1 1 x2 2 y 3; EVAL "{script}" 0; KEYS *"#)).await;
        assert_eq!(got, "+OK *2 $2 x2 $2 x3 *1 $1 y");
    }
}

#[tokio::test]
async fn keys_that_were_not_given_take_the_same_rights() {
    let tenants = Tenants::start().await;
    let scripts = r#"EVAL "return redis.call('get', 'k')" 0; EVAL "redis.call('del', 'k')" 0"#;
    let got = tenants.node.typed(&format!("AUTH acme/pay {READER}; {scripts}")).await;
    assert!(got.starts_with("+OK $1 v -NOPERM"), "{got}");
}

/// The last page repeated all keys that the script had written, so it changed each twice.
#[tokio::test]
async fn a_script_that_writes_while_it_scans_meets_each_key_once() {
    let node = Node::start().await;
    node.typed(r#"EVAL "for n = 1, 30 do redis.call('set', n, 0) end" 0"#).await;
    let script = "local at, met = '0', 0 repeat local page = redis.call('scan', at) at = page[1] \
        for _, key in ipairs(page[2]) do met = met + redis.call('incr', key) end until at == '0' return met";
    assert_eq!(node.typed(&format!(r#"EVAL "{script}" 0"#)).await, ":30");
}

/// Libraries pass lists of nearly 8,000 items to Redis in one call.
#[tokio::test]
async fn as_many_values_as_in_redis_can_be_unpacked_into_a_command() {
    let node = Node::start().await;
    let script = "local t = {} for i = 1, ARGV[1] do t[i] = 'v' .. i end return redis.call('RPUSH', 'l', unpack(t))";
    assert_eq!(node.resp(&[&["EVAL", script, "0", "7980"]]).await, ":7980\r\n");
    assert!(node.resp(&[&["EVAL", script, "0", "7981"]]).await.contains("too many results to unpack"));
}
