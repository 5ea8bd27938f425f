"""Completes the old swarm's macvlan networks. Performs no I/O.

Swarm knows neither their subnets nor their tasks' addresses, because each engine assigns those by itself.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from node_agent.host_tools.adoption.container_records import TASK_LABEL
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from shoal_common.api.network.lan import LAN_DRIVER

TaskAddresses = Mapping[str, Mapping[str, str]]
"""Task ID -> network ID -> address in CIDR notation."""


def with_config(network: Json, local_networks: Sequence[Json]) -> Json:
    """Add the settings of this manager's config-only network, as `network create --config-from` does."""
    name = (network.get("ConfigFrom") or {}).get("Network")
    config = next((each for each in local_networks if each["Name"] == name and each.get("ConfigOnly")), None)
    return network if config is None else {**network, "IPAM": config["IPAM"], "Options": config["Options"]}


def find_task_addresses(containers: Sequence[Json], networks: Sequence[Json]) -> TaskAddresses:
    """Return the addresses of an engine's tasks on macvlan networks."""
    lans = {network["Id"] for network in networks if network["Driver"] == LAN_DRIVER}
    found: dict[str, dict[str, str]] = {}
    for container in containers:
        task_id = (container["Labels"] or {}).get(TASK_LABEL)
        for endpoint in (container["NetworkSettings"]["Networks"] or {}).values():
            if task_id and endpoint.get("NetworkID") in lans and endpoint.get("IPAddress"):
                address = f"{endpoint['IPAddress']}/{endpoint['IPPrefixLen']}"
                found.setdefault(task_id, {})[endpoint["NetworkID"]] = address
    return found


def with_task_addresses(old: OldSwarm, by_host: Iterable[TaskAddresses]) -> OldSwarm:
    """Add the addresses that the hosts have reported to the tasks."""
    known = {task_id: addresses for each in by_host for task_id, addresses in each.items()}

    def complete(task: Json) -> Json:
        addresses = known[task["ID"]]
        attachments = [
            {**each, "Addresses": [addresses[key]]} if (key := each["Network"]["ID"]) in addresses else each
            for each in task.get("NetworksAttachments") or ()
        ]
        return {**task, "NetworksAttachments": attachments}

    return replace(old, tasks=[complete(task) if task["ID"] in known else task for task in old.tasks])


def iter_lan_tasks(old: OldSwarm) -> Iterator[tuple[Json, Json, str]]:
    """Yield each started task on a macvlan network, with that network and its address there, if known."""
    lans = {network["Id"]: network for network in old.networks if network["Driver"] == LAN_DRIVER}
    for task in old.tasks:
        for attachment in task.get("NetworksAttachments") or ():
            network = lans.get(attachment["Network"]["ID"])
            if network is not None and task["Status"]["State"] in ("starting", "running"):
                yield task, network, (attachment.get("Addresses") or [""])[0]
