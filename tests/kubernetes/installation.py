"""The release `app` in a namespace of its own, and what the tests ask of it."""

import json
import os
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
CHART = ROOT / "helm"
SET = "app-outrigger"
# In seconds. Only what fails takes so long.
PATIENCE = 240
# Values for a `helm test` that is to succeed.
PATIENT_TEST = {"test": {"timeoutSeconds": PATIENCE}}

Json = dict[str, Any]


class CommandFailed(Exception):
    """With all that it printed."""


def inside(*command: str | Path, given: Json | None = None) -> str:
    words = [HERE / "cluster", "exec", os.environ["CLUSTER_DIR"], *command]
    text = "" if given is None else json.dumps(given)
    done = subprocess.run(list(map(str, words)), input=text, capture_output=True, text=True, timeout=2 * PATIENCE)
    if done.returncode:
        raise CommandFailed(f"{command}:\n{done.stdout}{done.stderr}")
    return done.stdout


def until(what: str, holds: Callable[[], object]) -> None:
    """A command that fails, as in a pod that does not run yet, means: not yet."""
    began, last = time.monotonic(), None
    while time.monotonic() < began + PATIENCE:
        try:
            if holds():
                print(f"{time.strftime('%T')} after {time.monotonic() - began:.0f} s: {what}")
                return
        except CommandFailed as failure:
            last = failure
        time.sleep(1)
    raise AssertionError(f"not within {PATIENCE} s: {what}; {last}")


def writing(pause: float = 0.2) -> Json:
    """Values that run application.sh."""
    return {
        "redisPort": 6379,
        "extraVolumes": [{"name": "records", "persistentVolumeClaim": {"claimName": "records"}}],
        "application": {
            "image": "app:local",
            "command": ["sh", "-c", (HERE / "application.sh").read_text(), "application", str(pause)],
            "volumeMounts": [{"name": "records", "mountPath": "/records"}],
        },
        # A scale-down has that long.
        "terminationGracePeriodSeconds": PATIENCE,
    }


class Installation:
    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create({"kind": "Namespace", "metadata": {"name": namespace, "labels": labels}})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.create({"kind": "PersistentVolumeClaim", "metadata": {"name": "records"}, "spec": claim})
        until("the records have a volume", lambda: self.get("pvc/records")["spec"].get("volumeName"))
        self.records = Path(self.get("pv", self.get("pvc/records")["spec"]["volumeName"])["spec"]["local"]["path"])

    def kubectl(self, *words: str | Path, given: Json | None = None) -> str:
        return inside("kubectl", "-n", self.namespace, *words, given=given)

    def helm(self, *words: str | Path, given: Json | None = None) -> str:
        return inside("helm", "-n", self.namespace, *words, given=given)

    def create(self, made: Json, *flags: str) -> str:
        return self.kubectl("create", "-f", "-", *flags, given={"apiVersion": "v1", **made})

    def get(self, *words: str) -> Json:
        return dict(json.loads(self.kubectl("get", "-o", "json", *words)))

    def install(self, values: Json, chart: Path = CHART) -> None:
        self.helm("install", "app", chart, "-f", "-", given=values)

    def upgrade(self, settings: str, *flags: str) -> None:
        self.helm("upgrade", "app", CHART, "--reuse-values", "--set", settings, *flags)

    def scale(self, replicas: int, workload: str = f"sts/{SET}") -> None:
        self.kubectl("scale", workload, f"--replicas={replicas}")

    def test(self) -> str:
        return self.helm("test", "app", "--logs", f"--timeout={PATIENCE + 120}s")

    def outrigger(self, *words: str, pod: str = f"{SET}-0") -> str:
        return self.kubectl("exec", pod, "-c", "outrigger", "--", "/usr/bin/outrigger", *words)

    def status(self) -> Json:
        return dict(json.loads(self.outrigger("status", "--json")))

    def pods(self, label: str = "outrigger/cluster") -> list[str]:
        return [pod["metadata"]["name"] for pod in self.get("pods", "-l", label)["items"]]

    def rolled_out(self, replicas: int, workload: str = f"sts/{SET}", label: str = "outrigger/cluster") -> list[str]:
        """Waits until so many pods are ready and up to date, and all others are gone."""

        def is_done() -> bool:
            found = self.get(workload)
            counts = {found["status"].get(count, 0) for count in ("replicas", "readyReplicas", "updatedReplicas")}
            is_seen = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            return is_seen and counts == {replicas} and len(self.pods(label)) == replicas

        until(f"{workload} has {replicas} pods", is_done)
        return self.pods(label)

    def settled(self, replicas: int) -> None:
        """Waits until the StatefulSet has so many pods, and they are the voters."""
        pods = self.rolled_out(replicas)
        until(f"{replicas} vote", lambda: (now := self.status())["voters"] == pods and not now["joint"])

    def recorded(self, pattern: str) -> set[str]:
        """Whole lines."""
        return {line for file in self.records.glob(pattern) for line in file.read_text().split("\n")[:-1]}

    def nothing_is_lost(self, pods: list[str] | None = None) -> None:
        """Each pod gets one more write through, and all that any was ever acknowledged is there."""
        before = {pod: self.recorded(f"written-{pod}") for pod in pods or self.pods()}
        until("all write", lambda: all(self.recorded(f"written-{pod}") > keys for pod, keys in before.items()))
        written = self.recorded("written-*")
        # Without a majority a list is of one node's copy, which may lag. No key is written twice, so a lost one never comes.
        until(f"all {len(written)} acknowledged keys are there", lambda: written <= self.keys())

    def keys(self) -> set[str]:
        return {json.loads(row)["key"] for row in self.outrigger("list", "--json").splitlines()}

    def no_log_shows_a_value(self) -> None:
        """Stores one, waits until every running node has it, and searches the logs of all containers."""
        value = secrets.token_hex()
        until("a value is stored", lambda: self.outrigger("put", "session", value) is not None)
        running = self.get("pods", "--field-selector=status.phase=Running")["items"]
        pods = [pod["metadata"]["name"] for pod in running]
        get_locally = "get", "session", "--consistency=local"
        until("all have it", lambda: all(self.outrigger(*get_locally, pod=pod) == value for pod in pods))
        for pod in pods:
            assert value not in self.kubectl("logs", pod, "--all-containers"), pod
