"""Many shards with OUTRIGGER_REPLICATION=log: their leaders, and the replication factor."""

import contextlib
import json
import shutil
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from failures import Installation, Node, until
from test_log import DEFAULT_GROUP, PATIENT, on_log
from test_log_damage import outlast_the_log, short_log
from test_log_voters import change

__all__ = ["on_log", "short_log"]

# Every group has some of them.
NAMESPACES = [f"n{number}" for number in range(24)]
NO_COPIES = PATIENT + '[store]\ncopy_size_max = "0"\n'


def groups(node: Node) -> list[dict]:
    """Those of the clients' shards."""
    return list(json.loads(node.http("GET", "/v1/cluster").body)["groups"][1:])


def leads(node: Node) -> Counter[str]:
    return Counter(group["leader"] for group in groups(node))


def fill(node: Node) -> None:
    for name in NAMESPACES:
        assert node.http("PUT", f"/v1/kv/_/{name}/k", name.encode()).status // 100 == 2


def read(node: Node, name: str) -> bytes | int:
    """The value, or else the status."""
    answer = node.http("GET", f"/v1/kv/_/{name}/k?consistency=quorum&timeout=1s")
    return answer.body if answer.status == 200 else answer.status


def has_all(node: Node) -> bool:
    return all(read(node, name) == name.encode() for name in NAMESPACES)


def holders(nodes: list[Node]) -> dict[str, set[str]]:
    return {name: {node.name for node in nodes if (node.directory / "data" / "_" / f"{name}.db").exists()} for name in NAMESPACES}


@contextlib.contextmanager
def counting(node: Node) -> Iterator[None]:
    """One connection counts in twelve databases by turns, in pipelines, without an error."""
    done, client = threading.Event(), node.redis()

    def count() -> None:
        number = 0
        while not done.wait(0.05):
            number += 1
            pipeline = client.pipeline(transaction=False)
            for database in range(12):
                pipeline.execute_command("SELECT", database).incr("count").get("count")
            assert pipeline.execute() == [True, number, b"%d" % number] * 12

    with ThreadPoolExecutor(1) as threads:
        counted = threads.submit(count)
        try:
            yield
        finally:
            done.set()
        counted.result()


def five_voters(install: Callable[..., Installation], factor: int) -> tuple[Installation, list[Node], Node]:
    """Also returns the voters, and a pod without copies."""
    installation = install(PATIENT, PATIENT, NO_COPIES, voters=PATIENT).start()
    *voters, pod = installation.nodes
    fill(pod)
    with counting(pod):
        change(voters[0], "replication-factor", str(factor))
        for new in voters[3:]:
            change(voters[0], "add", new.name)
    until(lambda: all(len(nodes) == factor for nodes in holders(voters).values()))
    return installation, voters, pod


def test_the_voters_share_the_lead_and_one_that_returns_gets_its_share_back(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (first, *others), (pod,) = installation.voters, installation.pods
    even = Counter({voter.name: 2 for voter in installation.voters})
    until(lambda: leads(first) == even)
    assert f"6 groups of shards: {', '.join(f'{name} leads 2' for name in even)}" in first.run("status").stdout
    with counting(pod):
        first.stop()
        until(lambda: set(leads(others[0])) <= {other.name for other in others})
        installation.start(first)
        until(lambda: leads(first) == even)


def test_a_voter_that_has_missed_much_of_one_group_fetches_no_other(install: Callable[..., Installation], short_log: None) -> None:
    installation = install(voters=PATIENT).start()
    first, second, late = installation.voters
    late.stop(signal.SIGTERM)
    fill(first)
    for _ in range(2):
        outlast_the_log(first)
    for voter in first, second:
        voter.stop()
    installation.start(first, second).start(late)
    sent = [line for voter in (first, second) for line in voter.log.read_text().splitlines() if "sending a snapshot" in line]
    assert sent and all(f"group={DEFAULT_GROUP} " in line for line in sent)
    for voter in first, second:
        voter.stop()
    assert all(late.http("GET", f"/v1/kv/_/{name}/k?consistency=local").body == name.encode() for name in NAMESPACES)


def test_a_replication_factor_divides_the_shards(install: Callable[..., Installation]) -> None:
    installation, voters, pod = five_voters(install, 3)
    assert sorted(Counter(name for group in groups(pod) for name in group["voters"]).values()) == [3, 3, 4, 4, 4]
    files = holders(voters)
    shards = json.loads(voters[0].http("GET", "/v1/shards").body)["shards"]
    listed = {shard["namespace"]: set(shard["replicas"]) for shard in shards}
    assert all(listed.get(name) == (nodes if voters[0].name in nodes else None) for name, nodes in files.items())

    voters[0].stop()
    shutil.rmtree(voters[0].directory / "data")
    until(lambda: has_all(pod))
    installation.start(voters[0])
    until(lambda: holders(voters) == files)
    change(voters[0], "replication-factor", "all")
    until(lambda: all(len(nodes) == 5 for nodes in holders(voters).values()))
    for voter in voters[1:3]:
        voter.stop()
    until(lambda: has_all(pod))


def test_a_group_without_a_majority_stops_no_other_until_it_is_recovered(install: Callable[..., Installation]) -> None:
    installation, voters, pod = five_voters(install, 3)
    files, (first, *_, fourth, fifth) = holders(voters), voters
    for voter in fourth, fifth:
        voter.stop()
    stopped = {name for name, nodes in files.items() if {fourth.name, fifth.name} <= nodes}
    assert stopped and all(read(pod, name) in (503, 504) for name in stopped)
    until(lambda: all(read(pod, name) == name.encode() for name in set(NAMESPACES) - stopped))
    for voter in voters[1:3]:
        voter.stop(signal.SIGTERM)
        installation.start(voter)
    until(lambda: first.is_ready() and pod.is_ready())

    def recover() -> bool:
        done = first.run("cluster", "recover", "--force")
        assert done.returncode or all(f"_/{name}" in done.stdout + done.stderr for name in stopped), done
        return done.returncode == 0

    until(recover)
    until(lambda: has_all(pod))
    until(lambda: all(nodes == {voter.name for voter in voters[:3]} for nodes in holders(voters[:3]).values()))
    first.stop()
    until(lambda: has_all(pod))


def test_a_shard_whose_only_replica_has_lost_its_disk_is_not_taken_for_empty(install: Callable[..., Installation]) -> None:
    installation = install(NO_COPIES, voters=PATIENT).start()
    (first, _, last), (pod,) = installation.voters, installation.pods
    fill(pod)
    change(first, "replication-factor", "1")
    until(lambda: all(len(nodes) == 1 for nodes in holders(installation.voters).values()))
    lost, copied, *_ = (name for name, nodes in holders([last]).items() if nodes)
    first.wait_for_copy(copied)
    last.stop()
    shutil.rmtree(last.directory / "data")
    last.start()
    until(lambda: "joining" in first.run("status").stdout)
    assert all(read(pod, lost) in (503, 504) for _ in range(3))
    until(lambda: first.run("cluster", "recover", "--force").returncode == 0)
    until(lambda: read(pod, lost) == 404 and read(pod, copied) == copied.encode() and last.is_ready())
    fill(pod)
