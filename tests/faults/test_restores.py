"""A restore gives a state that has existed, or refuses."""

import json
import os
import stat

import pytest
from failures import WITHOUT_COPIES


@pytest.fixture
def lenient_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def test_a_restore_mixes_no_two_states(install, tmp_path, lenient_umask):
    """It left an order both open and paid, dropped a client's key below lock/, and its files were world-readable."""
    cluster = install(WITHOUT_COPIES).start()
    voter, (pod,) = cluster.voters[0], cluster.pods
    client = pod.redis()
    client.sadd("open", "order-1")
    client.set("lock/of-a-client", "ada", ex=3600)
    client.set("lock/leader", "no lock yet", ex=3600)
    released = json.loads(pod.http("POST", "/v1/locks/_/default/released?ttl=1h", b"eve").body)["token"]
    plain, repository = tmp_path / "plain", tmp_path / "repository"
    for place in (plain, f"file://{repository}"):
        assert voter.run("backup", str(place)).returncode == 0
    files = [path for place in (plain, repository) for path in place.rglob("*") if path.is_file()]
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert pod.http("DELETE", f"/v1/locks/_/default/released?token={released}").status == 204
    client.delete("lock/leader")
    token = json.loads(pod.http("POST", "/v1/locks/_/default/leader?ttl=1h", b"bob").body)["token"]
    # More than a page of them.
    later = {f"later-{n}": n for n in range(1500)}

    for backup in (str(plain), str(repository)):
        client.pipeline().smove("open", "paid", "order-1").mset(later).execute()
        assert client.set("lock/of-a-client", "bob", ex=3600) and client.set("lock/later", "bob", ex=3600)
        assert pod.http("PUT", "/v1/kv/acme/paid/order-1", b"").status == 204
        refused = pod.run("restore", backup, "--yes")
        assert refused.returncode == 1 and "--replace" in refused.stderr and "--merge" in refused.stderr
        assert not client.exists("open")

        assert pod.run("restore", backup, "--yes", "--merge").returncode == 0
        assert client.exists("open", "paid") == 2

        replaced = pod.run("restore", backup, "--yes", "--replace", "--json")
        assert json.loads(replaced.stdout)["deleted"] == len(later) + 2
        assert pod.http("GET", "/v1/kv/acme/paid/order-1").status == 200, "a shard that the backup lacks stays"
        assert sorted(client.keys()) == [b"lock/leader", b"lock/of-a-client", b"open"]
        assert client.get("lock/of-a-client") == b"ada" and client.ttl("lock/of-a-client") > 0
        assert pod.run("restore", backup, "--yes").returncode == 0

    assert pod.http("DELETE", f"/v1/locks/_/default/leader?token={token}").status == 204
