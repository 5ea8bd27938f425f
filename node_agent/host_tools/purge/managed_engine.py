"""Purge handling for the engine that shoald started.

The engine is deleted only if everything on it belongs to the swarm. If it has foreign containers, volumes or
images, it is preserved: left running if one of those containers is running, and otherwise stopped.
"""

import asyncio
import subprocess
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from enum import Enum
from pathlib import Path
from urllib.parse import quote

from node_agent.config import Config
from node_agent.host.processes import (
    find_pids_in_netns,
    has_open_file_under,
    kill_containers,
    terminate_process,
)
from node_agent.host_tools.doctor.gather_kernel import run_for_output
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from node_agent.host_tools.purge.docker_rules import is_forwarding_configured, plan_rule_cleanup
from node_agent.host_tools.purge.foreign_objects import ForeignObjects, find_foreign_objects
from node_agent.process import system
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.rtnetlink import delete_link, list_links
from worker.engines.launcher import EngineLauncher
from worker.interfaces import EngineError

ProgressCallback = Callable[[str], None]
_ENGINE_TIMEOUT = 60.0
_DEFAULT_BRIDGE = "docker0"
_IP_FORWARD_PATH = Path("/proc/sys/net/ipv4/ip_forward")
_SYSCTL_DIRS = ("/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d")
_NFT_FAMILIES = {"iptables": "ip", "iptables-legacy": "", "ip6tables": "ip6", "ip6tables-legacy": ""}
"""nftables family behind each iptables tool, used to delete emptied tables."""


class EnginePlan(Enum):
    """What a purge does with the managed engine."""

    DELETE = "delete"
    STOP = "stop"
    """Stop the process but preserve its data."""
    KEEP = "keep"


def plan_engine(foreign_objects: ForeignObjects | None, *, delete: bool) -> EnginePlan:
    """Decide whether to delete, stop or keep the engine, so that no running container is orphaned.

    `foreign_objects` is None if the engine's contents are unknown. In that case, raises EngineError unless
    `delete` (--engine-data) is set.
    """
    if delete or foreign_objects == ForeignObjects():
        return EnginePlan.DELETE
    if foreign_objects is None:
        raise EngineError(
            "cannot purge: the engine is not responding. Start it, or use --engine-data to delete all of "
            "its data"
        )
    return EnginePlan.KEEP if foreign_objects.running else EnginePlan.STOP


class ManagedEngine:
    """A dockerd started by shoald, with its data in Shoal's directories."""

    def __init__(self, config: Config) -> None:
        self._state_dir = Path(config.engine_root) if config.engine_root else config.data
        # Use the daemon's launcher, so that the engine starts with the same settings.
        self._launcher = EngineLauncher(
            state=self._state_dir,
            runtime=config.runtime,
            clock=SystemClock(),
            rng=system.new_rng(),
            settings=config.engine_options,
        )
        self.address = self._launcher.address
        self.directory = self._state_dir / "engine"
        self._runtime = config.runtime / "engine"
        self._bridges: set[str] = set()

    @property
    def exists(self) -> bool:
        """True if shoald has ever started an engine here."""
        return (self.directory / "data").exists()

    def format_start_command(self) -> str:
        return self._launcher.format_manual_start()

    def preserved_paths(self, plan: EnginePlan) -> frozenset[Path]:
        """Return the directories to preserve under the given plan."""
        return frozenset(
            {
                EnginePlan.DELETE: (),
                EnginePlan.STOP: (self.directory,),
                EnginePlan.KEEP: (self.directory, self._runtime),
            }[plan]
        )

    def find_foreign_dockerd(self) -> int:
        """Return the PID of a dockerd started manually on this data (as `purge` suggests), or 0."""
        if self._launcher.find_running_pid():
            return 0
        return next(
            (pid for pid in find_pids_in_netns("dockerd") if has_open_file_under(pid, self.directory)), 0
        )

    def fetch_foreign_objects(self, report: ProgressCallback) -> ForeignObjects | None:
        """Return the engine's non-swarm objects, or None if it does not respond.

        Starts the engine if it is not running.
        """
        try:
            if not self._launcher.find_running_pid():
                asyncio.run(self._start())
            containers = call_api(self.address, "/containers/json?all=1", timeout=_ENGINE_TIMEOUT)
            volumes = call_api(self.address, "/volumes", timeout=_ENGINE_TIMEOUT)["Volumes"] or ()
            images = call_api(self.address, "/images/json", timeout=_ENGINE_TIMEOUT)
            # Record the bridges now, because the engine is stopped by the time they are removed.
            self._bridges = set(_bridge_names(call_api(self.address, "/networks", timeout=_ENGINE_TIMEOUT)))
        except (*REQUEST_ERRORS, EngineError) as error:
            report(f"Failed to inspect the engine in {self.directory}: {error}")
            return None
        return find_foreign_objects(containers, volumes, images)

    async def _start(self) -> None:
        async with background(self._launcher.run):
            await self._launcher.wait_ready()

    def remove_containers(self, report: ProgressCallback) -> None:
        """Force-remove all containers, which would otherwise outlive the engine."""
        try:
            for container in call_api(self.address, "/containers/json?all=1", timeout=_ENGINE_TIMEOUT):
                call_api(
                    self.address,
                    f"/containers/{quote(container['Id'])}?force=1&v=1",
                    method="DELETE",
                    timeout=_ENGINE_TIMEOUT,
                )
        except REQUEST_ERRORS as error:
            report(f"Failed to remove the engine's containers: {error}")

    def shut_down(self, plan: EnginePlan, report: ProgressCallback) -> None:
        """Stop the engine and revert its changes to the host network."""
        terminate_process(self._launcher.find_running_pid(), report)
        terminate_process(self._launcher.find_containerd_pid(), report)
        if plan is EnginePlan.DELETE:
            kill_containers(self._runtime)  # in case the engine was unresponsive
        # All dockerd processes in a network namespace share these rules without coordination.
        if other_pids := find_pids_in_netns("dockerd"):
            report(
                f"{_DEFAULT_BRIDGE} and Docker's firewall rules were not removed: they are in use by "
                f"another dockerd (process {other_pids[0]})."
            )
            return
        _clean_host_network(
            {_DEFAULT_BRIDGE, *self._bridges},
            report,
            forwarding_was_disabled=self._launcher.forwarding_marker.exists(),
        )


# -- host network cleanup ------------------------------------------------------------------------------------
def _bridge_names(networks: Iterable[dict[str, object]]) -> Iterable[str]:
    """Yield the bridge interfaces that the engine created.

    The default network is skipped, because it may use an operator-provided bridge.
    """
    for network in networks:
        options = network.get("Options")
        name = None
        if isinstance(options, dict):
            name = options.get("com.docker.network.bridge.name")
        if network["Driver"] == "bridge" and network["Name"] != "bridge":
            yield str(name or f"br-{str(network['Id'])[:12]}")


def _read_sysctl_config() -> str:
    """Return the concatenated sysctl configuration that the host applies at boot."""
    files = [
        Path("/etc/sysctl.conf"),
        *(file for directory in _SYSCTL_DIRS for file in Path(directory).glob("*.conf")),
    ]
    return "\n".join(file.read_text(errors="replace") for file in files if file.is_file())


def _clean_host_network(
    bridges: Collection[str], report: ProgressCallback, *, forwarding_was_disabled: bool
) -> None:
    """Remove the interfaces, firewall rules and sysctl changes that dockerd leaves behind.

    Third-party rules are preserved and reported. `forwarding_was_disabled` means that IP forwarding is known
    to have been disabled before dockerd started. Otherwise this is inferred from the rules.
    """
    foreign_rule_count = 0
    for tool, family in _NFT_FAMILIES.items():
        cleanup = plan_rule_cleanup(run_for_output(f"{tool}-save"), bridges=bridges)
        if cleanup.restore_input:
            result = subprocess.run(
                (f"{tool}-restore", "--noflush"),
                input=cleanup.restore_input,
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
            )
            # This can fail if another process changed a rule concurrently.
            if result.returncode:
                report(
                    f"Failed to remove Docker's rules from {tool}: "
                    f"{result.stderr.strip().splitlines()[0] if result.stderr else 'unknown error'}"
                )
                continue
        forwarding_was_disabled, foreign_rule_count = (
            forwarding_was_disabled or cleanup.forwarding_was_off,
            foreign_rule_count + len(cleanup.foreign_rules),
        )
        for table in cleanup.emptied_tables if family else ():
            run_for_output("nft", "delete", "table", family, table)
    for family in ("ip", "ip6"):
        # engines with the native nftables backend
        run_for_output("nft", "delete", "table", family, "docker-bridges")
    netlink = Netlink()
    try:
        with suppress(OSError):
            netlink.execute(
                *(delete_link(link.index) for name, link in list_links(netlink).items() if name in bridges)
            )
    finally:
        netlink.close()
    # dockerd enables forwarding but never disables it.
    if forwarding_was_disabled and not is_forwarding_configured(_read_sysctl_config()):
        _IP_FORWARD_PATH.write_text("0")
    elif _IP_FORWARD_PATH.read_text().strip() == "1":
        report(
            "net.ipv4.ip_forward is still enabled because other software may depend on it. Disable it with "
            "`sysctl -w net.ipv4.ip_forward=0`."
        )
    if foreign_rule_count:
        report(
            f"Preserved the iptables chain policies and unrelated firewall rules ({foreign_rule_count}). "
            "List them with `iptables-save`."
        )
