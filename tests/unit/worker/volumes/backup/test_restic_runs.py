"""A restore starts no needless restic process, because each one spends half a second on deriving its key."""

import asyncio
import shlex
import shutil

import pytest
from msgspec.structs import replace

from shoal_common.api.storage import volume_operations as ops
from testkit.restic_repository import flip_bytes, make_repository, run_restic
from testkit.tool_versions import each_restic
from tests.unit.worker.volumes.backup.test_handler import SECRET, Node

__all__ = ["each_restic"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("each_restic")]


@pytest.fixture
def node(tmp_path):
    make_repository(tmp_path / "repository", SECRET)
    return Node(tmp_path)


@pytest.fixture
def take_commands(tmp_path, monkeypatch, each_restic):
    """Return a function that returns the restic commands since its last call."""
    log, wrapper = tmp_path / "commands", tmp_path / "bin" / "restic"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f'#!/bin/sh\necho "$1" >>{shlex.quote(str(log))}\nexec {shlex.quote(shutil.which("restic"))} "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")

    def take():
        commands = log.read_text().split()
        log.unlink()
        return commands

    return take


async def back_up(node, name):
    (node.volume(name) / "value").write_text(name)
    backup = (await node.ask(ops.BackUp, name=name)).backup
    (node.volume(name) / "value").write_text("newer")
    return backup.id


async def test_listed_backup_is_not_looked_up_again(node, take_commands):
    backup = await back_up(node, "data")
    await node.list()
    assert not (await node.ask(ops.Restore, backup=backup)).error
    assert take_commands() == ["version", "backup", "snapshots", "restore"]
    assert (node.volume("data") / "value").read_text() == "data"


async def test_related_backups_are_looked_up_together(node, take_commands):
    backups = {name: await back_up(node, name) for name in ("one", "two")}
    take_commands()
    related = (*backups.values(), "0123abcd", "", "--no-such-option")
    await asyncio.gather(
        *(
            node.ask(ops.Restore, name=name, backup=backup, related=related)
            for name, backup in backups.items()
        )
    )
    for name in backups:
        assert (node.volume(name) / "value").read_text() == name
    assert take_commands() == ["snapshots", "restore", "restore"]


async def test_damage_to_a_related_backup_does_no_harm(node, tmp_path):
    backup, other = await back_up(node, "data"), await back_up(node, "other")
    flip_bytes(*tmp_path.glob(f"repository/snapshots/{other}*"))
    shutil.rmtree(tmp_path / "cache")
    assert not (await node.ask(ops.Restore, backup=backup, related=(other,))).error


@pytest.mark.parametrize("operation", [ops.StageRestore, ops.Restore])
async def test_backup_that_is_removed_after_the_listing_is_missing_and_not_damaged(node, tmp_path, operation):
    backup = await back_up(node, "data")
    await node.list()
    run_restic(tmp_path / "repository", SECRET, "forget", backup)
    assert (await node.ask(operation, backup=backup)).code == "not_found"
    assert (node.volume("data") / "value").read_text() == "newer"


async def test_listing_of_another_repository_is_not_used(node, tmp_path, take_commands):
    backup = await back_up(node, "data")
    await node.list()
    take_commands()
    make_repository(tmp_path / "other", SECRET)
    store = replace(node.store, url=str(tmp_path / "other"))
    assert (await node.ask(ops.Restore, backup=backup, store=store)).code == "not_found"
    assert take_commands() == ["snapshots"]


async def test_version_of_a_replaced_restic_is_checked_again(node, tmp_path, take_commands):
    await back_up(node, "data")
    (tmp_path / "bin" / "restic").write_text("#!/bin/sh\necho restic 0.12.1\n")
    assert (await node.ask(ops.BackUp)).code == "program_too_old"
