"""Finds leaked containers, addresses, mounts, namespaces and processes."""

import fcntl
import json
import os
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

from integration.chaos import workloads
from integration.chaos.machines import Machine, read_command_name
from shoal_common.kernel.syscalls import pidfd_getfd, pidfd_open
from testkit.api_client import get
from worker.interfaces import TASK_LABEL

_CONTAINER_ID = re.compile(r"\b[0-9a-f]{64}\b")
_TASK_ID = re.compile(r"\b[0-9a-z]{25}\b")
_ADDRESS = re.compile(r"\b\d+\.\d+\.\d+\.\d+\b(?!/)")
_ENGINE_RAW_TABLE = re.compile(r"^table ip raw \{.*?^\}", re.MULTILINE | re.DOTALL)
"""Docker 28 has a rule here for each container, and leaks it if the container exits while dockerd is dead."""
_PROCESS_LIMITS = {"sleep": 1, "dockerd": 1, "containerd": 1, "python": 3}
"""The machine's init process, the engine, and the daemon with its DNS server and fencing watchdog."""
_UNSTARTED_CONTAINER = "runc:[2:INIT]"
"""The process of a container that was created, but has not executed its command."""
_SIOCGSKNS = 0x894C
"""Opens the network namespace of a socket."""
_PROBE_SECONDS = 10
"""How long runc may take to start a readiness probe. On a busy machine, one is nearly always starting."""


def find_duplicate_addresses(tasks: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    running = [task for task in tasks if task["Status"]["State"] == "running"]
    counts = Counter(address for task in running for address in _list_addresses(task))
    yield from (f"{count} running tasks have {address}" for address, count in counts.items() if count > 1)


def _list_addresses(task: Mapping[str, Any]) -> Sequence[str]:
    attachments = task.get("NetworksAttachments") or ()
    return [address.split("/")[0] for one in attachments for address in one.get("Addresses") or ()]


def find_leaks(
    machine: Machine, tasks: Sequence[Mapping[str, Any]], services: Mapping[str, Any]
) -> Iterator[str]:
    """Yield what exists on a machine of a converged cluster, but belongs to no task or service."""
    states = {task["ID"]: task["Status"]["State"] for task in tasks}
    containers = get(machine.daemon.engine_socket, "/containers/json?all=1")
    for container in containers:
        if container["State"] == "running":
            # If a container exits while the disk is full, dockerd lists it as running until it is removed.
            details = get(machine.daemon.engine_socket, f"/containers/{container['Id']}/json")
            container["State"] = details["State"]["Status"]
            container["Sandbox"] = details["NetworkSettings"]["SandboxKey"]
        name, state = container["Names"][0], states.get(container["Labels"].get(TASK_LABEL), "gone")
        if state == "gone" or (state == "running") != (container["State"] == "running"):
            yield f"container {name} is {container['State']}, but its task is {state}"
    running = [container for container in containers if container["State"] == "running"]
    task_ids = {container["Labels"].get(TASK_LABEL) for container in running}
    mounts = machine.list_mounts()
    yield from (f"mount {mount}" for mount in mounts if set(_TASK_ID.findall(mount)) - task_ids)
    yield from _find_leaked_addresses(machine, tasks, services)

    names: Counter[str] = Counter()
    for pid in machine.list_processes():
        try:
            owners = set(_CONTAINER_ID.findall(Path(f"/proc/{pid}/cgroup").read_text()))
            name, age = read_command_name(pid), _read_age(pid)
        except OSError:  # it has exited
            continue
        is_probe = not owners and name.startswith("runc") and age < _PROBE_SECONDS
        if is_probe or (machine.has_engine_crashed and name == _UNSTARTED_CONTAINER):
            continue
        if owners - {container["Id"] for container in running}:
            yield f"process {pid} ({name}) is in a container that is not running"
        elif not owners:
            names[name] += 1
    names.pop("containerd-shim", 0)
    yield from (f"{n} {name} processes" for name, n in names.items() if n > _PROCESS_LIMITS.get(name, 0))
    # If dockerd is killed while it starts a container, it loses track of its own resources until a reboot.
    known = machine.abandoned | {container[key] for container in running for key in ("Id", "Sandbox")}
    yield from (f"shim {shim[:12]} has no container" for shim in machine.list_shims() - known)
    yield from (f"network namespace {path} has no container" for path in machine.list_sandboxes() - known)
    yield from find_held_namespaces(machine, [container["Sandbox"] for container in running])
    if not machine.has_engine_crashed:
        yield from _find_engine_leaks(machine, running)


def find_held_namespaces(machine: Machine, sandboxes: Sequence[str]) -> Iterator[str]:
    """Yield the unused network namespaces that Shoal keeps alive with a thread, a file or a socket."""
    init = f"/proc/{machine.init_pid}"
    in_use = {os.stat(f"{init}/ns/net").st_ino}
    for path in sandboxes:
        with suppress(OSError):
            in_use.add(os.stat(f"{init}/root{path}").st_ino)
    for pid in machine.list_processes():
        if read_command_name(pid) == "python":
            with suppress(OSError):  # it has exited
                for inode in set(_iter_namespaces(pid)) - in_use:
                    yield f"process {pid} holds network namespace {inode}, which has no container"


def _iter_namespaces(pid: int) -> Iterator[int]:
    process = Path(f"/proc/{pid}")
    for link in (*process.glob("task/*/ns/net"), *process.glob("fd/*")):
        with suppress(OSError), ExitStack() as stack:
            if os.readlink(link).startswith("net:"):
                yield link.stat().st_ino
            elif link.is_socket():
                stack.callback(os.close, pidfd := pidfd_open(pid))
                stack.callback(os.close, socket := pidfd_getfd(pidfd, int(link.name)))
                stack.callback(os.close, namespace := fcntl.ioctl(socket, _SIOCGSKNS))
                yield os.fstat(namespace).st_ino


def _read_age(pid: int) -> float:
    started = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started / os.sysconf("SC_CLK_TCK")


def _find_engine_leaks(machine: Machine, running: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    # The classic image store and containerd's name these mounts differently.
    roots = sum(mount.endswith("/merged") or "/rootfs/overlayfs/" in mount for mount in machine.list_mounts())
    if roots > len(running):
        yield f"{roots} root file systems for {len(running)} containers"
    links = json.loads(machine.daemon.host.run("ip", "-j", "link", "show", "type", "veth"))
    attachments = sum(len(container["NetworkSettings"]["Networks"]) for container in running)
    if (count := sum(link["ifname"] != "eth0" for link in links)) > attachments:
        yield f"{count} interfaces for {attachments} network attachments"


def _find_leaked_addresses(
    machine: Machine, tasks: Sequence[Mapping[str, Any]], services: Mapping[str, Any]
) -> Iterator[str]:
    subnet = ip_network(workloads.SUBNET)
    owned = {str(subnet[0]), str(subnet[1])}
    for task in tasks:
        owned |= set(_list_addresses(task) if task["Status"]["State"] == "running" else ())
    for service in services.values():
        owned |= {vip["Addr"].split("/")[0] for vip in service.get("Endpoint", {}).get("VirtualIPs") or ()}
    rules = machine.daemon.host.run("nft", "list", "ruleset")
    if machine.has_engine_crashed:
        rules = _ENGINE_RAW_TABLE.sub("", rules)
    for address in set(_ADDRESS.findall(rules)) - owned:
        if ip_address(address) in subnet:
            yield f"address {address} is in the nftables rules"
