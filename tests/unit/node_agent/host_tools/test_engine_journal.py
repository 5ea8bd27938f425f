"""What a host remembers of the swarm that its engine left."""

from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.host.dockerd import Dockerd
from node_agent.host_tools.engine_journal import (
    EngineJournal,
    EngineJournalFile,
    EnginePhase,
    find_purge_blocker,
    parse_detach_request,
)
from shoal_common.api.errors import FailedPrecondition
from worker.interfaces import Process


def test_a_host_whose_old_swarm_is_set_aside_is_not_purged(tmp_path: Path) -> None:
    config = Config(data_root=str(tmp_path))
    assert find_purge_blocker(config) == ""
    file = EngineJournalFile(config)
    dockerd = Dockerd(
        process=Process(pid=7, started=1), data_root="/docker", command=("dockerd",), working_dir="/"
    )
    journal = EngineJournal(
        phase=EnginePhase.OUT,
        engine="unix:///run/docker.sock",
        cluster_id="c1",
        dockerd=dockerd,
        running={"ab": 8},
    )
    with file.locked():
        file.write(journal)
    assert file.read() == journal
    assert "shoal swarm adopt finish" in find_purge_blocker(config)
    file.delete()
    assert find_purge_blocker(config) == ""


def test_an_engine_that_may_be_elsewhere_is_refused() -> None:
    with pytest.raises(FailedPrecondition, match="tcp://"):
        parse_detach_request({"Engine": "tcp://10.0.0.1:2375", "ClusterID": "c1"})
    with pytest.raises(FailedPrecondition, match="Colour"):
        parse_detach_request({"Engine": "unix:///run/docker.sock", "ClusterID": "c1", "Colour": "green"})
