"""A host keeps a new version only if its daemon wins the verdict, wherever the switch is interrupted.

The directories are real. Commands are only recorded, so nothing reaches this machine's systemd.
"""

import json
from itertools import count
from unittest.mock import AsyncMock

import pytest

from node_agent.upgrade import installer
from node_agent.upgrade.handler import FAULT_TIMEOUT, UpgradeHandler
from node_agent.upgrade.installation import DEBIAN_PREFIX, find_obstacle, inspect_installation, is_venv_broken
from node_agent.upgrade.storage import UpgradeStorage
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import UpgradeOrder
from shoal_common.api.operations.maintenance import DEFAULT_STEP_TIMEOUT
from shoal_common.api.operations.upgrades import (
    TRIAL_TIMEOUT,
    Installation,
    InstallationState,
    Package,
    UpgradeAction,
)
from shoal_common.api.specs import SECOND
from testkit.assertions import mentions


class PowerFailure(BaseException):
    pass


class Host:
    def __init__(self, root, monkeypatch):
        self.directory, self.prefix, self.units = root / "upgrade", root / "shoal", root / "units"
        self.running, self.is_healthy, self.commands_left = "old", True, -1
        self.commands = []
        for path, build in ((self.prefix, "old"), (installer.get_spare(self.prefix), "new")):
            (path / "lib").mkdir(parents=True)
            (path / "lib/shoal-build-id").write_text(build)
        self.directory.mkdir()
        self.units.mkdir()
        self.write_units("old")
        record = {"attempt": "a", "build_id": "new", "prefix": str(self.prefix), "trial_timeout": 0}
        (self.directory / "record.json").write_text(json.dumps(record))
        monkeypatch.setattr(installer, "UNIT_DIR", self.units)
        monkeypatch.setattr(installer, "_run", self.run)
        monkeypatch.setattr(installer, "_sync", lambda _: None)

    def write_units(self, text):
        for name in installer.DAEMON_UNITS:
            (self.units / name).write_text(text)

    def run(self, *command, **_):
        self.commands_left -= 1
        if self.commands_left == -1:
            raise PowerFailure
        self.commands.append(command)
        if "--units" in command:
            self.write_units("new")
        if "restart" in command:
            self.running = installer.read_build_id(self.prefix)
            if self.is_healthy and self.inspect().state is InstallationState.TRIAL:
                installer.decide(self.directory, installer.KEEP)

    def inspect(self):
        return inspect_installation(self.directory, self.prefix)


@pytest.mark.parametrize(
    ("is_healthy", "build", "state"), [(True, "new", "settled"), (False, "old", "failed")]
)
def test_an_interrupted_switch_ends_like_an_uninterrupted_one(
    tmp_path, monkeypatch, is_healthy, build, state
):
    for commands in count():
        host = Host(tmp_path / str(commands), monkeypatch)
        assert host.inspect().state is InstallationState.PREPARED
        installer.start_switch(host.directory)
        host.is_healthy, host.commands_left = is_healthy, commands
        try:
            installer.switch(host.directory)
        except PowerFailure:
            installer.switch(host.directory)
        assert (host.running, host.inspect().build_id, host.inspect().state) == (build, build, state)
        assert [path.read_text() for path in host.units.iterdir()] == [build, build]
        assert not installer.get_spare(host.prefix).exists()
        if host.commands_left >= 0:
            break
    assert commands > 3


def test_the_new_units_are_durable_before_the_new_daemon_can_be_confirmed(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    installer.start_switch(host.directory)
    host.commands.clear()
    installer.switch(host.directory)
    assert [command[0] for command in host.commands[:3]] == ["sh", "sync", "systemctl"]


def test_a_repeated_cleanup_does_not_restart_a_restored_daemon(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    host.is_healthy = False
    installer.start_switch(host.directory)
    installer.switch(host.directory)
    host.commands.clear()
    installer.switch(host.directory)
    assert not any("restart" in command for command in host.commands)


def test_a_restore_finishes_on_a_full_disk(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    host.is_healthy = False
    installer.start_switch(host.directory)
    (host.directory / ".record.json.new").mkdir()  # the record cannot be written
    installer.switch(host.directory)
    assert (host.running, host.inspect().state) == ("old", "failed")
    assert not (host.units / installer.UNIT).exists()


def test_a_late_confirmation_does_not_prevent_the_restore(tmp_path):
    assert installer.decide(tmp_path, "too late") == installer.decide(tmp_path, installer.KEEP) == "too late"


def test_a_leftover_unit_does_not_switch_to_a_version_that_is_only_prepared(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    installer.switch(host.directory)
    assert (host.inspect().build_id, host.inspect().state) == ("old", "prepared")


def test_a_damaged_package_is_not_unpacked(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    (tmp_path / "package").write_bytes(b"damaged")
    record = {"prefix": str(host.prefix), "archive": str(tmp_path / "package"), "sha256": "0" * 64}
    with pytest.raises(installer.InstallError, match="SHA-256"):
        installer.prepare(host.directory, record)
    assert host.commands_left == -1


def test_packages_and_development_daemons_are_not_replaced(tmp_path):
    assert mentions(find_obstacle(DEBIAN_PREFIX), "apt")
    assert mentions(find_obstacle(tmp_path), "packaging/install.sh")


@pytest.mark.parametrize(
    ("faults", "verdict"), [(["", "no DNS", "no DNS"], "no DNS"), (["no DNS", "", ""], installer.KEEP)]
)
async def test_only_a_lasting_result_of_the_self_test_decides(tmp_path, faults, verdict):
    clock, results = ManualClock(), iter(faults)
    storage = UpgradeStorage(tmp_path, clock)
    storage.directory.mkdir(exist_ok=True)

    async def find_fault():
        return next(results)

    trial = Installation(build_id="new", state=InstallationState.TRIAL)
    handler = UpgradeHandler(
        storage, trial, prefix=tmp_path, download=None, report=print, find_fault=find_fault, clock=clock
    )
    package = Package(version="2", build_id="new", feature_level=1, sha256="")
    for _ in faults:
        assert not installer.read_verdict(storage.directory)
        await handler.execute(
            UpgradeOrder(action=UpgradeAction.CONFIRM, attempt="a", package=package, timeout=1)
        )
        await clock.advance(FAULT_TIMEOUT)
    assert verdict in installer.read_verdict(storage.directory)


@pytest.mark.parametrize(
    ("timeout", "seconds"), [(DEFAULT_STEP_TIMEOUT, TRIAL_TIMEOUT), (45 * SECOND, 45), (1800 * SECOND, 1800)]
)
async def test_the_upgrades_timeout_limits_the_trial(tmp_path, timeout, seconds):
    clock, records = ManualClock(), []
    storage = UpgradeStorage(tmp_path, clock)
    storage.directory.mkdir(exist_ok=True)

    class Handler(UpgradeHandler):
        async def _run_installer(self, _step, record):
            records.append(json.loads(record))

    old = Installation(build_id="old")
    handler = Handler(
        storage, old, prefix=tmp_path, download=AsyncMock(), report=print, find_fault=None, clock=clock
    )
    package = Package(version="2", build_id="new", feature_level=1, sha256="0" * 64)
    await handler.execute(
        UpgradeOrder(action=UpgradeAction.PREPARE, attempt="a", package=package, timeout=timeout)
    )
    assert [record["trial_timeout"] for record in records] == [seconds]


@pytest.mark.parametrize(
    ("target", "is_broken"), [("python3.11", False), ("python3.13", True), ("gone", True)]
)
def test_a_new_python_breaks_the_installation(tmp_path, target, is_broken):
    for directory in ("bin", "lib/python3.11/site-packages/node_agent"):
        (tmp_path / directory).mkdir(parents=True)
    for file in ("pyvenv.cfg", "python3.11", "python3.13"):
        (tmp_path / file).touch()
    (tmp_path / "bin/python").symlink_to(tmp_path / target)
    assert is_venv_broken(tmp_path) is is_broken
