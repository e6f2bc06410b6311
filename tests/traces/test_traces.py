"""What nodes send to a collector, read by OpenTelemetry's own definitions."""

import contextlib
import http.client
import http.server
import itertools
import os
import re
import secrets
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

PATIENCE_SECONDS = 90
CALLER = "00f067aa0ba902b7"


def until(find: Callable[[], object]) -> Any:  # noqa: ANN401
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (found := find()):
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.05)
    return found


def attributes(of: Span) -> dict[str, str | int]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in of.attributes}


class Collector(http.server.ThreadingHTTPServer):
    def __init__(self, certificate: Path | None) -> None:
        super().__init__(("127.0.0.1", 0), Receiver)
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, certificate.with_name("key.pem"))
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.authorization = None
        self.posts, self.spans, self.resources = [], [], []
        self.statuses, self.answers = [], threading.Event()
        self.rejected, self.retry_after, self.times = 0, None, []
        self.answers.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def named(self, name: str) -> list[Span]:
        return [span for span in self.spans if span.name == name]

    def children(self, parent: Span) -> list[Span]:
        ids = (parent.trace_id, parent.span_id)
        found = [span for span in self.spans if (span.trace_id, span.parent_span_id) == ids]
        return sorted(found, key=lambda span: span.start_time_unix_nano)

    def child(self, parent: Span, name: str) -> Span:
        return until(lambda: [span for span in self.children(parent) if span.name == name])[-1]

    def root(self, trace: str) -> Span:
        ids = (trace, CALLER)
        return until(lambda: [span for span in self.spans if (span.trace_id.hex(), span.parent_span_id.hex()) == ids])[0]

    def votes(self, phase: Span) -> dict[str, str]:
        until(lambda: len(self.children(phase)) == 3)
        return {vote["outrigger.replica"]: vote["outrigger.outcome"] for vote in map(attributes, self.children(phase))}


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body, collector = self.rfile.read(int(self.headers["content-length"])), self.server
        collector.posts.append((self.path, self.headers["content-type"], body))
        collector.authorization = self.headers["authorization"]
        collector.times.append(time.monotonic())
        collector.answers.wait()
        status = collector.statuses.pop(0) if collector.statuses else 200
        for batch in ExportTraceServiceRequest.FromString(body).resource_spans if status == 200 else []:
            collector.resources.append(attributes(batch.resource))
            collector.spans += batch.scope_spans[0].spans
        with contextlib.suppress(OSError):
            self.send_response(status)
            if collector.retry_after:
                self.send_header("retry-after", collector.retry_after)
            self.end_headers()
            if collector.rejected:
                partial = {"rejected_spans": collector.rejected, "error_message": "too old"}
                self.wfile.write(ExportTraceServiceResponse(partial_success=partial).SerializeToString())

    def log_message(self, *_: object) -> None:
        pass


class Cluster:
    def __init__(self, told: str, collector: Collector) -> None:
        self.ports = [int(port) for port in re.findall(r"redis://127.0.0.1:(\d+)", told)]
        self.admin, self.port = int(re.search(r"http://127.0.0.1:(\d+)", told)[1]), self.ports[0]
        self.collector, self.nodes = collector, {}
        self.redis = redis.Redis("127.0.0.1", self.port, socket_timeout=PATIENCE_SECONDS)

    def is_ready(self, nodes: int) -> bool:
        with contextlib.suppress(OSError):
            return self.metric("ready") == 1 and self.metric("peers_live") == nodes - 1
        return False

    def ask(self, method: str, path: str, body: str = "", flags: str = "01") -> str:
        """Returns the id of the trace."""
        trace, connection = secrets.token_hex(16), http.client.HTTPConnection("127.0.0.1", self.port)
        connection.request(method, path, body, {"traceparent": f"00-{trace}-{CALLER}-{flags}", "tracestate": "ot=th:8"})
        connection.getresponse().read()
        return trace

    def metric(self, name: str) -> float:
        connection = http.client.HTTPConnection("127.0.0.1", self.admin)
        connection.request("GET", "/metrics")
        found = re.search(f"^outrigger_{re.escape(name)} (.*)", connection.getresponse().read().decode(), re.MULTILINE)
        return float(found[1]) if found else 0


@contextlib.contextmanager
def running(home: Path, nodes: int, certificate: Path | None = None, **traces: str) -> Iterator[Cluster]:
    collector = Collector(certificate)
    variables = {f"OUTRIGGER__TRACES__{key.upper()}": value for key, value in traces.items()} | {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"{'https' if certificate else 'http'}://127.0.0.1:{collector.server_port}",
        "OTEL_EXPORTER_OTLP_CERTIFICATE": str(certificate or ""),
        "OTEL_EXPORTER_OTLP_HEADERS": "Authorization=Basic%20dGVzdA==",
        "OTEL_SERVICE_NAME": "shop",
        "OTEL_RESOURCE_ATTRIBUTES": "k8s.pod.name=shop%2D0,service.instance.id=theirs",
        "OUTRIGGER__TIMEOUTS__PROPOSE": "60s",
    }
    # `dev` chooses ports and writes the files, but hands no settings on to its nodes.
    command = [os.environ["OUTRIGGER"], "dev", f"--nodes={nodes}", f"--dir={home}/d"]
    with subprocess.Popen(command, env={}, stdout=subprocess.PIPE, text=True) as dev:
        told = "".join(itertools.takewhile(lambda line: "Ctrl-C" not in line, dev.stdout))
        dev.terminate()
    cluster = Cluster(told, collector)
    try:
        for name in "abc"[:nodes]:
            command = [os.environ["OUTRIGGER"], "serve", f"--config={home}/d/{name}/node.toml"]
            cluster.nodes[name] = subprocess.Popen(command, env=variables)
        until(lambda: cluster.is_ready(nodes))
        yield cluster
    finally:
        for node in cluster.nodes.values():
            node.terminate()
            node.wait(PATIENCE_SECONDS)
        collector.answers.set()
        collector.shutdown()


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("c"), 3, enabled="true", ratio="1") as cluster:
        yield cluster


def test_a_write_is_traced_from_its_caller_to_each_vote(three: Cluster) -> None:
    collector, before = three.collector, time.time_ns()
    root = collector.root(three.ask("PUT", "/v1/kv/acme/shop/private-key", "private-value"))
    assert (root.name, root.kind, root.status.code) == ("PUT /v1/kv", Span.SPAN_KIND_SERVER, Status.STATUS_CODE_UNSET)
    assert attributes(root)["http.response.status_code"] == 204
    propose = collector.child(root, "propose")
    assert attributes(propose) == {"outrigger.shard": "acme/shop"}
    commit = collector.child(propose, "commit")
    steps = [span.name for span in collector.children(propose)]
    assert steps[:3] + steps[-2:] == ["wait for driver", "wait for round", "prepare", "accept", "commit"]
    prepare, accept = collector.child(propose, "prepare"), collector.child(propose, "accept")
    for phase in prepare, accept:
        assert attributes(phase)["outrigger.outcome"] == "majority"
        assert collector.votes(phase) == {"a": "yes", "b": "yes", "c": "yes"}
    starts = [span.start_time_unix_nano for span in (root, propose, prepare, accept, commit)]
    times = [before, *starts, root.end_time_unix_nano, time.time_ns()]
    assert times == sorted(times)
    resource = {"service.name": "shop", "service.instance.id": "a", "k8s.pod.name": "shop-0"}
    assert resource.items() <= collector.resources[-1].items()
    assert {span.trace_state for span in (root, propose, commit)} == {"ot=th:8"}


def test_transactions_reads_and_local_writes_show_their_own_steps(three: Cluster) -> None:
    collector = three.collector
    puts = '{"then":[{"put":{"key":"private-1","text":"1"}},{"put":{"key":"private-2","text":"2"}}]}'
    transact = collector.child(collector.root(three.ask("POST", "/v1/txn/acme/shop", puts)), "transact")
    # A conditional Accept has no Prepare before it.
    for phase in "accept", "learn":
        assert list(collector.votes(collector.child(transact, phase)).values()).count("yes") >= 2
    read = collector.root(three.ask("GET", "/v1/kv/acme/shop/private-none?consistency=quorum"))
    assert (attributes(read)["http.response.status_code"], read.status.code) == (404, Status.STATUS_CODE_UNSET)
    collector.child(read, "check")
    local = collector.root(three.ask("PUT", "/v1/kv/acme/shop/private-3?consistency=local"))
    collector.child(collector.child(local, "write locally"), "wait for journal")


def test_each_redis_command_of_a_pipeline_has_its_own_trace(three: Cluster) -> None:
    collector, pipeline = three.collector, three.redis.pipeline(transaction=False)
    pipeline.set("private-a", "private").get("private-a").get("private-b").echo("private").llen("private-a")
    for n in range(5):
        pipeline.rpush("private-list", n)
    pipeline.execute(raise_on_error=False)
    counts = {"SET": 1, "GET": 2, "ECHO": 1, "LLEN": 1, "RPUSH": 5}
    until(lambda: {name: len(collector.named(name)) for name in counts} == counts)
    assert len({span.trace_id for name in counts for span in collector.named(name)}) == 10
    # They share rounds, which another task makes: on one key or on both, as their batches fall.
    for write in collector.named("SET") + collector.named("RPUSH"):
        assert not write.parent_span_id
        collector.child(write, "wait for key")
        rounds = until(lambda write=write: [span for span in collector.children(write) if span.name in {"propose", "transact"}])
        assert set(collector.votes(collector.child(rounds[-1], "accept"))) == {"a", "b", "c"}


def test_a_contended_key_shows_refusals_and_its_home(three: Cluster) -> None:
    def count(port: int) -> None:
        client = redis.Redis("127.0.0.1", port, socket_timeout=PATIENCE_SECONDS)
        until(lambda: [client.incr("private-hot") for _ in range(10)] and three.collector.named("forward"))

    with ThreadPoolExecutor() as threads:
        list(threads.map(count, three.ports))
    assert attributes(three.collector.named("forward")[0])["outrigger.replica"] in {"a", "b", "c"}
    until(lambda: "refused: outbid" in [attributes(vote)["outrigger.outcome"] for vote in three.collector.named("vote")])


def test_a_lost_replica_and_a_lost_quorum_are_seen_and_no_key_ever_is(three: Cluster) -> None:
    def votes() -> dict[str, str]:
        root = collector.root(three.ask("PUT", "/v1/kv/acme/shop/private-4"))
        return collector.votes(collector.child(collector.child(root, "propose"), "accept"))

    collector = three.collector
    three.nodes["c"].kill()
    until(lambda: three.metric("peers_live") == 1)
    assert votes() == {"a": "yes", "b": "yes", "c": "unreachable"}
    three.nodes["b"].kill()
    root = collector.root(three.ask("PUT", "/v1/kv/acme/shop/private-5?timeout=300ms"))
    for span in root, collector.child(root, "propose"):
        assert span.status.code == Status.STATUS_CODE_ERROR and attributes(span)["error.type"]
    assert collector.root(three.ask("PRIVATE", "/private")).name == "HTTP"
    for path, kind, body in collector.posts:
        assert (path, kind) == ("/v1/traces", "application/x-protobuf")
        assert b"private" not in body.lower()
        known = ExportTraceServiceRequest.FromString(body)
        known.DiscardUnknownFields()
        assert known.SerializeToString() == body


def test_the_ratio_and_the_caller_decide_and_the_last_spans_leave_at_the_end(tmp_path: Path) -> None:
    with running(tmp_path, 1, enabled="true", ratio="0.25") as one:
        pipeline = one.redis.pipeline(transaction=False)
        for _ in range(2000):
            pipeline.echo("x")
        pipeline.execute()
        unsampled = {one.ask("GET", "/v1/orgs", flags="00") for _ in range(40)}
        sampled = {one.ask("GET", "/v1/orgs") for _ in range(40)}
    traces = {span.trace_id.hex() for span in one.collector.spans}
    assert sampled <= traces and not unsampled & traces
    assert 350 < len(one.collector.named("ECHO")) < 650


def test_a_collector_in_trouble_costs_spans_and_holds_up_no_client(tmp_path: Path) -> None:
    with running(tmp_path, 1, enabled="true", ratio="1") as one:
        collector = one.collector
        collector.statuses.append(503)
        collector.root(one.ask("GET", "/v1/orgs"))
        collector.statuses.append(400)
        one.ask("GET", "/v1/orgs")
        until(lambda: one.metric('spans_dropped_total{reason="collector"}'))
        collector.answers.clear()
        pipeline = one.redis.pipeline(transaction=False)
        for _ in range(25000):
            pipeline.ping()
        assert all(pipeline.set("k", "v").execute())
        assert one.metric('spans_dropped_total{reason="full"}') > 0


def test_what_a_collector_answers_is_heeded(tmp_path: Path) -> None:
    """Spans that it rejected counted as sent, and a batch came again before the time that it had asked for."""
    with running(tmp_path, 1, enabled="true", ratio="0") as one:
        collector = one.collector
        collector.rejected = 1
        one.ask("GET", "/v1/orgs")
        until(lambda: one.metric('spans_dropped_total{reason="collector"}') == 1)
        assert one.metric("spans_sent_total") == 0
        collector.rejected, collector.retry_after, collector.statuses = 0, "3", [429]
        collector.root(one.ask("GET", "/v1/orgs"))
        assert collector.times[-1] - collector.times[-2] >= 3


def test_injected_variables_switch_nothing_on(tmp_path: Path) -> None:
    with running(tmp_path, 1) as one:
        one.ask("PUT", "/v1/kv/acme/shop/k")
    assert not one.collector.posts


def test_spans_go_over_tls_with_the_headers(tmp_path_factory: pytest.TempPathFactory) -> None:
    home = tmp_path_factory.mktemp("c")
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=otel -keyout key.pem"
    make += " -out cert.pem -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(make.split(), cwd=home, check=True, capture_output=True)
    with running(home, 1, home / "cert.pem", enabled="true") as cluster:
        assert cluster.collector.root(cluster.ask("PUT", "/v1/kv/acme/shop/k", "v")).name == "PUT /v1/kv"
        assert cluster.collector.authorization == "Basic dGVzdA=="
