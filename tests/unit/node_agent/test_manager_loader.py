"""The manager's code is imported once, without blocking the event loop, and never from another installation."""

import asyncio
import errno
import gc
import os
import shutil
import sys
import uuid
from unittest.mock import patch

import pytest

from node_agent.manager_loader import ManagerLoader
from shoal_common.api.errors import Unavailable
from shoal_common.system.import_guard import ImportGuard
from testkit.assertions import raises_code


@pytest.fixture
def role(tmp_path, monkeypatch):
    """The source file of a role, next to the installation's marker."""
    (tmp_path / "marker").touch()
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    path = tmp_path / f"role_{uuid.uuid4().hex}.py"
    path.write_text("import threading\nTHREAD = threading.current_thread()\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield path
    monkeypatch.undo()
    sys.modules.pop(path.stem, None)
    gc.unfreeze()


def create_loader(role, root=None):
    sys.meta_path.insert(0, guard := ImportGuard(str((root or role.parent) / "marker")))
    loader, calls = ManagerLoader(guard, role.stem), []
    loader.on_loaded = lambda: calls.append("loaded")
    loader.request_restart = lambda: calls.append("outdated")
    return loader, calls


async def test_concurrent_loads_import_once_in_a_thread(role):
    loader, calls = create_loader(role)
    await asyncio.gather(loader.load(), loader.load())
    assert calls == ["loaded"]
    assert sys.modules[role.stem].THREAD.name != "MainThread"


@pytest.mark.slow
async def test_upgrade_after_loading_changes_nothing(role):
    loader, calls = create_loader(role)
    await loader.load()
    (role.parent / "marker").unlink()
    await loader.load()
    assert calls == ["loaded"]


def replace_keeping_the_time(path):
    os.rename(shutil.copy2(path, path.with_name("new")), path)


@pytest.mark.parametrize(
    "upgrade",
    [lambda path: os.utime(path, (1, 1)), os.unlink, replace_keeping_the_time],
    ids=["touched", "removed", "replaced"],
)
async def test_changed_installation_is_not_imported(role, upgrade):
    loader, calls = create_loader(role)
    upgrade(role.parent / "marker")
    for _ in range(2):
        with raises_code(Unavailable, "installation_changed"):
            await loader.load()
    assert calls == ["outdated"]
    assert role.stem not in sys.modules


async def test_switched_link_is_a_changed_installation(role):
    link = role.parent / "current"
    link.symlink_to(role.parent)
    loader, _ = create_loader(role, link)
    link.unlink()
    link.symlink_to(role.parent / "other")
    with raises_code(Unavailable, "installation_changed"):
        await loader.load()


async def test_upgrade_during_the_import_is_detected(role):
    role.write_text(f"import os\nos.unlink({str(role.parent / 'marker')!r})\nimport next_module\n")
    loader, calls = create_loader(role)
    with raises_code(Unavailable, "installation_changed"):
        await loader.load()
    assert calls == ["outdated"]
    assert not loader.is_loaded


@pytest.mark.slow
@pytest.mark.parametrize("has_node", [False, True])
async def test_objects_are_frozen_only_without_a_node(role, has_node):
    loader, _ = create_loader(role)
    loader.has_node = lambda: has_node
    node = [loader]
    await loader.load()
    assert any(item is node for item in gc.get_objects()) == has_node


@pytest.mark.slow
async def test_load_can_be_retried_after_running_out_of_descriptors(role):
    loader, calls = create_loader(role)
    error = OSError(errno.EMFILE, "Too many open files")
    with (
        patch("shoal_common.aio.lazy_import.import_module", side_effect=error),
        raises_code(Unavailable, "module_unavailable"),
    ):
        await loader.load()
    await loader.load()
    assert calls == ["loaded"]


async def test_join_check_refuses_a_changed_installation_without_a_restart(role):
    loader, calls = create_loader(role)
    await loader.check_can_join()
    (role.parent / "marker").unlink()
    with raises_code(Unavailable, "installation_changed"):
        await loader.check_can_join()
    assert calls == []


def test_lazy_import_is_refused_until_the_installation_is_back(role):
    create_loader(role)
    module = {"__name__": "daemon"}
    exec(f"lazy from {role.stem} import THREAD\nlazy import colorsys", module)
    (role.parent / "marker").rename(role.parent / "previous")
    with raises_code(Unavailable, "installation_changed"):
        eval("THREAD", module)
    assert eval("colorsys.rgb_to_hls", module), "the standard library is not part of the installation"
    (role.parent / "previous").rename(role.parent / "marker")
    assert eval("THREAD", module).is_alive()
