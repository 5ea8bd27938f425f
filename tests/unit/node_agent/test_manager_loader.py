"""The manager's code is imported once, without blocking the event loop, and never from another installation."""

import asyncio
import errno
import gc
import os
import sys
import uuid
from unittest.mock import patch

import pytest

from node_agent.manager_loader import ManagerLoader
from shoal_common.api.errors import Unavailable
from testkit.assertions import raises_code


@pytest.fixture
def role(tmp_path, monkeypatch):
    """The source file of a role, in an installation that also has `manager/store.py`."""
    (tmp_path / "manager").mkdir()
    (tmp_path / "manager/store.py").write_text("VERSION = 1\n")
    path = tmp_path / f"role_{uuid.uuid4().hex}.py"
    path.write_text("import threading\nTHREAD = threading.current_thread()\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield path
    sys.modules.pop(path.stem, None)
    gc.unfreeze()


def create_loader(role, root=None):
    loader, calls = ManagerLoader(role.stem, root or role.parent), []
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
    (role.parent / "manager/store.py").unlink()
    await loader.load()
    assert calls == ["loaded"]


@pytest.mark.parametrize(
    "upgrade",
    [lambda path: os.utime(path, (1, 1)), os.unlink, lambda path: path.with_name("new.py").touch()],
    ids=["replaced", "removed", "added"],
)
async def test_changed_installation_is_not_imported(role, upgrade):
    loader, calls = create_loader(role)
    upgrade(role.parent / "manager/store.py")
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
    link.symlink_to(role.parent / "manager")
    with raises_code(Unavailable, "installation_changed"):
        await loader.load()


@pytest.mark.parametrize("ending", ["", "raise TypeError"])
async def test_upgrade_during_the_import_is_detected(role, ending):
    role.write_text(f"import os\nos.unlink({str(role.parent / 'manager/store.py')!r})\n{ending}\n")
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
@pytest.mark.parametrize("function", ["os.scandir", "shoal_common.aio.lazy_import.import_module"])
async def test_load_can_be_retried_after_running_out_of_descriptors(role, function):
    loader, calls = create_loader(role)
    error = OSError(errno.EMFILE, "Too many open files")
    with patch(function, side_effect=error), raises_code(Unavailable, "module_unavailable"):
        await loader.load()
    await loader.load()
    assert calls == ["loaded"]


async def test_join_check_refuses_a_changed_installation_without_a_restart(role):
    loader, calls = create_loader(role)
    await loader.check_can_join()
    (role.parent / "manager/store.py").unlink()
    with raises_code(Unavailable, "installation_changed"):
        await loader.check_can_join()
    assert calls == []
