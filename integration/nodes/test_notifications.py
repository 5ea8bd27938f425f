"""Notifications report each problem once at its beginning and once at its end, also if the leader dies in
between. `shoal status` names what will be one.
"""

import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from manager.load.utilization_history import SECONDS_PER_HOUR, CapacityResource, PeakAccumulator
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.notification_sink import HTTP_PORT, SMTP_PORT
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

TITLE = "stuck.1 is pending"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three managers."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-notify-"))
    with Cluster("notify", folder, network="10.88.0") as running:
        running.bring_up(managers=3, workers=0)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def file(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The messages that the swarm has sent to a webhook and a mail server."""
    tmp_path = tmp_path_factory.mktemp("inbox")
    inbox, file = cluster.client("inbox"), tmp_path / "inbox"
    program = (sys.executable, "-m", "testkit.notification_sink", inbox.address, str(file))
    inbox.start(*program, log=tmp_path / "log", env={**os.environ, "PYTHONPATH": str(REPOSITORY)})
    wait_until(file.exists, what="the inbox is open")

    first = cluster.leader()
    chat, mail = (
        f"http://{inbox.address}:{HTTP_PORT}/hunter2",
        f"smtp://{inbox.address}:{SMTP_PORT}/?to=ops@lab.example",
    )
    first.shoal("secret", "create", "chat", "-", stdin=f"{chat}\n".encode())
    first.shoal("swarm", "update", "--notify", "secret:chat", "--notify", mail)
    return file


@pytest.mark.usefixtures("file")
def test_a_test_message_is_delivered_to_both_destinations(cluster: Cluster) -> None:
    tried = cluster.leader().shoal("swarm", "update", "--notify-test")
    assert "secret chat: delivered: 200 ok" in tried
    assert "kept as 17" in tried


@pytest.mark.soak
def test_a_problem_and_its_end_are_told_once_although_the_leader_dies(cluster: Cluster, file: Path) -> None:
    def told(kind: str, words: str) -> int:
        """How many messages of this kind have a line that begins so. The one that a leader was sending when
        it died may come twice, with the same id.
        """
        messages = [text for way, text in map(json.loads, file.read_text().splitlines()) if way == kind]
        if kind == "http":
            texts = {message["ID"]: message["Text"] for message in map(json.loads, messages)}
        else:
            texts = {
                next(line for line in text.splitlines() if line.startswith("Message-ID: ")): text
                for text in messages
            }
        return sum(any(line.startswith(words) for line in text.splitlines()) for text in texts.values())

    def both(words: str) -> list[int]:
        return [told("http", words), told("smtp", words)]

    first = cluster.leader()
    create = (
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--constraint",
        "node.hostname==nowhere",
        "--name",
        "stuck",
    )
    first.docker(*create, "shoal-lab", "sleep", "1000")
    wait_until(lambda: both(TITLE) == [1, 1], what="the problem is told")

    first.kill()
    second = cluster.leader()
    second.docker("service", "rm", "stuck")
    wait_until(lambda: both(f"Resolved: {TITLE}") == [1, 1], what="its end is told")
    assert both(TITLE) == [1, 1]
    assert "hunter2" not in second.docker("info") + json.dumps(
        [second.get("/swarm"), second.get("/shoal/status")]
    )
    assert all("hunter2" not in daemon.log.read_text(errors="replace") for daemon in cluster.daemons.values())


def test_a_disk_that_fills_up_is_named_beforehand_and_is_no_problem_yet(cluster: Cluster) -> None:
    for daemon in cluster.daemons.values():
        if not daemon.is_up:
            daemon.start()
    follower = next(daemon for daemon in cluster.daemons.values() if daemon is not cluster.leader())
    disk = CapacityResource(follower.get("/info")["Swarm"]["NodeID"], "/srv/images")
    hours = []
    for ago in range(40, 0, -1):
        levels = PeakAccumulator((int(time.time()) // SECONDS_PER_HOUR - ago) * SECONDS_PER_HOUR)
        levels.add({disk.key: 0.9 - 0.01 * ago})
        hours.append(levels.to_bucket())
    follower.stop()
    (follower.folder / "data" / "swarm" / "levels").write_bytes(msgspec.msgpack.encode(hours))
    follower.start()
    wait_until(lambda: follower.get("/shoal/status").get("Soon"), what="the forecast")
    # It raises an error for any other exit status than 0.
    said = wait_until(lambda: follower.shoal("status"), what="all managers are back")
    assert mentions(said, follower.name, "disk", "projected to be full")
