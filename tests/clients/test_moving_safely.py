"""`import` and `export` with sources that are out of date, empty or partial, with targets that refuse, and with URLs and TLS as people have them."""

import contextlib
import os
import signal
import socket
import subprocess
import threading

import pytest
import test_moving
from conftest import PATIENCE, redis_server, until
from ports import free_port
from test_moving import Shard, failing_over, finish, serving, wait_for_line

node, shard = test_moving.node, test_moving.shard


@pytest.fixture
def start(tmp_path_factory):
    """Starts a Redis that also has a port."""
    with contextlib.ExitStack() as stack:

        def start(*options, version="7.2"):
            port = free_port()
            usual = f"--bind 127.0.0.1 --port {port} --repl-diskless-sync-delay 0 --repl-ping-replica-period 1".split()
            server = stack.enter_context(
                serving(tmp_path_factory.mktemp("r"), *usual, *map(str, options), version=version)
            )
            server.port = port
            return server

        yield start


def is_linked(replica):
    return b"master_link_status:up" in replica("INFO", "replication")


def replica_of(start, primary):
    replica = start("--replicaof", "127.0.0.1", primary.port)
    until(lambda: is_linked(replica))
    return replica


def cut_off(replica):
    replica("CONFIG", "SET", "masterauth", "wrong")
    replica("CLIENT", "KILL", "TYPE", "master")


def user(server, *rights):
    server("ACL", "SETUSER", "app", "reset", "on", ">s3cret", "+@all", *rights)
    return f"unix://app:s3cret@{server.path}"


def test_a_replica_without_its_primary_is_no_success(start, shard):
    primary = start()
    primary("SET", "old", 1)
    replica = replica_of(start, primary)
    assert "is a replica" in shard.run("export", replica.url, "--check", status=1).stderr
    with shard.following("import", replica.url) as process:
        cut_off(replica)
        wait_for_line(process, "link to the primary is down")
        assert "equal" not in finish(process, status=1)
    shard("SET", "new", 1)
    for options in [[], ["--check"], ["--delete"], ["--follow"]]:
        assert "master_link_status" in shard.run("import", replica.url, *options, status=1).stderr
    assert shard.report("import", replica.url, "--allow-stale")[1]["copied"] == 1
    assert shard("DBSIZE") == 2


def test_a_replica_whose_link_only_seems_up_is_waited_for(start, shard):
    primary = start()
    middle = replica_of(start, primary)
    last = replica_of(start, middle)
    cut_off(middle)
    primary("SET", "late", 1)
    with subprocess.Popen([*shard.command, "import", last.url], stderr=subprocess.PIPE, text=True) as process:
        wait_for_line(process, "waiting until it hears from its primary")
        middle("CONFIG", "SET", "masterauth", "")
        assert process.wait(PATIENCE) == 0
    assert shard("GET", "late") == b"1"


def test_a_full_sync_between_two_looks_starts_a_comparison(start, shard):
    primary = start("--repl-backlog-size", 16384)
    primary("SET", "key", "old")
    replica = replica_of(start, primary)
    with shard.following("import", replica.url) as process:
        process.send_signal(signal.SIGSTOP)
        cut_off(replica)
        for value in ["x" * 20_000] * 9 + ["new"]:
            primary("SET", "key", value)
        replica("CONFIG", "SET", "masterauth", "")
        until(lambda: is_linked(replica))
        process.send_signal(signal.SIGCONT)
        until(lambda: shard("GET", "key") == b"new")
        assert finish(process).startswith("both sides are equal")


@pytest.mark.parametrize("command", ["import", "export"])
def test_deleting_is_previewed_and_empties_a_database_only_on_request(start, shard, command):
    server = start()
    source, target = (server, shard) if command == "import" else (shard, server)
    target("MSET", "a", 1, "b", 2, db=1)
    assert "the source is empty" in shard.run(command, server.url).stderr
    source("SET", "elsewhere", 1)
    source("SET", "outrigger-transfer:checkpoint", 1, db=1)
    for options in [[], ["--follow"], ["--check"]]:
        done = shard.run(command, server.url, "--delete", *options, status=1)
        assert "--allow-empty" in done.stderr
    assert "2 would be deleted" in done.stdout
    assert shard.report(command, server.url, "--check", "--delete", "--allow-empty")[1]["deleted"] == 2
    assert target.contents().keys() == {(1, b"a"), (1, b"b")}
    shard.run(command, server.url, "--delete", "--allow-empty")
    assert target.contents().keys() == {(0, b"elsewhere")}


def test_a_source_that_has_lost_its_data_deletes_nothing_even_with_delete(start, shard):
    first, second = start(), start()
    first("SET", "key", 1)
    second("SET", "written since", 1)
    with failing_over(first, second, b"switch over") as url, shard.following("import", url, "--delete") as process:
        first("SET", "switch over", 1)
        until(lambda: shard("EXISTS", "written since"))
        assert "the source may have lost it" in finish(process, status=1)
    assert shard("GET", "key") == b"1"


def test_a_replica_of_a_primary_that_has_lost_its_data_deletes_nothing(start, shard):
    first, second = start(), start()
    first("SET", "key", 1)
    second("SET", "written since", 1)
    replica = replica_of(start, first)
    with shard.following("import", replica.url, "--delete") as process:
        replica("REPLICAOF", "127.0.0.1", second.port)
        until(lambda: shard("EXISTS", "written since"))
        assert "the source may have lost it" in finish(process, status=1)
    assert shard("GET", "key") == b"1"


@contextlib.contextmanager
def rewriting(server, old, new, before=lambda: None):
    """A URL of the server. What passes is changed on the way, after a call of `before`."""

    def forward(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if old in data:
                    before()
                target.sendall(data.replace(old, new))

    def accept():
        with contextlib.suppress(OSError):
            while True:
                near, far = listener.accept()[0], socket.create_connection(("127.0.0.1", server.port))
                for pair in [(near, far), (far, near)]:
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    with socket.create_server(server.path + "2", family=socket.AF_UNIX) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield server.url + "2"
        listener.shutdown(socket.SHUT_RDWR)


def test_keys_are_found_though_the_server_counts_none(start, shard):
    server = start()
    server("SET", "a", 1)
    server("SET", "b", 1, db=15)
    with rewriting(server, b":keys=", b" keys=") as url:
        shard.run("import", url)
    assert shard.contents() == server.contents()


def test_an_unknown_encoding_is_read_by_commands_with_a_warning(start, shard):
    """Whatever else it held, such as the times of a set's members, was dropped without a word."""
    server = start()
    server("SADD", "members", 1, 2)
    # The first byte of a dump is its type, and 11 is a set of integers.
    with rewriting(server, b"\r\n\x0b", b"\r\n\x63") as url:
        assert "is not copied" in shard.run("import", url).stderr
    assert shard.contents() == server.contents()
    assert "is not copied" not in shard.run("import", server.url).stderr


def test_a_server_that_lists_fewer_keys_than_it_counts_is_no_success(start, shard):
    server = start()
    # Enough keys for a checkpoint, from which the second run must not resume.
    server("MSET", *range(4000))
    shard("SET", "hidden", 1)
    with rewriting(server, b":keys=2000,", b":keys=3000,") as url:
        for _ in range(2):
            assert "but SCAN lists" in shard.run("import", url, "--delete", status=1).stderr
    assert shard("EXISTS", "hidden")


@pytest.mark.parametrize("query", ["", "?db=0"])
@pytest.mark.parametrize(("command", "word"), [("import", b"DUMP"), ("export", b"\nSET\r")])
def test_a_flush_during_a_copy_is_no_success(start, shard, command, word, query):
    server = start()
    for end in (server, shard):
        end("SET", "key", 1)
    with rewriting(server, word, word, before=lambda: server("FLUSHALL")) as url:
        assert "flushed" in shard.run(command, url + query, status=1).stderr
    assert shard("GET", "key") == b"1"


def test_a_check_fails_where_the_export_would_and_writes_nothing(start, shard):
    server = start()
    server("SET", "theirs", 1)
    shard("SET", "text", "x" * 900_000)
    shard("SADD", "set", 1)
    for rights, options in [
        ("-set", []),
        ("-restore", []),
        ("-multi", []),
        ("-unlink", ["--delete"]),
        ("-dump", ["--follow"]),
    ]:
        assert rights[1:] in shard.run("export", user(server, "~*", rights), "--check", *options, status=1).stderr
    assert shard.report("export", user(server, "%R~*", "~text"), "--check", status=1)[0].keys() == {"set"}
    for setting, why in [("maxmemory", "OOM"), ("min-replicas-to-write", "NOREPLICAS")]:
        server("CONFIG", "SET", setting, 1)
        assert why in shard.run("export", server.url, "--check", status=1).stderr
        server("CONFIG", "SET", setting, 0)
    for _ in range(6):
        shard("RPUSH", "large", "x" * 900_000)
    assert "rename" in shard.run("export", user(server, "~*", "-rename"), "--check", status=1).stderr
    assert shard.report("export", user(server, "~*", "-discard"), "--check", "--delete", "--follow")[1]["copied"] == 3
    assert server("KEYS", "*") == [b"theirs"]


def test_a_target_that_evicts_what_was_copied_is_no_success(start, shard):
    server = start("--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru")
    for n in range(50):
        shard("SET", n, "x" * 100_000)
    assert "has evicted keys" in shard.run("export", server.url, status=1).stderr


def test_a_check_finds_that_the_shard_may_only_be_read(start, tmp_path_factory):
    server, home = start(), tmp_path_factory.mktemp("n")
    server("SET", "a", 1)
    reader = Shard(home / "outrigger.sock")
    (home / "node.toml").write_text(f'[access]\nrules = [{{ uid = {os.getuid()}, orgs = ["acme"], allow = "read" }}]')
    with subprocess.Popen(
        [reader.command[0], "serve", "--admin", "127.0.0.1:0", "--config", "node.toml"], cwd=home
    ) as process:
        try:
            until(lambda: subprocess.run([*reader.command, "health"], capture_output=True).returncode == 0)
            assert "NOPERM" in reader.run("import", server.url, "--check", status=1).stderr
        finally:
            process.kill()


def test_rights_on_the_source_are_checked_and_explained(start, shard):
    server = start()
    server("MSET", "app:1", 1, "other", 1)
    assert shard.report("import", user(server, "~app:*"), status=1)[0].keys() == {"other"}
    for rights, why in [([], "PSUBSCRIBE"), (["&*", "-config|set"], "CONFIG SET")]:
        assert why in shard.run("import", user(server, "~*", *rights), "--check", "--follow", status=1).stderr
    url = user(server, "~*", "&__keyevent@*__:*") + "?db=0"
    shard.run("import", url, "--check", "--follow", "--delete")
    assert server("CONFIG", "GET", "notify-keyspace-events")[1] == b""
    with shard.following("import", url) as process:
        server("SET", "stays behind", 1, db=1)
        finish(process)
    assert shard.contents().keys() == {(0, b"app:1"), (0, b"other")}


@pytest.mark.parametrize(("handling", "status"), [("default", 1), ("ignore", 0)])
def test_a_closed_terminal_restores_the_setting_and_nohup_goes_on(start, shard, handling, status):
    server = start("--notify-keyspace-events", "xK")
    shard.command[:0] = ["env", f"--{handling}-signal=HUP"]
    with shard.following("import", server.url) as process:
        process.send_signal(signal.SIGHUP)
        if handling == "ignore":
            process.terminate()
        assert process.wait(PATIENCE) == status
    assert server("CONFIG", "GET", "notify-keyspace-events")[1] == b"xK"


def test_a_cluster_is_followed_if_it_has_one_shard(start, shard):
    bus = free_port()
    primary, other = (
        start("--cluster-enabled", "yes", "--cluster-port", port, version="8.8") for port in (bus, free_port())
    )
    primary("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    other("CLUSTER", "MEET", "127.0.0.1", primary.port, bus)
    until(lambda: all(b"cluster_state:ok" in member("CLUSTER", "INFO") for member in (primary, other)))
    primary("SET", "a", 1)
    assert "only its part" in shard.run("import", other.url, "--follow", status=1).stderr
    other("CLUSTER", "REPLICATE", primary("CLUSTER", "MYID"))
    until(lambda: is_linked(other))
    for member in (other, primary):
        with shard.following("import", member.url) as process:
            assert finish(process).startswith("both sides are equal: 1 key")
    primary("SAVE")
    assert "part of a Redis Cluster" in shard.run("import", primary.file).stderr


def test_a_sentinel_names_the_primary(start, shard):
    primary = start()
    path, settings = primary.file.with_name("s"), primary.file.with_name("sentinel.conf")
    settings.write_text(f"port 0\nunixsocket {path}\nsentinel monitor main 127.0.0.1 {primary.port} 1\n")
    with subprocess.Popen([redis_server(), settings, "--sentinel"], stdout=subprocess.PIPE) as process:
        try:
            assert any(b"+monitor" in line for line in process.stdout)
            assert f"main is at 127.0.0.1:{primary.port}" in shard.run("import", f"unix://{path}", status=1).stderr
        finally:
            process.kill()


def test_files_that_are_empty_old_or_a_part_say_so(start, shard):
    server = start("--appendonly", "yes")
    (base,) = server.file.parent.glob("appendonlydir/*.rdb")
    assert "is empty" in shard.run("import", base).stderr
    server("SET", "a", 1)
    server("SAVE")
    assert "append-only" in shard.run("import", base, status=1).stderr
    shard.run("import", base, "--allow-stale")
    whole, key, end = server.file.read_bytes(), b"\0\1a\1b", b"\xff" + bytes(8)
    for contents, status, why in [
        (whole + b"*2\r\n$3\r\nDEL\r\n$1\r\na\r\n", 1, "append-only"),
        (whole + whole, 1, "another snapshot"),
        (b"REDIS0004" + key, 1, "ends too early"),
        (b"REDIS0011" + key + b"\x6a\x3f" + end, 1, "type 106"),
        (b"REDIS0011\x6b\x3f" + key + end, 0, ""),
        (b"REDIS0011\xfa\5ctime\x011" + key + end, 0, "days old"),
        (whole + b"5e" * 20, 0, "40 bytes after its end"),
    ]:
        server.file.write_bytes(contents)
        assert why in shard.run("import", server.file, status=status).stderr
        assert shard("DEL", "a") == 1 - status


def test_urls_of_libraries_are_read_and_no_error_shows_their_passwords(start, shard):
    server = start()
    server("SET", "a", 1)
    server("MSET", "a", 1, "b", 1, db=1)
    password, place = "s3cret?@s3cret", f"127.0.0.1:{server.port}"
    server("CONFIG", "SET", "requirepass", password)
    for url in [
        f"valkey://:{password}@{place}/1\r\n",
        f' "REDIS://default:{password}@{place}/1/"',
        f"redis://{password}@{place}/?db=1&socket_timeout=5&protocol=3",
        f"tcp://{place}?database=1&username=default&password={password}",
        f"redis+socket://:{password}@{server.path}?virtual_host=1",
        f"unix:{server.path}?password={password}&db=1",
    ]:
        assert shard.report("import", url, "--check")[1]["copied"] == 2
    for arguments, status, why in [
        ([f"redis://{place}?password=s3cret&s3cret=1"], 2, "parameter 2"),
        ([f"redis://:s3cret@{place}/1?db=2"], 2, "second database"),
        ([f"redis://{place}/s3cret"], 2, "its path"),
        ([f"redis://{place}:s3cret"], 2, "its host"),
        (["cache,password=s3cret"], 2, "scheme"),
        ([f"{server.url}&password=s3cret"], 69, "No such file"),
        ([f"redis://:s3cret@{place}", "--cacert", "ca"], 2, "need rediss://"),
    ]:
        for command in ("import", "export"):
            done = shard.run(command, *arguments, status=status)
            assert why in done.stderr and "s3cret" not in done.stdout + done.stderr


@pytest.mark.parametrize("protocol", ["TLSv1.2", "TLSv1.3"])
def test_home_made_certificates(start, shard, tmp_path, protocol):
    new = "req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for words in [
        *(
            f"{new} -x509 -subj /CN=r -addext subjectAltName=DNS:cache.test -keyout {name}.key -out {name}"
            for name in ("own", "other")
        ),
        f"{new} -subj /CN=bare -keyout bare.key -out request",
        "x509 -req -in request -CA own -CAkey own.key -out bare",
    ]:
        subprocess.run(["openssl", *words.split()], cwd=tmp_path, check=True)
    (tmp_path / "marked").write_text((tmp_path / "own").read_text(), encoding="utf-8-sig")
    port, own, key = free_port(), tmp_path / "own", (tmp_path / "bare.key").read_text()
    files = ["--tls-cert-file", own, "--tls-key-file", f"{own}.key", "--tls-ca-cert-file", own]
    server, url = start("--tls-port", port, "--tls-protocols", protocol, *files), f"rediss://127.0.0.1:{port}"

    def attempt(more, status=0, key="bare.key"):
        return shard.run(
            "import", *(url + more).split(), "--cert", "bare", "--key", key, status=status, cwd=tmp_path
        ).stderr

    attempt(" --cacert marked --sni cache.test")
    attempt("?ssl_ca_certs=own&ssl_check_hostname=False")
    assert 'is for "cache.test"; --sni' in attempt(" --cacert own", 69)
    assert "that very certificate" in attempt(" --cacert other --sni cache.test", 69)
    assert "--cert" in shard.run("import", url, "--insecure", status=69).stderr
    assert "use rediss://" in shard.run("import", url.replace("rediss", "redis"), status=69).stderr
    server("CONFIG", "SET", "tls-cert-file", f"{tmp_path}/bare", "tls-key-file", f"{tmp_path}/bare.key")
    assert "subjectAltName. --insecure" in attempt(" --cacert own", 69)
    assert all("not checked" in attempt(more) for more in (" --insecure", "?ssl_cert_reqs=CERT_NONE"))
    (tmp_path / "flat").write_text(key.replace("\n", " "))
    line = key.splitlines()[2]
    for given in ["flat", key, line]:
        said = attempt("", 2, key=given)
        assert line not in said and str(list(line.encode()))[1:-1] not in said
