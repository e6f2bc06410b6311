"""A pod with hostNetwork."""

import os
import subprocess


def test_a_pod_on_the_machines_network_opens_no_port_to_anyone(install):
    """With hostNetwork, every process of the machine reached the store."""
    (pod,) = install("").pods

    def check(host):
        command = [os.environ["OUTRIGGER"], "check-config", pod.settings]
        variables = {"POD_IP": "127.0.0.1", "HOST_IP": host}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    assert check("127.0.0.2").returncode == 0
    refused = check("127.0.0.1")
    assert refused.returncode != 0 and "hostNetwork" in refused.stderr
