"""Directs a bridge's frames for a stateful replica to the task that owns the replica's address.

A replica's MAC address moves with its IP address, but bridges learn MAC addresses from traffic:

- A node that receives a replica has learned its MAC address on the tunnel port, and relearns it there if the
  previous task still sends. A sticky FDB entry pins the address to the new task's port.
- A task that was replaced while its node was unreachable keeps answering local clients until it stops. Its
  port is set down.

Both settings disappear with the task's veth, so they need no cleanup. Blocking; runs on the worker thread.
"""

import logging
from collections.abc import Mapping
from contextlib import closing

from shoal_common.api.ids import Id
from shoal_common.kernel.netlink import Netlink, NetlinkRequest
from shoal_common.kernel.netns import get_netns_path, read_netns_inode
from shoal_common.kernel.rtnetlink import (
    list_ipv4_addresses,
    list_links,
    pin_bridge_mac,
    set_link,
    set_link_down,
    unpin_bridge_mac,
)
from worker.data_plane.plan.object_names import derive_mac

log = logging.getLogger(__name__)


class ReplicaPorts:
    """Reconciles the bridge ports of local stateful replicas, skipping those that have not changed."""

    def __init__(self, netlink: Netlink) -> None:
        self._netlink = netlink
        self._applied: dict[Id, tuple[int, Mapping[str, bool]]] = {}
        """The namespace inode and address ownership that each task's ports were configured for."""

    def apply(
        self,
        desired: Mapping[Id, Mapping[str, bool]],
        namespaces: Mapping[Id, tuple[int, int]],
        *,
        recheck: bool,
    ) -> None:
        """Configure the ports of the tasks in `desired`. See `KernelPlan.replica_addresses`."""
        before, self._applied = self._applied, {}
        for task_id, addresses in desired.items():
            pid, namespace = namespaces[task_id]
            try:
                if recheck or before.get(task_id) != (namespace, addresses):
                    self._configure(pid, namespace, addresses)
            except OSError as error:
                if _is_running(pid, namespace):
                    log.warning("data plane: cannot configure the bridge port of task %s: %s", task_id, error)
            else:
                self._applied[task_id] = namespace, addresses

    def _configure(self, pid: int, namespace: int, addresses: Mapping[str, bool]) -> None:
        if not _is_running(pid, namespace):
            return
        with closing(Netlink(namespace=get_netns_path(pid))) as sandbox:
            veths = {link.index: link for link in list_links(sandbox).values() if link.kind == "veth"}
            assigned = list_ipv4_addresses(sandbox)
        host_peers = {link.index: link.peer for link in list_links(self._netlink).values()}
        requests: list[NetlinkRequest] = []
        for index, address, _ in assigned:
            # Interface indexes are per namespace, so check the peer index in both directions.
            if address not in addresses or index not in veths or host_peers.get(veths[index].peer) != index:
                continue
            port, mac = veths[index].peer, derive_mac(address)
            if addresses[address]:
                requests += (set_link(port), pin_bridge_mac(port, mac))
            else:
                requests += (unpin_bridge_mac(port, mac), set_link_down(port))
        self._netlink.execute(*requests)


def _is_running(pid: int, namespace: int) -> bool:
    return read_netns_inode(get_netns_path(pid)) == namespace
