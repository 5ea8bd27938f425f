"""Each option of the option table takes effect as the plan says, on a service and on a job."""

from asyncio import sleep

import msgspec
import pytest
from msgspec.structs import replace

from manager.queries.availability.readiness_checks import has_trial
from shoal.client.services.extensions import parse_stack_extensions
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.steps import compute_steps
from shoal_common.api.commands import CreateNetwork, CreateSecret
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.service_options import Effect, iter_effects
from shoal_common.api.specs import DiscreteResource, GenericResource, NetworkSpec, SecretSpec, ServiceSpec
from stack_specs.options.service_options import BLKIO_OPTIONS, KEYS
from testkit.certificates import self_signed
from tests.unit.manager.deployments.rig import service, with_rig
from tests.unit.manager.deployments.test_readiness_changes import report_trial
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import stack_manifest

EFFECTS = {name: effect for name, _, effect in iter_effects()}
CHECK = {
    "test": ["CMD", "up"],
    "cmd": "up",
    "http": "80/up",
    "tcp": 80,
    "host": "a.test",
    "interval": "7s",
    "timeout": "1s",
    "retries": 5,
}
SAMPLES = {
    "true": "update-reserve update-no-reserve web-open-port "
    "endpoint-prefer-local files-in-place stateful ordered-start web.sticky web.compress web.plain "
    "web.strip-prefix web-http2 oom-kill-disable privileged",
    "off": "web-visit",
    "1": "rebalance update-canary max-unavailable schedule.keep cpuset-cpus cpuset-mems memory-swappiness",
    "1000": "blkio-weight cpu-period cpu-quota cpu-rt-period cpu-rt-runtime cpu-shares",
    "90s": "drain-timeout restart-backoff update-promote-after update-progress-deadline schedule.deadline",
    "9%": "update-max-error-rate web-error-threshold",
    "64m": "memory-reservation memory-swap shm-size",
    "host": "cgroupns ipc pid userns uts",
    "name": "volume-move-cmd backup-cmd restore-cmd post-start pre-stop cgroup-parent domainname runtime",
    "/dev/sda:100": "blkio-weight-device device-read-bps device-read-iops device-write-bps device-write-iops",
    "size=1G": "annotation storage-opt",
    "@weekly": "backup-schedule schedule.cron",
    "shop_db": "depends-on companion-of",
}
VALUES = {
    **{name: value for value, names in SAMPLES.items() for name in names.split()},
    **{f"{check}.{name}": value for check in ("readiness", "primary") for name, value in CHECK.items()},
    "devices": "/dev/kvm",
    "gpus": 1,
    "egress": [],
    "on-disconnect": "stop",
    "endpoint-affinity": "client-ip",
    "network-ip": "lan=10.9.0.9",
    "publish-on": "8080/tcp=127.0.0.1",
    "publish-primary": "8080",
    "image-from": "nodes",
    "auto-update": "digest",
    "keep-logs": "2d",
    "secret-env": "USERS=users",
    "sticky-paths": "/srv/app",
    "backup-keep": "7d",
    "pre-start": [{"image": "exit", "command": "migrate"}],
    "autoscale": "min=1,max=2,cpu=70%",
    "schedule.timezone": "Asia/Tokyo",
    "schedule.overlap": "queue",
    "web.routes": "b.test=80",
    "web.auth": "users",
    "web.login": "shop_db=80/verify",
    "web.headers": "A=b",
    "web.allow": "10.0.0.0/8",
    "web.cert": "pem",
    "web.rate-limit": "5/s",
    "web.log": "all",
    "device-cgroup-rule": "c 1:3 r",
    "mac-address": "92:d0:c6:0a:29:33",
    "security-opt": "no-new-privileges",
}
BACKUP = {"backup-cmd": "dump", "restore-cmd": "load"}
PREREQUISITES = {
    **{
        f"{check}.{name}": {f"{check}.http": "80/"}
        for check in ("readiness", "primary")
        for name in ("host", "interval", "timeout", "retries")
    },
    **{name: {"web.routes": "a.test=80"} for name in EFFECTS if name.startswith("web")},
    **{name: {"schedule.cron": "@yearly"} for name in EFFECTS if name.startswith("schedule.")},
    "ordered-start": {"stateful": True},
    "publish-primary": {"primary.tcp": 80},
    "backup-cmd": BACKUP,
    "restore-cmd": BACKUP,
}
SERVICE_KEYS = {
    **{
        name: {"volumes": ["data:/data"]}
        for name in (*BACKUP, "backup-schedule", "backup-keep", "volume-move-cmd")
    },
    "publish-on": {"ports": ["8080:80"]},
    "publish-primary": {"ports": ["8080:80"]},
    "sticky-paths": {"volumes": ["/srv/app:/data"]},
    "network-ip": {"networks": ["lan"]},
}
REJECTED = {
    "replicated": "schedule",
    "replicated-job": "publish-primary primary stateful ordered-start pre-start auto-update "
    "autoscale update-canary companion-of max-unavailable mac-address",
}
"""Options that don't apply to a mode, and must be rejected."""


def render(name, mode, options):
    """Return the requests of a stack file whose service has the options."""
    keys = {option: key for key, option in KEYS.items()}
    keys |= {option: f"blkio_config.{key}" for key, option in BLKIO_OPTIONS.items()}
    nested = {}
    for option, value in options.items():
        key, _, part = keys.get(option, option.replace("-", "_")).partition(".")
        nested[key] = {**nested.get(key, {}), part: value} if part else value
    resources = {"limits": {"memory": "1g"}, "reservations": {"cpus": "0.1"} if name == "autoscale" else {}}
    web = {
        "image": "exit" if "job" in mode else "v1",
        "deploy": {"mode": mode, "resources": resources},
        **SERVICE_KEYS.get(name, {}),
    }
    file = {"services": {"web": web}, "volumes": {"data": {}}, "networks": {"lan": {"external": True}}}
    requests = stack_manifest(msgspec.json.encode(file).decode()).objects
    (request,) = requests.services
    request.body["TaskTemplate"]["ContainerSpec"]["Image"] = web["image"]  # without the default tag
    if name == "secret-env":
        secret = {"SecretID": "secret", "SecretName": "users", "File": {"Name": "users"}}
        request.body["TaskTemplate"]["ContainerSpec"]["Secrets"] = [secret]
    if "networks" not in web:
        del request.body["TaskTemplate"]["Networks"]
    return replace(requests, networks=(), services=(replace(request, extensions=nested),))


async def deploy(rig, requests):
    """Deploy until the deployment ends, and return the IDs of the service's tasks."""
    (request,) = requests.services
    options = msgspec.convert(parse_stack_extensions(request.extensions, "web"), Extensions)
    await rig.deploy((msgspec.convert(request.body, ServiceSpec), options))
    if has_trial(rig.get("web")):
        await report_trial(rig, options.readiness)
    await sleep(12)
    assert rig.deployment.state == "successful", rig.progress("web").message
    return set(rig.snapshot.tasks_of(rig.get("web").id))


async def create_dependencies(rig, name):
    ingress = NetworkSpec(name="ingress", driver="overlay", ingress=True)
    await rig.execute(CreateNetwork(id="ingress", spec=ingress))
    if name == "network-ip":
        lan = {"Name": "lan", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.9.0.0/24"}]}}
        await rig.execute(CreateNetwork(id="lan", spec=msgspec.convert(lan, NetworkSpec)))
    elif name in ("web.auth", "web.cert"):
        data = b"ann:secret" if name == "web.auth" else self_signed("a.test", "a.test")
        await rig.execute(CreateSecret(id="secret", spec=SecretSpec(name=VALUES[name], data=data)))
    elif name == "secret-env":
        await rig.execute(CreateSecret(id="secret", spec=SecretSpec(name="users", data=b"ann")))
    elif name in ("autoscale", "gpus"):
        gpus = (GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=2)),)
        for node in rig.snapshot.nodes.values():
            resources = replace(node.description.resources, nano_cpus=10**9, generic_resources=gpus)
            await rig.put(node, description=replace(node.description, resources=resources))
    elif "shop_db" in str(VALUES[name]):
        await rig.deploy(service("db"))


@pytest.mark.slow
@pytest.mark.parametrize("case", [f"{name} {mode}" for name in EFFECTS for mode in REJECTED])
@with_rig
async def test_change_does_what_the_plan_says(rig, case):
    name, mode = case.split()
    await create_dependencies(rig, name)
    base = PREREQUISITES.get(name, {})
    before, after = render(name, mode, base), render(name, mode, {**base, name: VALUES[name]})
    if name.partition(".")[0] in REJECTED[mode].split():
        with pytest.raises(InvalidArgument):
            await deploy(rig, after)
        return
    tasks, live = await deploy(rig, before), rig.get("web")
    options = msgspec.to_builtins(live.extensions) | ({"Runs": {}} if live.runs else {})
    deployed = {"Spec": before.services[0].body, "Shoal": options, "ServiceStatus": {"DesiredTasks": 1}}
    existing = ExistingStack(
        services={"shop_web": deployed}, networks={}, secrets={}, configs={}, network_names={}
    )
    (step,) = compute_steps(after, existing, prune=False)

    created = await deploy(rig, after) - tasks
    assert (step.action, step.restart_count) == ("update", len(created))
    reruns_job = case == "publish-on replicated-job"  # the address is part of the spec
    assert bool(created) == (reruns_job or EFFECTS[name] in (Effect.NEW_TASKS, Effect.RERUN_HOOKS))
    assert bool(step.note) == (EFFECTS[name] in (Effect.ACCESS, Effect.NEXT_TASK))
    assert (rig.get("web.pre-start") is not None) == (EFFECTS[name] is Effect.RERUN_HOOKS)
    assert rig.get("web").extensions != live.extensions
    assert await deploy(rig, after) <= tasks | created
