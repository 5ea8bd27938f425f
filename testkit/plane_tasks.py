"""Task network namespaces, connected according to the data plane's sandbox plan.

A task is either an engine container or a bare process attached to the engine's bridge. A bare process is 20
times faster to set up, but lacks the engine's per-container and in-namespace firewall rules, `docker exec`
and bind mounts.
"""

import json
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.network.endpoint import OverlayNetwork
from testkit.leftovers import terminate_all
from testkit.netlab import IMAGE, Engine, Host, in_namespace_of
from testkit.plane_nodes import Node
from testkit.waits import wait_until
from worker.data_plane.plan.object_names import bridge_name_for, engine_network_name_for
from worker.interfaces import ContainerState, EngineNetwork, SandboxPlan

_BARE_PROCESS_PREFIX = "by-hand-"


class Task:
    """A running task on a node."""

    def __init__(
        self, node: Node, assigned: AssignedTask, container: ContainerState, plan: SandboxPlan
    ) -> None:
        self.node = node
        self.assigned = assigned
        self.container = container
        self.plan = plan

    @property
    def id(self) -> str:
        return self.assigned.id

    def address(self, on: OverlayNetwork) -> str:
        return next(
            a.address.split("/")[0] for a in self.assigned.attachments if a.network_id == on.network_id
        )

    @property
    def is_bare_process(self) -> bool:
        return self.container.id.startswith(_BARE_PROCESS_PREFIX)

    def remove(self) -> None:
        if self.is_bare_process:
            terminate_all([self.container.pid])
        else:
            self.node.engine.docker("rm", "-f", self.assigned.name)

    def inside(self) -> AbstractContextManager[None]:
        return in_namespace_of(self.container.pid)


def start_container(engine: Engine, task: AssignedTask, plan: SandboxPlan) -> ContainerState:
    """Start the planned container with the Docker CLI, mirroring the engine adapter's API calls."""
    flags = [
        "--name",
        task.name,
        "--stop-signal",
        "KILL",
    ]  # as PID 1, `sleep` ignores other signals
    flags += [word for path, target in plan.binds for word in ("-v", f"{path}:{target}:ro")]
    first, *others = plan.networks
    if engine.needs_explicit_macs:
        engine.docker("run", "-d", *flags, *map(_format_network_flag, plan.networks), IMAGE, "sleep", "1000")
    else:
        target = ["--ip", first.address] if first.address else []
        target += ["--ip6", first.ipv6] if first.ipv6 else []
        engine.docker("create", *flags, "--network", first.name, *target, IMAGE, "sleep", "1000")
        for other in others:
            engine.docker(
                "network",
                "connect",
                *(["--ip", other.address] if other.address else []),
                other.name,
                task.name,
            )
        engine.docker("start", task.name)
    return inspect_container(engine, task.name)


def _format_network_flag(network: EngineNetwork) -> str:
    address_options = (f"ip={network.address}", f"mac-address={network.mac}") if network.address else ()
    ipv6 = (f"ip6={network.ipv6}",) if network.ipv6 else ()
    return f"--network={','.join((f'name={network.name}', *address_options, *ipv6))}"


def inspect_container(engine: Engine, name: str) -> ContainerState:
    pid, addresses = engine.inspect_pid_and_addresses(name)
    return ContainerState(id=name, name=name, running=True, pid=pid, addresses=addresses)


def remove_task_veths(host: Host) -> None:
    """Remove the veth interfaces of bare-process tasks.

    A connection leaked by a failed test would keep them alive.
    """
    for link in json.loads(host.run("ip", "-j", "link", "show", "type", "veth")):
        if link["ifname"].startswith("vt"):
            with suppress(RuntimeError):  # already removed by the kernel
                host.run("ip", "link", "del", link["ifname"])


def start_process(
    node: Node, task: AssignedTask, plan: SandboxPlan, overlays: Mapping[str, OverlayNetwork]
) -> ContainerState:
    """Start a bare process and set up its networking from the plan, as the engine would."""
    process = node.host.start("unshare", "--net", "sleep", "100000", log=node.folder / "tasks.log")
    parent_namespaces = {os.stat(path).st_ino for path in ("/proc/self/ns/net", node.host.namespace)}
    wait_until(
        lambda: os.stat(f"/proc/{process.pid}/ns/net").st_ino not in parent_namespaces,
        what="it has a namespace",
        every=0.002,
    )
    by_name = {
        engine_network_name_for(key): (bridge_name_for(key), overlay.internal)
        for key, overlay in overlays.items()
    }
    gateways = {engine_network_name_for(key): overlay.ipv6_gateway for key, overlay in overlays.items()}
    addresses = {}
    ip_commands = ["link set lo up"]
    for number, network in enumerate(plan.networks):
        bridge, internal = by_name.get(
            network.name, ("docker0" if network.name == "bridge" else network.name, False)
        )
        (bridge_info,) = json.loads(node.host.run("ip", "-j", "-4", "addr", "show", "dev", bridge))
        (bridge_address,) = bridge_info["addr_info"]
        # The engine allocates from the start of the subnet, so high addresses are free.
        address = network.address or ".".join((*bridge_address["local"].split(".")[:3], str(250 - task.slot)))
        addresses[network.name] = address
        peer_options = f"name eth{number} mtu {bridge_info['mtu']} netns {process.pid}" + (
            f" address {network.mac}" if network.mac else ""
        )
        port = f"vt{task.slot}x{number}"
        node.host.run(
            "ip",
            "link",
            "add",
            port,
            "mtu",
            str(bridge_info["mtu"]),
            "type",
            "veth",
            "peer",
            *peer_options.split(),
        )
        node.host.run("ip", "link", "set", port, "master", bridge, "up")
        ip_commands += [
            f"addr add {address}/{bridge_address['prefixlen']} dev eth{number}",
            f"link set eth{number} addrgenmode none up",
        ]
        if number == 0 and not internal:
            ip_commands.append(f"route add default via {bridge_address['local']}")
        if network.ipv6:
            ip_commands.append(f"addr add {network.ipv6}/64 dev eth{number} nodad")
            if not internal:
                ip_commands.append(f"route add ::/0 via {gateways[network.name]}")
    batch = node.folder / f"{task.id}.ip"
    batch.write_text("\n".join(ip_commands))
    node.host.run("nsenter", f"--net=/proc/{process.pid}/ns/net", "ip", "-batch", str(batch))
    return ContainerState(
        id=f"{_BARE_PROCESS_PREFIX}{task.name}",
        name=task.name,
        running=True,
        pid=process.pid,
        addresses=addresses,
    )
