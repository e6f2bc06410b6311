"""The day of a restore: all voters lose their disks, and the application's pods run on."""

from installation import SET, Installation, until, writing

DEPLOYMENT = f"deployment/{SET}-app"


def test_the_cluster_restores_itself_under_a_running_deployment(app: Installation) -> None:
    """One observer of the old cluster kept the new one from starting, and nothing was restored."""
    values = writing(pause=1)
    app.install(
        {
            **values,
            "observers": {"enabled": True, "replicas": 2},
            "persistence": {"enabled": False},
            "backup": {"to": "/records/backups", "restoreIfNew": True},
            "sidecar": {"volumeMounts": values["application"]["volumeMounts"]},
        }
    )
    app.settled(3)
    pods = app.rolled_out(2, DEPLOYMENT, "outrigger/observer-of")
    app.nothing_is_lost(pods)
    # No observer has a copy of this shard.
    app.outrigger("--ns=other", "put", "price", "7", "--timeout=60s")
    saved, disks = app.recorded("written-*"), {node["storage_id"] for node in app.status()["nodes"]}

    # Deleted pods would come back one by one, and the first could still meet the last of the old ones.
    app.scale(0)
    app.rolled_out(0)
    app.scale(3)

    app.settled(3)
    until("all have set their files aside", lambda: all("former-1" in app.outrigger("status", pod=pod) for pod in pods))
    assert app.rolled_out(2, DEPLOYMENT, "outrigger/observer-of") == pods
    assert not disks & {node["storage_id"] for node in app.status()["nodes"]}
    assert saved <= app.keys()
    assert app.outrigger("--ns=other", "get", "price", "--timeout=60s", pod=pods[0]) == "7"
    before = {pod: app.recorded(f"written-{pod}") for pod in pods}
    until("all write again", lambda: all(app.recorded(f"written-{pod}") > keys for pod, keys in before.items()))
