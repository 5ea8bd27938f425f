"""The promise: a purge deletes all that is Shoal's, wherever the operator has put it, and nothing that
belongs to others.
"""

from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.host_tools.purge.command import describe_foreign_files
from node_agent.host_tools.purge.directories import delete_directories, find_foreign_files


def state(folder: Path) -> Path:
    (folder / "swarm").mkdir(parents=True)
    (folder / "swarm" / "node.key").write_text("secret")
    (folder / "format").write_text("2")
    (folder / "docker-socket.new").write_text("half written")
    return folder


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return Config(data_root=str(tmp_path / "data"), exec_root=str(tmp_path / "run"))


def test_a_state_folder_goes_as_a_whole(config: Config) -> None:
    state(config.data)
    assert find_foreign_files(config) == []
    delete_directories(config, find_foreign_files(config))
    assert not config.data.exists()


def test_what_others_put_there_stays_and_is_named(config: Config) -> None:
    (state(config.data) / "backups").mkdir()
    (config.data / "backups" / "swarm.snapshot").touch()
    [line] = describe_foreign_files(find_foreign_files(config))
    assert f"{config.data} " in line
    assert "backups" in line
    delete_directories(config, find_foreign_files(config))
    assert [path.name for path in config.data.rglob("*")] == ["backups", "swarm.snapshot"]


def test_a_link_to_the_state_folder_goes_with_what_is_behind_it(config: Config, tmp_path: Path) -> None:
    behind = state(tmp_path / "disk" / "shoal")
    config.data.symlink_to(behind)
    delete_directories(config, ())
    assert not behind.exists()
    assert not config.data.is_symlink()


def test_what_is_kept_is_kept_behind_a_link_too(config: Config, tmp_path: Path) -> None:
    behind = state(tmp_path / "disk" / "shoal")
    (behind / "engine").mkdir()
    config.data.symlink_to(behind)
    delete_directories(config, [config.data / "engine"])
    assert [path.name for path in config.data.iterdir()] == ["engine"]
