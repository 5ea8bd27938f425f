"""What an operator finds in the log of a node."""

import re
import socket

import pytest

from testkit.api_client import filtered
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
OURS = re.compile(r"(\d{4}-\d\d-\d\dT[\d:.]+\+00:00 (debug|info|warning|error|critical) |    )")


def lines(daemon: Daemon, pattern: str) -> list[str]:
    return [line for line in daemon.log.read_text().splitlines() if re.search(pattern, line)]


@pytest.mark.usefixtures("tidy")
def test_a_task_in_a_loop_is_in_the_log_of_its_node_once(manager: Daemon, cluster: Cluster) -> None:
    quick = (
        "--detach",
        "--no-resolve-image",
        "--restart-delay",
        "100ms",
        "--constraint",
        "node.hostname==w1",
    )
    manager.docker("service", "create", *quick, "--name", "loops", "shoal-lab", "sh", "-c", "exit 3")
    wait_until(
        lambda: len(manager.get(filtered("/tasks", service=["loops"]))) > 3,
        what="it was started again and again",
    )
    (line,) = lines(cluster.daemons["w1"], "task loops")
    assert re.search(r"warning .*loops\.1 \(\w{25}\).*task: non-zero exit \(3\)$", line)


def test_who_knocks_without_a_certificate_is_named_in_words_of_ours(
    manager: Daemon, cluster: Cluster
) -> None:
    worker = cluster.daemons["w1"]
    with (
        worker.host.inside(),
        socket.create_connection((manager.address, 2377), timeout=WAIT_TIMEOUT) as knocking,
    ):
        knocking.sendall(b"GET / HTTP/1.1\r\n\r\n")
        knocking.recv(100)
    wanted = rf"warning .*\b2377\b.*{worker.address}:\d+.*\bHTTP\b.*\bTLS\b"
    wait_until(lambda: lines(manager, wanted), what="it is in the log")
    for daemon in cluster.daemons.values():
        assert [line for line in daemon.log.read_text().splitlines() if not OURS.match(line)] == []
