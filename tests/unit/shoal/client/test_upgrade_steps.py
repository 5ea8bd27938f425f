"""`cluster upgrade` derives or classifies each of the changelog's steps, and names only what a step affects."""

import re
from pathlib import Path

import msgspec
import pytest

from shoal.client.upgrade_steps import (
    STEPS,
    OldCluster,
    Underived,
    find_upgrade_steps,
    format_upgrade_steps,
    parse_service,
)
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL, TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import assert_golden

CHANGELOG = Path(__file__).parents[4] / "CHANGELOG.md"
PINNED = [{"Name": "data", "Home": {"Hostname": "m1"}}]
HELD = {"Details": {"Held": True}}
ROUTES = {"HostNames": {"shop.test": 80}}
NEVER = {"Condition": "none"}
SHOP = {STACK_LABEL: "shop"}
SNAPSHOTS = {"io.shoal.snapshot-every": "1h"}
AUTOLOCK = {"AutoLockManagers": True}
TRAEFIK = {"Labels": {TRAEFIK_LABELS: "true"}}
REMOTE = {"NotCovered": {"media": "stored by a volume driver or on a server", "etc": "mounted read-only"}}


def service(image="app", *mounts, replicas=1, args=(), labels=None, policy=None, running=1, **fields):
    container = {"Image": image, "Mounts": mounts, "Args": args}
    spec = {
        "Name": image,
        "Labels": labels or {},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": container, "RestartPolicy": policy},
    }
    return parse_service({"ID": image, "Spec": spec, "ServiceStatus": {"RunningTasks": running}, **fields})


def mount(target, source="data", sticky="", **fields):
    options = {"VolumeOptions": {"Labels": {STICKY_LABEL: sticky}}} if sticky else {}
    kind = "bind" if source.startswith("/") else "volume"
    return {"Type": kind, "Source": source, "Target": target, **options, **fields}


def cluster(*services, swarm=None, **fields):
    return OldCluster(services, msgspec.convert(swarm or {}, ClusterSpec), **{"volumes": PINNED} | fields)


def guarded(**options):
    web = {"Routes": [{"Host": "wiki.test", "Port": 80}], "Auth": "users"}
    ports = {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8000}]}
    return service("wiki", Shoal={"Web": web, **options}, Endpoint=ports)


MYSQL = "/var/lib/mysql"
CASES = {
    "End releases that are held since 1.5": (
        [cluster(service(UpdateStatus=HELD))],
        [cluster(service(UpdateStatus=HELD, Shoal={"UpdateReserve": True}))],
    ),
    "Label data in temporary directories": (
        [
            cluster(service("app", mount("/tmp/"))),
            cluster(service("redis", mount("/data"), args=("redis-server", "--save", ""))),
        ],
        [
            cluster(service("kafka", mount("/tmp/kafka-logs"))),
            cluster(service("redis", mount("/data"))),
            cluster(service("app", mount("/tmp", sticky="true"))),
            cluster(service("app", mount("/tmp", ReadOnly=True))),
            cluster(service("app", mount("/tmp"), labels={STICKY_LABEL: "false"})),
            cluster(service("app", mount("/tmp"), Shoal={"Stateful": True})),
            cluster(service("app", mount("/tmp"), replicas=2), volumes=[{"Name": "data"}]),
            cluster(service("app", mount("/tmp")), swarm={"Labels": {STICKY_VOLUMES_LABEL: "true"}}),
        ],
    ),
    "Let servers return after a reboot": (
        [
            cluster(service(policy=NEVER, labels=SHOP)),
            cluster(service(policy=NEVER, labels=SHOP | {NO_RESTART_LABEL: "true"}), projects={"shop"}),
        ],
        [
            cluster(service(policy=NEVER, labels=SHOP), projects={"shop"}),
            cluster(service(policy=NEVER, running=0)),
            cluster(service(policy={"Condition": "on-failure"})),
        ],
    ),
    "Check the directories of databases": (
        [
            cluster(service("php", mount(MYSQL), replicas=2)),
            cluster(service("mysql", mount(MYSQL, "/mnt/db"), replicas=2)),
            cluster(service("mysql", mount("/share", "/mnt/db"))),
        ],
        [
            cluster(service("php", mount(MYSQL))),
            cluster(service("php", mount(MYSQL, ReadOnly=True), replicas=2)),
            cluster(service("php", mount(MYSQL, sticky="false"), replicas=2)),
            cluster(service("mysql", mount(MYSQL), replicas=2)),
            cluster(service("mysql", mount(MYSQL, "/mnt/db{{.Task.Slot}}"), replicas=2)),
            cluster(service("mysql", mount("/share", "/mnt/db"), args=("--datadir=/share",))),
        ],
    ),
    "Encrypt scheduled snapshots": (
        [cluster(swarm={"Labels": SNAPSHOTS, "EncryptionConfig": AUTOLOCK})],
        [
            cluster(swarm={"Labels": SNAPSHOTS}),
            cluster(
                swarm={"Labels": SNAPSHOTS | {"io.shoal.snapshot-key": "age1"}, "EncryptionConfig": AUTOLOCK}
            ),
        ],
    ),
    "Check a replaced Traefik": (
        [
            cluster(service("traefik", replicas=0), swarm=TRAEFIK),
            cluster(service(Shoal=ROUTES), swarm=TRAEFIK),
        ],
        [cluster(service("traefik", replicas=0)), cluster(service("traefik"), swarm=TRAEFIK)],
    ),
    "Check ports that bypass access rules": ([cluster(guarded())], [cluster(guarded()._replace(ports=()))]),
    "Check the default log driver": (
        [cluster(swarm={"TaskDefaults": {"LogDriver": {"Name": "syslog"}}})],
        [cluster(swarm={"TaskDefaults": {"LogDriver": {}}})],
    ),
    "Export databases that have no volume": (
        [cluster(service("valkey", args=("--appendonly", "yes")))],
        [cluster(service("valkey")), cluster(service("mysql", mount(MYSQL)))],
    ),
    "Check cluster backups": (
        [
            cluster(backups=REMOTE | {"Enabled": True}),
            cluster(backups={"Enabled": True, "NotCovered": {"logs": "separate volume on each node"}}),
        ],
        [cluster(backups=REMOTE)],
    ),
    "Keep HTTP/2 where a site needs it": ([cluster(service(Shoal=ROUTES))], [cluster(service())]),
    "Turn off visits that have side effects": (
        [cluster(service(Shoal=ROUTES, labels=SHOP))],
        [cluster(service(Shoal=ROUTES))],
    ),
    "Give teams their local images": (
        [cluster(teams=[{"Name": "shop", "Stacks": ["shop"]}])],
        [cluster(teams=[{"Name": "guests", "Stacks": []}])],
    ),
    "Tell the members of SSO groups": (
        [cluster(teams=[{"Name": "shop", "Members": {"group:developers": "deploy", "ann": "lead"}}])],
        [cluster(teams=[{"Name": "shop", "Members": {"ann": "lead"}}])],
    ),
}
"""By step, clusters to which it applies, and similar ones to which it doesn't."""


def test_each_step_of_the_changelog_is_derived_or_classified():
    entry = CHANGELOG.read_text().partition("\n## 3.0.0")[2]
    section = entry.partition("### Upgrade steps")[2].partition("\n### ")[0]
    listed, phase = [], ""
    for heading, number, text in re.findall(r"^(?:(\w[\w ]+):$|(\d+)\. (.*))", section, re.MULTILINE):
        phase = heading or phase
        if number:
            title = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", text.split("**")[1]).rstrip(".:")
            listed.append((int(number), phase, title))
    assert listed == [(number, step.phase, step.title) for number, step in enumerate(STEPS, 1)]


@pytest.mark.parametrize("step", [step for step in STEPS if not isinstance(step.find, Underived)])
def test_a_step_is_found_only_where_it_applies(step):
    affected, others = CASES[step.title]
    assert [step in find_upgrade_steps(each) for each in affected] == [True] * len(affected)
    assert [step in find_upgrade_steps(each) for each in others] == [False] * len(others)


def test_an_ordinary_cluster_gets_only_the_steps_that_cannot_be_derived():
    found = find_upgrade_steps(cluster(service(), service("mysql", mount(MYSQL))))
    ((_, line),) = format_upgrade_steps(found)
    assert "CHANGELOG.md" in line


def test_the_wording():
    found = {
        step: [finding for each in CASES[step.title][0] for finding in find_upgrade_steps(each)[step]]
        for step in STEPS
        if step.title in CASES
    }
    text = "".join(f"{' ' * indent}{line}\n" for indent, line in format_upgrade_steps(found))
    assert_golden("upgrade_steps", text)
