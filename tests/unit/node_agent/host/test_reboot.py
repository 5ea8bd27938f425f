"""The daemon reboots only its own systemd host, and only once. No test here can run `systemctl`."""

import asyncio

import pytest

from node_agent.host.reboot import find_reboot_obstacle, reboot_host
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import RebootOrder
from testkit.assertions import mentions
from worker.reboot import RebootHandler


@pytest.mark.parametrize(
    ("init", "isolated", "is_allowed"),
    [("systemd", "", True), ("bash", "", False), ("systemd", "root", False), ("systemd", "ns/net", False)],
)
def test_default_requires_systemd_as_init_of_the_same_host(tmp_path, init, isolated, is_allowed):
    for process in ("1", "self"):
        (tmp_path / process / "ns").mkdir(parents=True)
    (tmp_path / "1/comm").write_text(f"{init}\n")
    for name in ("root", "ns/net"):
        (tmp_path / "1" / name).touch()
        if name == isolated:
            (tmp_path / "self" / name).touch()
        else:
            (tmp_path / "self" / name).symlink_to(tmp_path / "1" / name)
    assert (not find_reboot_obstacle("", tmp_path)) is is_allowed


def test_default_is_refused_if_the_init_process_is_unknown(tmp_path):
    assert mentions(find_reboot_obstacle("", tmp_path), "reboot-command")


async def test_configured_command_reports_its_failure(tmp_path):
    assert await reboot_host("true") == ""
    assert mentions(await reboot_host("sh -c 'echo inhibited >&2; exit 3'"), 3, "inhibited")
    assert "missing" in await reboot_host(str(tmp_path / "missing"))


async def test_order_runs_once_and_only_in_its_boot():
    failures = []

    async def fail():
        return "inhibited"

    handler = RebootHandler(boot_id="b", reboot=fail, report_failure=failures.append)
    async with background(handler.run):
        for order_id, boot_id in (("old", "a"), ("1", "b"), ("1", "b"), ("2", "b")):
            handler.submit(RebootOrder(id=order_id, boot_id=boot_id))
            for _ in range(5):
                await asyncio.sleep(0)
    assert [failure.order_id for failure in failures] == ["1", "2"]
