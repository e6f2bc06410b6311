"""The status and the metrics with OUTRIGGER_REPLICATION=log."""

import json
import re
from collections.abc import Callable

from failures import Installation, Node, until
from test_log import PATIENT, leader, on_log

__all__ = ["on_log"]


def metric(node: Node, series: str) -> float:
    found = re.search(rf"^outrigger_{re.escape(series)} (.*)", node.admin("/metrics").body.decode(), re.MULTILINE)
    return float(found[1]) if found else 0


def test_status_names_the_leader(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    pod = installation.pods[0]

    def names_leader() -> bool:
        return f"6 groups of shards: {leader(installation).name} leads 1\n" in pod.run("status").stdout

    pod.redis().set("k", "v")
    until(names_leader)
    leader(installation).stop()
    until(names_leader)


def test_the_metrics_of_the_alerts_follow_the_log(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    pod, voter = installation.pods[0], installation.voters[0]
    client = pod.redis()
    for key in range(100):
        client.set(key, "v")
    assert metric(pod, 'decisions_total{decision="accept"}') >= 100
    assert metric(pod, 'propose_seconds_count{kind="write"}') >= 100
    assert json.loads(pod.http("GET", "/v1/cluster").body)["decisions"]["accept"] >= 100
    assert sum(metric(node, "journal_fsync_seconds_count") for node in installation.voters) >= 200
    until(lambda: metric(voter, "stored_keys") == 100)
