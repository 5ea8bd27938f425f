"""Two nodes on a stock Debian exchange data on a plain overlay network, on an encrypted one, and through the
kernel's WireGuard.

The second node is in a network namespace of the virtual machine, with an engine of its own.

Requests go to the API by curl: each start of `shoal` takes an emulated processor seconds.
"""

import json
from typing import Any

from testkit.commands import CommandFailed
from testkit.stock_debian import StockDebian
from testkit.waits import wait_until
from worker.data_plane.plan.object_names import WIREGUARD_DEVICE, tap_name_for, vxlan_name_for

PLAIN, ENCRYPTED, WIREGUARD = "plain", "encrypted", "WireGuard"
MEGABYTES = 10
SOCKET = "/run/shoal/shoal.sock"
_FAR = "/run/far"
_START = f"""
set -e
ip netns add far
ip link add far type veth peer name eth0 netns far
ip address add 192.168.99.1/30 dev far
ip link set far up
ip -n far address add 192.168.99.2/30 dev eth0
ip -n far link set lo up
ip -n far link set eth0 up
ip -n far route add default via 192.168.99.1
nsenter --net=/run/netns/far setsid shoald --host unix://{_FAR}/shoal.sock --data-root /var/lib/far \\
    --exec-root {_FAR} --pidfile {_FAR}/shoald.pid --engine dockerd --hostname far >/var/log/far.log 2>&1 </dev/null &
until [ -S {_FAR}/shoal.sock ]; do sleep 0.2; done
"""
_END = f"""
set -e
kill $(cat {_FAR}/shoald.pid)
while [ -e {_FAR}/shoald.pid ]; do sleep 0.2; done
kill $(cat {_FAR}/engine/dockerd.pid)
ip netns del far
"""
_SERVE = f"mkdir /www; truncate -s {MEGABYTES}M /www/zeros; exec httpd -f -h /www"
_FETCH = (
    "nsenter --target {process} --net curl --silent --show-error --output /dev/null http://{address}/zeros"
)


def ask(debian: StockDebian, method: str, path: str, body: Any = None, *, socket: str = SOCKET) -> Any:
    """Return what the API of a node in the machine answers. Raises CommandFailed if it refuses."""
    command = f"curl --silent --fail-with-body --globoff --unix-socket {socket} --request {method}"
    if body is not None:
        command += f" --json '{json.dumps(body)}'"
    said = debian.run(f"{command} 'http://node{path}'")
    return json.loads(said) if said else None


def join_second_node(debian: StockDebian) -> None:
    debian.run(_START)
    [manager] = ask(debian, "GET", "/info")["Swarm"]["RemoteManagers"]
    token = ask(debian, "GET", "/swarm")["JoinTokens"]["Worker"]
    request = {"RemoteAddrs": [manager["Addr"]], "JoinToken": token}
    try:
        ask(debian, "POST", "/swarm/join", request, socket=f"{_FAR}/shoal.sock")
    except CommandFailed as late:
        if "will continue in the background" not in late.output:
            raise

    def is_ready() -> bool:
        states = {
            node["Description"]["Hostname"]: node["Status"]["State"] for node in ask(debian, "GET", "/nodes")
        }
        return states.get("far") == "ready"

    wait_until(is_ready, what="the second node is in the swarm", seconds=300, every=1)


def remove_second_node(debian: StockDebian) -> None:
    ask(debian, "POST", "/swarm/leave", socket=f"{_FAR}/shoal.sock")
    debian.run(_END)
    ask(debian, "DELETE", "/nodes/far?force=1")


def check_traffic(debian: StockDebian, *ways: str) -> None:
    """Fetch a file from a task on the second node by each way, and check that it came through that way's device."""
    networks = {}
    for way in ways:
        options = {"encrypted": ""} if way == ENCRYPTED else {}
        wanted = {"Name": f"traffic-{way}", "Driver": "overlay", "Options": options}
        networks[way] = ask(debian, "POST", "/networks/create", wanted)["Id"]
    here, there = _tasks(debian, list(networks.values()))
    for way, network in networks.items():
        device = {
            PLAIN: vxlan_name_for(network),
            ENCRYPTED: tap_name_for(network),
            WIREGUARD: WIREGUARD_DEVICE,
        }[way]
        [address] = [
            one["Addresses"][0].partition("/")[0]
            for one in there["NetworksAttachments"]
            if one["Network"]["ID"] == network
        ]
        before = _received(debian, device)
        debian.run(_FETCH.format(process=here["Status"]["ContainerStatus"]["PID"], address=address))
        came = _received(debian, device) - before
        assert came > MEGABYTES << 20, f"only {came} bytes came through {device}"
    ask(debian, "DELETE", "/services/traffic")
    for network in networks.values():
        ask(debian, "DELETE", f"/networks/{network}")


def _tasks(debian: StockDebian, networks: list[str]) -> list[dict[str, Any]]:
    """Start a task on each node that serves zeros on these networks. That of the second node comes last."""
    container = {"Image": "localhost/stock", "Command": ["sh", "-c", _SERVE]}
    service = {
        "Name": "traffic",
        "Labels": {"io.shoal.image-from": "nodes"},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Networks": [{"Target": network} for network in networks],
        },
        "Mode": {"Global": {}},
    }
    ask(debian, "POST", "/services/create", service)
    second = ask(debian, "GET", "/nodes/far")["ID"]

    def both() -> list[dict[str, Any]]:
        found = ask(debian, "GET", '/tasks?filters={"service":["traffic"],"desired-state":["running"]}')
        running = [task for task in found if task["Status"]["State"] == "running"]
        return running if len(running) == 2 else []

    try:
        running = wait_until(both, what="both nodes serve", seconds=300, every=1)
    except TimeoutError:
        print(ask(debian, "GET", '/tasks?filters={"service":["traffic"]}'))
        print(debian.run("grep -v '^ ' /var/log/far.log | tail -n 100"))
        raise
    return sorted(running, key=lambda task: bool(task["NodeID"] == second))


def _received(debian: StockDebian, device: str) -> int:
    """Return the number of bytes that have come through this device."""
    [link] = json.loads(debian.run(f"ip -json -statistics link show dev {device}"))
    return int(link["stats64"]["rx"]["bytes"])
