"""Fake API list responses for a swarm with any number of nodes and tasks.

Used to test the console against clusters too large to start in a test. `scripted_daemon` serves this data.
"""

import datetime
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

Json = dict[str, Any]
LISTS = ("nodes", "services", "tasks", "networks", "secrets", "configs")
GIB = 1 << 30
LARGE_SERVICE_NAMES = (
    *(
        "report",
        "price",
        "api",
        "edge",
        "img",
        "rates",
        "video",
        "tax",
        "cache",
        "index",
        "pay",
        "chat",
        "push",
        "cron",
        "mail",
    ),
    *(
        "billing",
        "sync",
        "thumbs",
        "proxy",
        "queue",
        "front",
        "track",
        "stock",
        "session",
        "feed",
        "token",
        "score",
        "search",
    ),
    *("rank", "auth", "geo", "cart", "match", "ship", "web", "audit"),
)
"""Service names for the large swarm, in descending order of size."""


class FakeApiData:
    """API objects keyed by kind and ID, and the store index."""

    def __init__(self, *, now: float) -> None:
        self.now, self.index = now, 100
        self.objects: dict[str, dict[str, Json]] = {kind: {} for kind in LISTS}
        self.troubles: list[Json] = []
        self._count = itertools.count(1)

    def add(self, kind: str, row: Json) -> Json:
        """Add an object, with defaults for its ID, version and timestamps."""
        number = next(self._count)
        metadata = {
            "ID": f"{kind[:2]}{number:023x}",
            "Version": {"Index": self.index},
            "CreatedAt": self.ago(90000 - number),
        }
        row = {**metadata, "UpdatedAt": self.ago(7200), **row}
        self.objects[kind][row["ID"]] = row
        return row

    def ago(self, seconds: float) -> str:
        """Return the RFC 3339 timestamp `seconds` before `now`."""
        return _format_time(self.now - seconds)

    def node(
        self,
        name: str,
        *,
        cpus: float = 16,
        memory: float = 64,
        manager: bool = False,
        leader: bool = False,
        **overrides: Any,
    ) -> Json:
        """Add a node. `overrides`: availability, state, away (seconds since the node went down)."""
        role = {"Leader": leader, "Reachability": "reachable", "Addr": "10.0.0.1:2377"}
        return self.add(
            "nodes",
            {
                "UpdatedAt": self.ago(overrides.get("away", 7200)),
                "Spec": {
                    "Role": "manager" if manager else "worker",
                    "Availability": overrides.get("availability", "active"),
                    "Labels": {},
                },
                "Description": {
                    "Hostname": name,
                    "Resources": {"NanoCPUs": int(cpus * 1e9), "MemoryBytes": int(memory * GIB)},
                },
                "Status": {"State": overrides.get("state", "ready"), "Addr": "10.0.0.1"},
                **({"ManagerStatus": role} if manager else {}),
            },
        )

    def service(
        self, name: str, replicas: int | None, *, image: str = "", ports: Sequence[int] = (), **overrides: Any
    ) -> Json:
        """Add a service, in global mode if `replicas` is None.

        `overrides`: cpus and memory (GiB) reservations, and top-level fields of the service object.
        """
        reserved = {
            "NanoCPUs": int(overrides.pop("cpus", 0.5) * 1e9),
            "MemoryBytes": int(overrides.pop("memory", 1.5) * GIB),
        }
        container = {"Image": image or f"{name}:1.0"}
        mode = {"Global": {}} if replicas is None else {"Replicated": {"Replicas": replicas}}
        stack, _, rest = name.partition("_")
        spec = {
            "Name": name,
            "Labels": {"com.docker.stack.namespace": stack} if rest else {},
            "TaskTemplate": {"ContainerSpec": container, "Resources": {"Reservations": reserved}},
            "Mode": mode,
        }
        published = [
            {"Protocol": "tcp", "TargetPort": port, "PublishedPort": port, "PublishMode": "ingress"}
            for port in ports
        ]
        return self.add("services", {"Spec": spec, "Endpoint": {"Ports": published}, **overrides})

    def task(
        self,
        service: Json,
        node: Json | None,
        slot: int = 0,
        *,
        state: str = "running",
        since: float = 7200,
        **overrides: Any,
    ) -> Json:
        """Add a task. `overrides`: desired, ready, reason, exit, spec."""
        status = {"State": state, "Timestamp": self.ago(since), "Err": overrides.get("reason", "")}
        status["ContainerStatus"] = {"ExitCode": overrides.get("exit", 0)}
        return self.add(
            "tasks",
            {
                "ServiceID": service["ID"],
                "Status": status,
                "DesiredState": overrides.get("desired", "running"),
                "Shoal": {
                    "Ready": overrides.get("ready", state == "running"),
                    "SpecVersion": overrides.get("spec", 7),
                },
                **({"NodeID": node["ID"]} if node else {}),
                **({"Slot": slot} if slot else {}),
            },
        )

    def network(self, name: str, subnet: str, *services: Json, addresses: int = 2, **overrides: Any) -> Json:
        """Add a network and attach `services` to it. `overrides`: top-level fields of the network object."""
        defaults = {
            "Name": name,
            "Scope": "swarm",
            "Driver": "overlay",
            "IPAM": {"Config": [{"Subnet": subnet}]},
            "Ingress": False,
        }
        row = self.add(
            "networks", {**defaults, "Shoal": {"Addresses": {"InUse": addresses, "Usable": 253}}, **overrides}
        )
        row["Id"] = row["ID"]
        for service in services:
            service["Spec"]["TaskTemplate"].setdefault("Networks", []).append({"Target": row["ID"]})
        return row

    def file(self, kind: str, name: str, *services: Json) -> Json:
        """Add a `secret` or `config` and reference it from `services`."""
        row = self.add(f"{kind}s", {"Spec": {"Name": name, "Labels": {}}})
        for service in services:
            reference = {f"{kind.title()}ID": row["ID"], f"{kind.title()}Name": name, "File": {"Name": name}}
            service["Spec"]["TaskTemplate"]["ContainerSpec"].setdefault(f"{kind.title()}s", []).append(
                reference
            )
        return row

    def add_problem(
        self,
        subject: Json,
        title: str,
        remediation: str,
        *,
        reason: str = "",
        meanwhile: str = "",
        command: str = "",
        code: str = "roll_back_service",
        body: Json | None = None,
    ) -> None:
        """Add a problem. If `command` is empty, its remediation is a POST request with `body`."""
        kind = "node" if "Description" in subject else "service"
        path = f"/{kind}s/{subject['ID']}/update?version={self.index}"
        action = (
            {"Command": command}
            if command
            else {"Request": {"Method": "POST", "Path": path, "Body": body or {}}}
        )
        problem = {
            "Kind": kind,
            "IDs": [subject["ID"]],
            "Title": title,
            "Reason": reason,
            "Meanwhile": meanwhile,
        }
        self.troubles.append(
            {**problem, "Cure": {"Code": code, "Details": {}, "Text": remediation, **action}}
        )


def _format_time(timestamp: float) -> str:
    return datetime.datetime.fromtimestamp(timestamp, datetime.UTC).isoformat().replace("+00:00", "Z")


def busy_day(service: str, *, now: float) -> Json:
    """Return the API's 24-hour usage history for a service or node.

    Includes an update of `service`, a failure spike and a 30-minute gap in the metrics.
    """
    step, steps = 300, range(288)
    start = now // step * step - (len(steps) - 1) * step
    curve = [
        None if 60 < index < 67 else 0.8 + 0.5 * math.sin(index / 40) + index % 7 / 20 for index in steps
    ]

    def column(value: float) -> list[int | None]:
        return [None if level is None else round(level * value) for level in curve]

    return {
        "StepSeconds": step,
        "Begin": _format_time(start),
        "NanoCPUs": column(1e9),
        "MemoryBytes": column(1.5 * GIB),
        "Tasks": [None if level is None else 5 for level in curve],
        "Failures": [None if level is None else 3 * (index == 171) for index, level in enumerate(curve)],
        "Changes": [{"At": _format_time(start + 170 * step), "ServiceID": service, "Version": {"Index": 8}}],
    }


def shop(*, now: float, well: bool = False) -> FakeApiData:
    """Return a swarm of five nodes and twenty tasks.

    Unless `well` is set, one service is failing, one is updating, one node is drained and one is down.
    """
    swarm = FakeApiData(now=now)
    m1, m2, m3 = (
        swarm.node(f"m{index}", manager=True, leader=index == 1, cpus=8, memory=32) for index in (1, 2, 3)
    )
    down: Json = {} if well else {"state": "down", "away": 48}
    w1 = swarm.node("w1", **down)
    w2 = swarm.node("w2", availability="active" if well else "drain")
    update = (
        {}
        if well
        else {
            "UpdateStatus": {
                "State": "updating",
                "StartedAt": swarm.ago(60),
                "Message": "update in progress",
                "Code": "updating",
            },
            "Shoal": {"SpecVersions": [8]},
        }
    )
    web = swarm.service("web", 5, image="nginx:1.27", ports=(80, 443), **update)
    front = swarm.service("shop_front", 3 - well, ports=(8443,))
    pay = swarm.service("shop_pay", 2, image="pay:2.4")
    database = swarm.service("shop_db", 1)
    cache, search = swarm.service("cache", 2), swarm.service("search", 2)
    mail = swarm.service("mail", 1, ports=(25,))
    metrics = swarm.service("metrics", None, ports=(9000,), cpus=0.1, memory=0.5)
    _add_networks_and_files(
        swarm, {service["Spec"]["Name"]: service for service in swarm.objects["services"].values()}
    )
    for node in (m1, m2, m3, w1, w2):
        swarm.task(metrics, node, since=86400 * 3)
    if well:
        spec = web["Spec"]
        web["PreviousSpec"] = {**spec, "Mode": {"Replicated": {"Replicas": 4}}}
        placements = [
            (web, 1, m1),
            (web, 2, m2),
            (web, 3, m3),
            (web, 4, w1),
            (web, 5, w2),
            (front, 1, w1),
            (front, 2, m1),
            (pay, 1, m2),
        ]
        placements += [
            (pay, 2, w2),
            (cache, 1, m2),
            (cache, 2, w2),
            (search, 1, m3),
            (search, 2, w1),
            (database, 1, w1),
            (mail, 1, w2),
        ]
        for service, slot, node in placements:
            swarm.task(service, node, slot, since=7000 if slot == 5 else 86400 * 3 + slot * 900)
        return swarm
    for spec, image in zip((web, pay), ("nginx:1.26", "pay:2.3"), strict=True):
        container = {**spec["Spec"]["TaskTemplate"], "ContainerSpec": {"Image": image}}
        spec["PreviousSpec"] = {**spec["Spec"], "TaskTemplate": container}
    for slot, node in enumerate((m1, m2, m3, m3, w2), 1):
        swarm.task(
            web,
            node,
            slot,
            spec=8 if slot < 4 else 7,
            state="starting" if slot == 3 else "running",
            since=50 - slot * 10,
        )
    swarm.task(front, m1, 1)
    swarm.task(front, m1, 2)
    swarm.task(front, w2, 3, desired="shutdown")
    for attempt in range(4):
        swarm.task(
            pay,
            m2,
            1,
            state="failed",
            desired="shutdown",
            since=20 + attempt * 30,
            exit=1,
            reason="no route to db:5432",
        )
    swarm.task(
        pay,
        m2,
        1,
        state="ready",
        desired="ready",
        since=4,
        reason="backoff after 4 consecutive early failures",
    )
    swarm.task(pay, m3, 2)
    swarm.task(database, w1, 1)
    swarm.task(cache, m2, 1)
    swarm.task(cache, w2, 2, desired="shutdown")
    swarm.task(mail, m2, 1)
    swarm.task(search, m3, 1)
    pending_reason = "no suitable node (scheduling constraints not satisfied on 4 nodes)"
    swarm.task(search, None, 2, state="pending", since=45, reason=pending_reason)
    _add_shop_problems(swarm, w1, pay, search)
    return swarm


def _add_networks_and_files(swarm: FakeApiData, services: Mapping[str, Json]) -> None:
    swarm.network("ingress", "10.0.0.0/24", Ingress=True)
    swarm.network(
        "shop_default",
        "10.0.1.0/24",
        services["shop_front"],
        services["shop_pay"],
        services["shop_db"],
        addresses=14,
    )
    swarm.network(
        "tools",
        "10.0.2.0/24",
        services["metrics"],
        services["mail"],
        addresses=9,
        Attachable=True,
        Options={"encrypted": ""},
    )
    swarm.network("left-over", "10.0.3.0/24", Internal=True)
    swarm.file("secret", "shop_db-password", services["shop_db"], services["shop_pay"])
    swarm.file("secret", "tls.key", services["web"], services["shop_front"])
    swarm.file("config", "nginx.conf", services["web"])
    swarm.file("config", "nginx.conf.old")


def _add_shop_problems(swarm: FakeApiData, w1: Json, pay: Json, search: Json) -> None:
    remediation = "Restart the node, or remove it from the swarm permanently"
    swarm.add_problem(
        w1,
        "w1 is down",
        remediation,
        meanwhile="2 of 3 tasks have been replaced on other nodes",
        command="shoal node rm --force w1",
        code="remove_node",
    )
    reason = "failed with exit code 1: no route to db:5432"
    swarm.add_problem(
        pay,
        "shop_pay.1 is failing repeatedly",
        "Roll back to pay:2.3",
        reason=reason,
        meanwhile="on m2; retrying in 40 s",
    )
    reason = "constraint: node.labels.disk==ssd is not met on m1, m2, m3 and w2"
    unconstrained_spec = {**search["Spec"], "TaskTemplate": {**search["Spec"]["TaskTemplate"]}}
    search["Spec"]["TaskTemplate"]["Placement"] = {"Constraints": ["node.labels.disk==ssd"]}
    swarm.add_problem(
        search,
        "search.2 is pending",
        "Allow search.2 to run on any node",
        reason=reason,
        code="remove_constraints",
        body=unconstrained_spec,
    )
    swarm.troubles[-1]["Cure"]["Details"] = {"Labels": ["disk=ssd"]}


def large(*, now: float, nodes: int = 100, tasks: int = 5000, well: bool = False) -> FakeApiData:
    """Return a swarm with the given number of nodes and tasks.

    Unless `well` is set, five tasks are failing, one node is down, one is drained and one service is
    updating.
    """
    swarm = FakeApiData(now=now)
    managers = min(5, nodes)
    hosts = [
        swarm.node(f"m{index:02}", manager=True, leader=index == 2, cpus=64, memory=256)
        for index in range(1, managers + 1)
    ]
    node_overrides: dict[int, Json] = (
        {} if well else {33: {"availability": "drain"}, 58: {"state": "down", "away": 48}}
    )
    hosts += [
        swarm.node(f"n{index:02}", cpus=64, memory=256, **node_overrides.get(index, {}))
        for index in range(1, nodes - managers + 1)
    ]
    counts = list(_split_descending(tasks, len(LARGE_SERVICE_NAMES)))
    services = [
        swarm.service(name, count, cpus=0.6, memory=2)
        for name, count in zip(LARGE_SERVICE_NAMES, counts, strict=True)
    ]
    for index, port in enumerate((8443, 80, 5222, 25, 1935, 9000, 7000)):
        services[index * 3 + 1]["Endpoint"]["Ports"] = [
            {"PublishedPort": port, "TargetPort": port, "Protocol": "tcp"}
        ]
    if not well:
        pay = next(service for service in services if service["Spec"]["Name"] == "pay")
        for down_node in (host for host in hosts if host["Status"]["State"] == "down"):
            remediation = "Restart the node, or remove it from the swarm permanently"
            swarm.add_problem(
                down_node,
                "n58 is down",
                remediation,
                meanwhile="50 of 50 tasks have been replaced on other nodes",
                command="shoal node rm --force n58",
                code="remove_node",
            )
        reason = "failed with exit code 1: no route to ledger:5432"
        swarm.add_problem(
            pay, "5 of 147 tasks of pay are failing repeatedly", "Roll back to pay:2.3", reason=reason
        )
    position = 0
    for service, count in zip(services, counts, strict=True):
        for slot in range(1, count + 1):
            node = hosts[position % len(hosts)]
            swarm.task(
                service,
                node,
                slot,
                **({} if well else _unhealthy_task_options(service, node, slot, position)),
            )
            position += 1
    return swarm


def _unhealthy_task_options(service: Json, node: Json, slot: int, position: int) -> Json:
    name = service["Spec"]["Name"]
    if node["Spec"]["Availability"] == "drain" and position % 5 < 3:
        return {"desired": "shutdown"}
    if name == "pay" and slot % 30 == 5:
        return {"state": "failed", "exit": 1, "reason": "no route to ledger:5432", "since": 20}
    if name == "api" and slot % 25 in (1, 2):
        return {"state": "starting" if slot % 2 else "running", "ready": False, "since": 3}
    return {}


def _split_descending(total: int, parts: int) -> Iterable[int]:
    """Split `total` into `parts` decreasing integers."""
    weights = [1 / (index + 4) for index in range(parts)]
    shares = [int(total * weight / sum(weights)) for weight in weights]
    shares[0] += total - sum(shares)
    return shares
