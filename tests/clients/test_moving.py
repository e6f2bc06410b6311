"""`outrigger import` and `export` beside Redis 7.2 and 8.8, or what REDIS_SERVER names: 6.2 or later, or a Valkey."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import threading

import pytest
import redis
from conftest import PATIENCE, redis_server, until
from ports import free_port

# For tests with parts that only a later Redis has the commands for.
with_each_redis = pytest.mark.parametrize("server", ["7.2", "8.8"], indirect=True)

LATER = 4_000_000_000_000
NAMESPACES = (f"moving{number}" for number in itertools.count())


class End:
    """A Redis or a shard, with replies as they come."""

    def __init__(self, path, **login):
        self.path, self.login, self.clients = str(path), login, {}

    def client(self, db=0):
        if db not in self.clients:
            options = {"db": db, "protocol": 2, "socket_timeout": PATIENCE} | self.login
            self.clients[db] = redis.Redis(unix_socket_path=self.path, **options)
            self.clients[db].response_callbacks.clear()
        return self.clients[db]

    def __call__(self, *words, db=0):
        return self.client(db).execute_command(*words)

    def has(self, command):
        return self("COMMAND", "INFO", command) != [None]

    def value(self, key, db, counters):
        def ask(*words):
            return self(*words, db=db)

        def fields(pairs, names):
            return [dict(zip(pairs[::2], pairs[1::2], strict=True))[name] for name in names]

        match ask("TYPE", key):
            case b"string":
                return ask("GET", key)
            case b"list":
                return "list", ask("LRANGE", key, 0, -1)
            case b"set":
                return set(ask("SMEMBERS", key))
            case b"hash":
                pairs = ask("HGETALL", key)
                return dict(zip(pairs[::2], pairs[1::2], strict=True))
            case b"zset":
                pairs = ask("ZRANGE", key, 0, -1, "WITHSCORES")
                return "zset", pairs[::2], [float(score) for score in pairs[1::2]]
            case b"stream":
                groups = []
                for info in ask("XINFO", "GROUPS", key):
                    group = fields(info, [b"name", b"last-delivered-id"] + [b"entries-read"] * counters)
                    consumers = [fields(one, [b"name"]) for one in ask("XINFO", "CONSUMERS", key, group[0])]
                    pending = [
                        (*one[:2], one[3], one[2] > 10**9) for one in ask("XPENDING", key, group[0], "-", "+", 9999)
                    ]
                    groups.append((group, consumers, pending))
                names = [b"last-generated-id"] + [b"entries-added", b"max-deleted-entry-id"] * counters
                return ask("XRANGE", key, "-", "+"), fields(ask("XINFO", "STREAM", key), names), groups

    def contents(self, counters=False):
        """Each key with its value, and the day on which it expires."""

        def day(key, db):
            left = self("PTTL", key, db=db)
            return left if left < 0 else (int(self("TIME")[0]) + left // 1000) // 86_400

        keys = [(db, key) for db in (0, 1, 15) for key in self("KEYS", "*", db=db)]
        return {(db, key): (self.value(key, db, counters), day(key, db)) for db, key in keys}


class Shard(End):
    def __init__(self, path):
        namespace = next(NAMESPACES)
        super().__init__(path, username=f"acme/{namespace}", password="any")
        self.command = [os.environ["OUTRIGGER"], "--socket", self.path, "--org", "acme", "--ns", namespace]

    def run(self, *arguments, status=0, **options):
        done = subprocess.run([*self.command, *arguments], capture_output=True, text=True, timeout=PATIENCE, **options)
        assert done.returncode == status, done.stdout + done.stderr
        return done

    def report(self, *arguments, status=0):
        """The problem of each key, and the summary."""
        *problems, summary = map(json.loads, self.run("--json", *arguments, status=status).stdout.splitlines())
        return {line["key"]: line["problem"] for line in problems}, summary

    @contextlib.contextmanager
    def following(self, *arguments):
        command = [*self.command, *arguments, "--follow"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            try:
                wait_for_line(process, "all keys are copied; following: ")
                yield process
            finally:
                process.kill()


def wait_for_line(process, text):
    said = []
    assert any(said.append(line) or text in line for line in itertools.islice(process.stderr, 14)), said


def finish(process, status=0):
    process.send_signal(signal.SIGTERM)
    out, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == status, out + errors
    return out


@contextlib.contextmanager
def serving(home, *options, version="7.2"):
    server = End(home / "redis.sock")
    server.url, server.file = f"unix://{server.path}", home / "dump.rdb"
    command = [redis_server(version), "--port", "0", "--unixsocket", server.path, "--dir", home, "--save", "", *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:

        def answers():
            assert process.poll() is None
            with contextlib.suppress(redis.ConnectionError):
                return os.path.exists(server.path) and server("PING")

        try:
            until(answers)
            yield server
        finally:
            process.kill()


@pytest.fixture
def server(tmp_path_factory, request):
    version = getattr(request, "param", "7.2")
    with serving(tmp_path_factory.mktemp("r"), "--databases", "20", version=version) as server:
        if version == "8.8" and not os.environ.get("REDIS_SERVER"):
            assert not [name for name in ["ARSET", "HEXPIRE", "VADD", "XIDMPRECORD", "XNACK"] if not server.has(name)]
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """One alone, as large values take three of them thrice the time. benches/import.py has a cluster."""
    home = tmp_path_factory.mktemp("n")
    program, variables = os.environ["OUTRIGGER"], os.environ | {"OUTRIGGER__TIMEOUTS__PROPOSE": "30s"}
    variables |= {"OUTRIGGER__STORE__VALUE_SIZE_MAX": "1MiB", "OUTRIGGER__STORE__KEY_SIZE_MAX": "1KiB"}
    with subprocess.Popen([program, "serve", "--admin", "127.0.0.1:0"], cwd=home, env=variables) as process:
        try:
            health = [program, "--socket", home / "outrigger.sock", "health"]
            until(lambda: subprocess.run(health, capture_output=True).returncode == 0)
            yield home / "outrigger.sock"
        finally:
            process.kill()


@pytest.fixture
def shard(node):
    return Shard(node)


def fill(end):
    """Each type in each of its encodings."""
    for number, value in enumerate([b"", b"12", b"-70000", b"ab" * 99, bytes(range(256))]):
        end("SET", f"string:{number}", value)
    for size in (3, 600):
        end("RPUSH", f"list:{size}", *range(size), "x" * 70)
        end("SADD", f"numbers:{size}", *range(-1, size))
        end("SADD", f"set:{size}", *(f"m{n}" for n in range(size)))
        end("HSET", f"hash:{size}", *itertools.chain(*((f"f{n}", n**5) for n in range(size))))
        end("ZADD", f"zset:{size}", "-inf", "low", *itertools.chain(*((n / 7, f"m{n}") for n in range(size))))
        end("PEXPIREAT", f"hash:{size}", LATER)
    end("PFADD", "visitors", *range(50))
    end("SET", b"\xff\x00binary", "b", "PXAT", LATER)
    end("SET", "", "empty name")
    end("SET", "one", 1, db=1)
    end("RPUSH", "last", "a", db=15)


def fill_stream(end, key, entries, value):
    """With entries that are pending though they were deleted or trimmed, and a consumer and a group that have none."""
    pipeline = end.client().pipeline(transaction=False)
    for n in range(1, entries + 1):
        pipeline.execute_command("XADD", key, f"{n // 3}-{n}", "n", n, *(["value", value] * (n % 4 > 0)))
    pipeline.execute()
    for group, start in [("a", 0), ("b", 0), ("idle", "$")]:
        end("XGROUP", "CREATE", key, group, start)
    for group, consumer, count in [("a", "x", 3), ("a", "y", 4), ("b", "x", 2)]:
        end("XREADGROUP", "GROUP", group, consumer, "COUNT", count, "STREAMS", key, ">")
    end("XGROUP", "CREATECONSUMER", key, "b", "new")
    end("XCLAIM", key, "a", "x", 0, "2-6", "TIME", 1000, "RETRYCOUNT", 7, "JUSTID")
    end("XDEL", key, "1-5")
    end("XTRIM", key, "MINID", "0-2")


def there_and_back(server, shard):
    """From the server, from its file, and back to it."""
    counters = server.has("PEXPIRETIME")
    wanted = server.contents(counters)
    problems, summary = shard.report("import", server.url)
    assert (problems, summary["copied"]) == ({}, len(wanted))
    assert shard.contents(counters) == wanted
    server("SAVE")
    shard("FLUSHALL")
    shard.run("import", server.file)
    assert shard.contents(counters) == wanted
    server("FLUSHALL")
    with shard.following("export", server.url) as process:
        assert finish(process).startswith("both sides are equal")
    assert server.contents(counters) == wanted


def test_all_types_and_times_to_live_go_there_and_back(server, shard):
    fill(server)
    there_and_back(server, shard)
    assert shard("PFCOUNT", "visitors") == server("PFCOUNT", "visitors") == 50


def test_large_values_go_in_portions(server, shard):
    elements = [b"%03d" % n + b"x" * 40_000 for n in range(120)]
    server("RPUSH", "list", *elements)
    server("SADD", "set", *elements)
    server("HSET", "hash", *itertools.chain(*enumerate(elements)))
    server("ZADD", "zset", "inf", "top", *itertools.chain(*((n / 7, element) for n, element in enumerate(elements))))
    server("PEXPIREAT", "list", LATER)
    shard("SET", "set", "of another type", "PXAT", LATER)
    there_and_back(server, shard)
    assert b"cmdstat_rename:" in server("INFO", "commandstats")


@with_each_redis
def test_streams_keep_their_groups(server, shard):
    fill_stream(server, "small", 250, "v")
    fill_stream(server, "large", 170, "x" * 40_000)
    # More pending entries than one transaction takes.
    server("XGROUP", "CREATE", "large", "all", 0)
    server("XREADGROUP", "GROUP", "all", "x", "STREAMS", "large", ">")
    server("XGROUP", "CREATE", "empty", "group", "$", "MKSTREAM")
    if server.has("XIDMPRECORD"):
        server("XADD", "idempotent", "IDMP", "producer", "message", "*", "a", "b")
        assert "XADD IDMP" in shard.run("import", server.url, "--check").stderr
    there_and_back(server, shard)


@with_each_redis
def test_what_does_not_fit_is_listed_with_the_way_out(server, shard):
    server("SET", "fits", 1)
    server("SET", "long value", "x" * 1_500_000)
    server("RPUSH", "long element", "a", "x" * 5_000_000)
    server("SET", "k" * 2000, 1)
    server("SET", "far", 1, db=17)
    wanted = {
        "long value": "store.value_size_max",
        "long element": "5000000",
        "k" * 2000: "key_size_max",
        "far": "16 databases",
    }
    server("XADD", "long entry", "*", "a", "x" * 600_000, "b", "x" * 600_000)
    wanted["long entry"] = "1200002"
    server("XGROUP", "CREATE", "long name", "g" * 1025, "$", "MKSTREAM")
    server("XADD", "wide entry", "*", *["", ""] * 65_537)
    wanted |= {"long name": "1024 bytes", "wide entry": "65536 fields"}
    if server.has("XNACK"):
        fill_stream(server, "released", 9, "v")
        server("XNACK", "released", "a", "FAIL", "IDS", 1, "1-3")
        wanted["released"] = "XCLAIM"
    for command, words, name in [
        ("VADD", ["VALUES", 2, 1, 1, "a"], "vectorset"),
        ("ARSET", [5, 1, 1.5, "a", "b" * 20], "array"),
    ]:
        if server.has(command):
            server(command, name, *words)
            wanted[name] = f"the type {name}"
    server("SAVE")
    for source, options in itertools.product([server.url, server.file], [["--check"], []]):
        shard("FLUSHALL")
        problems, summary = shard.report("import", source, *options, status=1)
        assert problems.keys() == wanted.keys() and all(wanted[key] in problems[key] for key in wanted), problems
        assert (summary["copied"], summary["problems"]) == (1, len(wanted))
        assert shard("KEYS", "*") == ([] if options else [b"fits"])


def test_a_damaged_file_writes_nothing(server, shard):
    fill(server)
    server("SAVE")
    whole = server.file.read_bytes()
    for damaged, why in [
        (whole[:-99], "checksum"),
        (whole.replace(b"m599", b"m5x9"), "checksum"),
        (b"*1\r\n", "no RDB"),
    ]:
        server.file.write_bytes(damaged)
        assert why in shard.run("import", server.file, status=1).stderr
    assert shard("DBSIZE") == 0


def test_following_outlasts_what_sends_no_notification(server, shard):
    def arrives():
        until(lambda: shard.contents() == server.contents())

    server("MSET", "stays", 1, "goes", 1, "renamed", 1)
    with shard.following("import", server.url) as process:
        server("DEL", "goes")
        server("RENAME", "renamed", "new name")
        server("PEXPIREAT", "stays", LATER)
        server("HSET", "hash", "f", "v", db=1)
        arrives()
        server("SWAPDB", 0, 1)
        arrives()
        server("FLUSHDB", db=1)
        arrives()
        unheard = server.client().pipeline()
        unheard.execute_command("CLIENT", "KILL", "TYPE", "pubsub").delete("hash").pfadd("unheard", "a").execute()
        wait_for_line(process, "notifications were missed")
        arrives()
        fill_stream(server, "jobs", 9, "v")
        until(lambda: shard("XLEN", "jobs") == 7)
        server("XACK", "jobs", "a", "1-3")
        assert finish(process).startswith("both sides are equal: 2 keys compared")
    assert shard.contents() == server.contents()
    assert server("CONFIG", "GET", "notify-keyspace-events")[1] == b""


def test_notifications_are_turned_on_again_when_another_follower_ends(server, node):
    one, other = Shard(node), Shard(node)
    with one.following("import", server.url) as first, other.following("import", server.url) as second:
        finish(first)
        server("SET", "late", 1)
        until(lambda: other("EXISTS", "late"))
        finish(second)
    assert server("CONFIG", "GET", "notify-keyspace-events")[1] == b""


def test_a_full_server_gives_its_large_values(server, shard):
    server("RPUSH", "list", *[b"x" * 50_000] * 100)
    server("CONFIG", "SET", "maxmemory", 1)
    shard.run("import", server.url)
    assert shard("LLEN", "list") == 100


def test_keys_that_are_written_during_the_first_pass_arrive(server, shard):
    server("EVAL", "for n = 1, 1100 do redis.call('SET', n, 0) end", 0)
    is_done = threading.Event()

    def write():
        for n in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
            server("DEL" if n % 5 == 0 else "INCR", n * 7 % 1200)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with shard.following("import", server.url) as process:
            is_done.set()
            writer.join()
            # The comparison at the end must find nothing to do.
            assert "copied again" not in finish(process)
    finally:
        is_done.set()
    assert shard("MGET", *range(1200)) == server("MGET", *range(1200))


def test_the_keys_of_others_are_deleted_only_on_request(server, shard):
    server("MSET", "stale", 1, "both", "old")
    shard("MSET", "both", "new", "gone", 1)
    with shard.following("export", server.url) as process:
        shard("DEL", "gone")
        shard("SADD", "later", "a", db=15)
        until(lambda: server("EXISTS", "later", db=15) and not server("EXISTS", "gone"))
        assert 'key "stale": only the target has it; --delete' in finish(process, status=1)
    assert server("MGET", "stale", "both") == [b"1", b"new"]
    shard.run("export", server.url, "--delete")
    assert server.contents() == shard.contents()


def test_a_server_without_config_is_tried_for_notifications(server, shard):
    server("ACL", "SETUSER", "app", "on", ">s3cret", "~*", "&*", "+@all", "-config", "-memory")
    server("SET", "a", 1)
    url = f"unix://app:s3cret@{server.path}"
    server("CONFIG", "SET", "notify-keyspace-events", "Eg$")
    assert "Set notify-keyspace-events to EA" in shard.run("import", url, "--follow", status=1).stderr
    server("CONFIG", "SET", "notify-keyspace-events", "EA")
    with shard.following("import", url) as process:
        finish(process)
    assert server("KEYS", "*") == shard("KEYS", "*") == [b"a"]


@contextlib.contextmanager
def holding_back(server, path, word):
    """A way to the server on which a connection stands still once it has this word."""

    def forward(source, target):
        with contextlib.suppress(OSError), source:
            while (data := source.recv(1 << 16)) and word not in data:
                target.sendall(data)
            source.recv(1)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                near, far = listener.accept()[0], socket.socket(socket.AF_UNIX)
                far.connect(server.path)
                for pair in [(near, far), (far, near)]:
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"unix://{path}"
        listener.shutdown(socket.SHUT_RDWR)


def test_a_run_that_was_killed_is_resumed(server, shard):
    server("EVAL", "for n = 1, 1100 do redis.call('SET', n, n) end", 0)
    server("SET", "last", "never delivered", db=1)
    with holding_back(server, server.file.with_name("held"), b"never delivered") as url:
        process = subprocess.Popen([*shard.command, "import", url])
        try:
            until(lambda: shard("EXISTS", "outrigger-transfer:checkpoint"))
        finally:
            process.kill()
            process.wait()
    assert shard.report("import", server.url)[1]["copied"] < 700
    assert shard("MGET", *range(1101)) == server("MGET", *range(1101))
    assert (shard("DBSIZE"), shard("GET", "last", db=1)) == (1100, b"never delivered")


@contextlib.contextmanager
def failing_over(first, second, word):
    """A URL of the first server until a client sends this word. Then all connections break, and it leads to the second."""
    path, lock, connections, servers = first.file.with_name("proxy"), threading.Lock(), [], [first]

    def forward(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                with lock:
                    if word in data and second not in servers:
                        servers.append(second)
                        for connection in connections:
                            connection.shutdown(socket.SHUT_RDWR)
                target.sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                near, far = listener.accept()[0], socket.socket(socket.AF_UNIX)
                with lock:
                    far.connect(servers[-1].path)
                    connections.extend([near, far])
                for pair in [(near, far), (far, near)]:
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"unix://{path}"
        listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def empty(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("r")) as server:
        yield server


@pytest.mark.parametrize(("arguments", "word"), [(["import", "--delete"], b"DUMP"), (["export"], b"\nSET\r")])
def test_a_restart_during_a_copy_is_a_failure(server, empty, shard, arguments, word):
    server("SET", "theirs", 1)
    shard("SET", "ours", 1)
    with failing_over(server, empty, word) as url:
        assert "has restarted" in shard.run(*arguments, url, status=1).stderr
    assert shard("GET", "ours") == b"1"


def test_a_source_that_comes_back_empty_during_a_comparison_deletes_nothing(server, empty, shard):
    server("SET", "key", 1)
    if not server.has("PEXPIRETIME"):
        pytest.skip("before Redis 7 a copy sends PTTL too, not only the search for keys to delete")
    with failing_over(server, empty, b"\nPTTL\r") as url, shard.following("import", url) as process:
        assert "only the target has it" in finish(process, status=1)
    assert shard("GET", "key") == b"1"


def test_a_replica_that_loads_an_empty_primary_deletes_nothing(server, tmp_path_factory, shard):
    port = str(free_port())
    server("SET", "key", 1)
    options = [
        "--bind",
        "127.0.0.1",
        "--port",
        port,
        "--repl-diskless-sync-delay",
        "0",
        "--repl-ping-replica-period",
        "1",
    ]
    with serving(tmp_path_factory.mktemp("r"), *options), shard.following("import", server.url) as process:
        server("REPLICAOF", "127.0.0.1", port)
        until(lambda: b"master_link_status:up" in server("INFO", "replication"))
        assert "only the target has it" in finish(process, status=1)
    assert shard("GET", "key") == b"1"


def test_a_user_who_may_not_write_checkpoints_can_export(server, shard):
    server("ACL", "SETUSER", "app", "on", ">s3cret", "~[0-9]*", "+@all")
    shard("MSET", *itertools.chain(*((n, n) for n in range(1100))))
    # A node's first page of SCAN has all keys that are new, and a checkpoint needs a second page.
    until(lambda: len(shard("SCAN", 0, "COUNT", 500)[1]) < 1100)
    assert "no checkpoint can be written" in shard.run("export", f"unix://app:s3cret@{server.path}").stderr
    assert server("DBSIZE") == 1100


@pytest.mark.parametrize("server", ["8.8"], indirect=True)
def test_expiring_fields_are_found_though_the_probe_for_them_is_refused(server, shard):
    """A cluster refuses the probe with MOVED, and this user gets NOPERM. A large hash then lost its fields' times to live."""
    if not server.has("HEXPIRE"):
        pytest.skip("needs Redis 7.4")
    server("ACL", "SETUSER", "app", "on", ">s3cret", "~hash", "+@all")
    server("HSET", "hash", *itertools.chain(*((n, "v" * 900_000) for n in range(6))))
    server("HPEXPIREAT", "hash", LATER, "FIELDS", 1, 3)
    shard.run("import", f"unix://app:s3cret@{server.path}")
    assert shard("HPEXPIRETIME", "hash", "FIELDS", 2, 3, 4) == [LATER, -1]


def fill_expiring_fields(end):
    """Hashes that Redis packs, one that it does not, and one that is moved in chunks. Returns the times of their fields."""
    sizes = {"packed": 1, "table": 99, "large": 900_000}
    for key, size in sizes.items():
        end("HSET", key, *itertools.chain(*((n, "v" * size) for n in range(6))))
        for field in (1, 5):
            end("HPEXPIREAT", key, LATER + field, "FIELDS", 1, field)
    return lambda other: [(other("HPEXPIRETIME", key, "FIELDS", 7, *range(7)), other("HLEN", key)) for key in sizes]


@pytest.mark.parametrize("server", ["8.8"], indirect=True)
def test_the_times_of_fields_move_both_ways(server, shard):
    if not server.has("HEXPIRE"):
        pytest.skip("needs Redis 7.4")
    times = fill_expiring_fields(server)
    wanted = times(server)
    server("SAVE")
    for source in (server.url, server.file):
        shard("FLUSHALL")
        shard.run("import", source)
        assert times(shard) == wanted
    server("FLUSHALL")
    shard.run("export", server.url)
    assert times(server) == wanted


def test_a_target_without_fields_that_expire_gets_no_such_hash(server, shard):
    if server.has("HEXPIRE"):
        pytest.skip("needs Redis 7.2")
    fill_expiring_fields(shard)
    problems, _ = shard.report("export", server.url, status=1)
    assert len(problems) == 3 and all("HPERSIST" in why for why in problems.values()) and server("DBSIZE") == 0


def test_tls_and_passwords(tmp_path_factory, shard):
    home = tmp_path_factory.mktemp("r")
    cert, key = home / "cert", home / "key"
    names = ["-subj", "/CN=r", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    kind = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    subprocess.run(["openssl", "req", "-x509", "-nodes", *kind, *names, "-keyout", key, "-out", cert], check=True)
    port = free_port()
    tls = ["--tls-port", str(port), "--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert]
    with serving(home, "--bind", "127.0.0.1", *tls) as server:
        server("SET", "a", 1)
        server("SET", "b", 1, db=1)
        server("CONFIG", "SET", "requirepass", "s3cret/@")
        place, files = f"127.0.0.1:{port}", ["--cacert", cert, "--cert", cert, "--key", key]
        for arguments, status, why in [
            ([f"rediss://:s3cret%2F%40@{place}"], 69, "--cacert"),
            ([f"rediss://{place}", *files], 1, "wants a login"),
            ([f"rediss://:s3cret@{place}", *files], 1, "refuses the login (WRONGPASS)"),
            ([f"rediss:/:s3cret@{place}"], 2, "cannot be read"),
            (["rediss://default:s3cret"], 2, "cannot be read"),
            (["dump.rdb", f"rediss://:s3cret@{place}"], 2, "want one URL"),
            ([f"rediss://:s3cret/@@{place}/1", *files], 0, "database 0 stays behind with 1 key"),
        ]:
            done = shard.run("import", *arguments, status=status)
            assert why in done.stderr and "s3cret" not in done.stdout + done.stderr
        assert shard.contents().keys() == {(1, b"b")}
        shard.run("import", f"rediss://{place}", *files, env=os.environ | {"REDISCLI_AUTH": "s3cret/@"})
        assert shard("GET", "a") == b"1"
