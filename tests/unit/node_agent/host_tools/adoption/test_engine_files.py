"""A dockerd's folder on its way out of a swarm and back."""

import json
from pathlib import Path

import pytest

from node_agent.host_tools.adoption.container_records import TASK_LABEL
from node_agent.host_tools.adoption.engine_files import EngineFiles


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """One task, one container outside of the swarm, a swarm, a configuration file that others may read."""
    root = tmp_path / "docker"
    (root / "swarm" / "raft").mkdir(parents=True)
    (root / "swarm" / "state.json").write_text("old")
    for name, labels in {"task": {TASK_LABEL: "t1"}, "plain": {}}.items():
        folder = root / "containers" / name
        folder.mkdir(parents=True)
        (folder / "config.v2.json").write_text(
            json.dumps({"State": {"Running": True, "Pid": 7}, "Config": {"Labels": labels}})
        )
        (folder / "hostconfig.json").write_text(json.dumps({"NetworkMode": "bridge"}))
    (root / "containers" / "broken").mkdir()
    (tmp_path / "daemon.json").write_text('{"debug": true}')
    (tmp_path / "daemon.json").chmod(0o644)
    return root


def everything(folder: Path) -> dict[str, object]:
    """Files with their modes and with their content, in which the order and the spaces of a record do not
    count.
    """

    def content(path: Path) -> object:
        return json.loads(path.read_text()) if "containers" in path.parts else path.read_text()

    return {
        str(path.relative_to(folder)): (path.stat().st_mode, content(path))
        for path in folder.rglob("*")
        if path.is_file()
    }


def leave(root: Path) -> EngineFiles:
    files = EngineFiles(str(root), root.parent / "daemon.json")
    files.move_swarm_to_backup()
    files.save_environment(b"HTTPS_PROXY=secret\0")
    files.adopt_records(cluster_id="c1", networks={})
    files.enable_live_restore()
    return files


def test_the_old_swarm_is_aside_where_nobody_else_reads_it_and_comes_back_whole(root: Path) -> None:
    before = everything(root.parent)
    files = leave(root)
    assert not files.swarm_dir.exists()
    assert files.backup_dir.stat().st_mode & 0o777 == 0o700
    assert (
        json.loads((root / "containers" / "task" / "config.v2.json").read_text())["Config"]["Labels"][
            "shoal.cluster"
        ]
        == "c1"
    )
    assert json.loads((root.parent / "daemon.json").read_text()) == {"debug": True, "live-restore": True}
    files.swarm_dir.mkdir()  # as a dockerd does that starts
    leave(root)  # an earlier try that was broken off changes nothing
    assert files.load_environment() == b"HTTPS_PROXY=secret\0"
    files.restore()
    files.delete_originals()
    assert everything(root.parent) == before


def test_a_configuration_file_that_was_not_there_goes_again(root: Path) -> None:
    (root.parent / "daemon.json").unlink()
    files = leave(root)
    assert (root.parent / "daemon.json").stat().st_mode & 0o777 == 0o644
    files.restore()
    assert not (root.parent / "daemon.json").exists()


def test_a_link_to_the_configuration_file_stays_one(root: Path) -> None:
    link, target = root.parent / "daemon.json", root.parent / "managed.json"
    link.rename(target)
    link.symlink_to(target)
    leave(root)
    assert link.is_symlink()
    assert json.loads(target.read_text())["live-restore"] is True


def test_what_is_aside_is_deleted_whole_and_its_size_said(root: Path) -> None:
    files = leave(root)
    assert files.delete_backup() > len("old")
    assert not files.backup_dir.exists()
    assert files.delete_backup() == 0
