"""Each of Shoal's service options means the same as a flag, as a label, and as a key of a stack file, however
YAML has its value.
"""

import base64
import importlib
import json
import re
from pkgutil import walk_packages
from typing import Any

import msgspec
import pytest

from node_agent.docker_api.resources.extensions import EXTENSION_LABEL_PREFIX, parse_extension_labels
from shoal.client.flags.parser import parse_args
from shoal.client.flags.service import CREATE
from shoal.client.services import extensions
from shoal_common import api
from shoal_common.api.labels import misplaced_label_hint
from shoal_common.api.services import service_options as rows
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.service_options import ValueSyntax
from stack_specs.options.service_options import KEYS, LABELS
from tests.unit.stack_specs.stack_files import planned

STACK = "services:\n  db: {image: x}\n  job: {image: x}\n  web:\n    image: x\n    x-shoal:\n      "

# label -> flags, and what a stack file may have: the key with each spelling of its value
SAME: list[tuple[dict[str, str], list[str], list[str]]] = [
    (
        {"drain-timeout": "5s"},
        ["--drain-timeout=5s"],
        ["drain_timeout: 5s", "drain_timeout: '5s'", "drain-timeout: 5s"],
    ),
    ({"drain-timeout": "0s"}, ["--drain-timeout=0s"], ["drain_timeout: 0s", "drain_timeout: 0"]),
    (
        {"device-read-iops": "/dev/sda:0"},
        ["--device-read-iops=/dev/sda:0"],
        ["blkio_config: {device_read_iops: ['/dev/sda:0']}"],
    ),
    (
        {"restart-backoff": "off"},
        ["--restart-backoff=off"],
        ["restart_backoff: off", "restart_backoff: false", "restart_backoff: 0"],
    ),
    (
        {"restart-backoff": "false"},
        ["--restart-backoff=false"],
        ["restart_backoff: 'false'", "restart_backoff: none"],
    ),
    (
        {"rebalance": "true"},
        ["--rebalance=true"],
        ["rebalance: true", "rebalance: 'true'", "rebalance: 1", "rebalance: '1'"],
    ),
    ({"rebalance": "2"}, ["--rebalance=2"], ["rebalance: 2", "rebalance: '2'", "rebalance: 2.0"]),
    ({"rebalance": "false"}, ["--rebalance=false"], ["rebalance: false", "rebalance: 0"]),
    ({"on-disconnect": "stop"}, ["--on-disconnect=stop"], ["on_disconnect: stop"]),
    ({"on-disconnect": ""}, [], ["on_disconnect:", "on_disconnect: ''"]),
    ({"endpoint-affinity": "client-ip"}, ["--endpoint-affinity=client-ip"], ["endpoint_affinity: client-ip"]),
    (
        {"endpoint-prefer-local": "true"},
        ["--endpoint-prefer-local"],
        [
            "endpoint_prefer_local: true",
            "endpoint_prefer_local: 'true'",
            "endpoint_prefer_local: 1",
            "endpoint_prefer_local: True",
        ],
    ),
    ({"image-from": "nodes"}, ["--image-from=nodes"], ["image_from: nodes"]),
    ({"update-canary": "2"}, ["--update-canary=2"], ["update_canary: 2", "update_canary: '2'"]),
    ({"update-canary": "25%"}, ["--update-canary=25%"], ["update_canary: 25%", "update_canary: '25 %'"]),
    ({"update-promote-after": "10m"}, ["--update-promote-after=10m"], ["update_promote_after: 10m"]),
    (
        {"files-in-place": "true"},
        ["--files-in-place=true"],
        ["files_in_place: true", "files_in_place: 'true'", "files_in_place: yes"],
    ),
    (
        {"volume-move-cmd": "psql -c checkpoint"},
        ["--volume-move-cmd=psql -c checkpoint"],
        ["volume_move_cmd: psql -c checkpoint"],
    ),
    ({"backup-schedule": "0 3 * * *"}, ["--backup-schedule=0 3 * * *"], ["backup_schedule: 0 3 * * *"]),
    (
        {"backup-schedule": "off"},
        ["--backup-schedule=off"],
        ["backup_schedule: off", "backup_schedule: false"],
    ),
    ({"backup-keep": "7d 4w"}, ["--backup-keep=7d 4w"], ["backup_keep: 7d 4w"]),
    (
        {"backup-cmd": "pg_dumpall"},
        ["--backup-cmd=pg_dumpall"],
        ["backup_cmd: pg_dumpall", "backup_cmd: [CMD-SHELL, pg_dumpall]"],
    ),
    (
        {"pre-start": "rails db:migrate"},
        ["--pre-start=rails db:migrate"],
        ["pre_start: rails db:migrate", "pre_start: [rails db:migrate]"],
    ),
    ({"restore-cmd": "psql"}, ["--restore-cmd=psql"], ["restore_cmd: psql"]),
    (
        {"files-in-place": "SIGHUP"},
        ["--files-in-place=SIGHUP"],
        ["files_in_place: SIGHUP", "files_in_place: hup"],
    ),
    (
        {"publish-on": "8080/tcp=10.0.0.1"},
        ["-p", "10.0.0.1:8080:80"],
        ["publish_on: {'8080': 10.0.0.1}", "publish_on: 8080=10.0.0.1", "publish_on: [8080/tcp=10.0.0.1]"],
    ),
    ({"depends-on": "db"}, ["--depends-on=db"], ["depends_on: db", "depends_on: [db]", "depends_on: {db: }"]),
    (
        {"depends-on": "db:service_healthy,job"},
        ["--depends-on=db:service_healthy", "--depends-on=job"],
        [
            "depends_on: 'db:service_healthy,job'",
            "depends_on: ['db:service_healthy', job]",
            "depends_on: {db: {condition: service_healthy}, job: {}}",
            "depends_on: {db: service_healthy, job: }",
        ],
    ),
    ({"devices": "/dev/kvm"}, ["--device=/dev/kvm"], ["devices: /dev/kvm", "devices: [/dev/kvm]"]),
    (
        {"devices": "/dev/a:/dev/b:r,nvidia.com/gpu=0"},
        ["--device=/dev/a:/dev/b:r", "--device=nvidia.com/gpu=0"],
        ["devices: ['/dev/a:/dev/b:r', nvidia.com/gpu=0]", "devices: '/dev/a:/dev/b:r, nvidia.com/gpu=0'"],
    ),
    (
        {"autoscale": "max=5,http=80/n,host=shop.example,target=9"},
        ["--autoscale=max=5,http=80/n,host=shop.example,target=9"],
        ["autoscale: {max: 5, http: 80/n, host: shop.example, target: 9}"],
    ),
    ({"gpus": "all"}, ["--gpus=all"], ["gpus: all", "gpus: All"]),
    ({"gpus": "2"}, ["--gpus=2"], ["gpus: 2", "gpus: '2'"]),
    ({"gpus": "0"}, ["--gpus=0"], ["gpus: 0", "gpus:"]),
    (
        {"gpus": "device=A,B"},
        ["--gpus=device=A,B"],
        ["gpus: 'device=A,B'", "gpus: device=A;B", "gpus: '\"device=A,B\"'"],
    ),
    ({"gpus": "device=A,B,driver=x"}, ["--gpus=device=A,B,driver=x"], ["gpus: 'driver=x,device=A,B'"]),
    (
        {"readiness.cmd": "test -f /ok", "readiness.interval": "2s", "readiness.retries": "4"},
        ["--readiness-cmd=test -f /ok", "--readiness-interval=2s", "--readiness-retries=4"],
        [
            "readiness: {test: test -f /ok, interval: 2s, retries: 4}",
            "readiness: {cmd: test -f /ok, interval: 2s, retries: '4'}",
        ],
    ),
    (
        {"readiness.tcp": "5432"},
        ["--readiness-tcp=5432"],
        ["readiness: {tcp: 5432}", "readiness: {tcp: '5432'}"],
    ),
    (
        {"readiness.http": "80/x", "readiness.host": "shop.example", "readiness.timeout": "1s"},
        ["--readiness-http=80/x", "--readiness-host=shop.example", "--readiness-timeout=1s"],
        ["readiness: {http: 80/x, host: shop.example, timeout: 1s}"],
    ),
    (
        {"primary.http": "8008/primary", "primary.host": "db", "primary.timeout": "1s"},
        ["--primary-http=8008/primary", "--primary-host=db", "--primary-timeout=1s"],
        ["primary: {http: 8008/primary, host: db, timeout: 1s}"],
    ),
    (
        {"primary.cmd": "is-leader", "primary.interval": "2s", "primary.retries": "4"},
        ["--primary-cmd=is-leader", "--primary-interval=2s", "--primary-retries=4"],
        ["primary: {cmd: is-leader, interval: 2s, retries: 4}"],
    ),
    ({"primary.tcp": "5432"}, ["--primary-tcp=5432"], ["primary: {tcp: 5432}"]),
    (
        {"publish-primary": "5432"},
        ["--publish-primary=5432"],
        ["publish_primary: 5432", "publish_primary: [5432]"],
    ),
    ({"schedule": "@daily"}, ["--schedule=@daily"], ["schedule: '@daily'", "schedule: {cron: '@daily'}"]),
    (
        {"schedule": "off"},
        ["--schedule=off"],
        ["schedule: off", "schedule: false", "schedule: {cron: false}"],
    ),
    (
        {
            "schedule": "@daily",
            "schedule.timezone": "Asia/Tokyo",
            "schedule.overlap": "queue",
            "schedule.deadline": "1h",
            "schedule.keep": "9",
        },
        [
            "--schedule=@daily",
            "--timezone=Asia/Tokyo",
            "--schedule-overlap=queue",
            "--schedule-deadline=1h",
            "--schedule-keep=9",
        ],
        ["schedule: {cron: '@daily', timezone: Asia/Tokyo, overlap: queue, deadline: 1h, keep: 9}"],
    ),
    (
        {"autoscale": "min=2,max=20,cpu=70%"},
        ["--autoscale=min=2,max=20,cpu=70%"],
        [
            "autoscale: {min: 2, max: 20, cpu: 70%}",
            "autoscale: {min: '2', max: 20, cpu: 70}",
            "autoscale: 'min=2,max=20,cpu=70%'",
        ],
    ),
    (
        {"web": "app.example.org=3000"},
        ["--web=https://App.Example.org/=3000"],
        [
            "web: app.example.org=3000",
            "web: [app.example.org=3000]",
            "web: [{host: app.example.org, port: 3000}]",
            "web: {host: app.example.org, path: /, port: '3000'}",
            "web: {routes: [app.example.org=3000], sticky: false}",
        ],
    ),
    (
        {
            "web": "a.example=80, a.example/b=81/h2c, www.a.example=a.example",
            "web.sticky": "true",
            "web.auth": "users",
            "web.cert": "pem",
            "web.compress": "true",
            "web.plain": "true",
        },
        [
            "--web=a.example=80",
            "--web=a.example/b=81/h2c",
            "--web=www.a.example=a.example",
            "--web-sticky",
            "--web-auth=users",
            "--web-cert=pem",
            "--web-compress",
            "--web-plain",
        ],
        [
            """web: {routes: [a.example=80, {host: a.example, path: b, port: 81/h2c}, www.a.example=a.example],
            sticky: 1, auth: users, cert: pem, compress: 1, plain: 1}"""
        ],
    ),
    (
        {"web": "a.example=80", "web.login": "auth=91/verify?a=b,except=/api,header=X-User,page=/in?to="},
        [
            "--web=a.example=80",
            "--web-login=http://auth:91/verify?a=b,except=api/,header=X-User,page=/in?to=",
        ],
        ["web: {routes: a.example=80, login: 'auth=91/verify?a=b,except=/api,header=X-User,page=/in?to='}"],
    ),
    (
        {"web": "a.example=80", "web.login": "swarm,team=shop,team=ops,except=/api"},
        ["--web=a.example=80", "--web-login=swarm, team=shop, team=ops, except=api/"],
        ["web: {routes: a.example=80, login: 'swarm,team=shop,team=ops,except=/api'}"],
    ),
    (
        {"web": "a.example=80", "web.allow": "10.0.0.0/8,192.0.2.7"},
        ["--web=a.example=80", "--web-allow=10.1.2.3/8", "--web-allow=192.0.2.7/32"],
        ["web: {routes: a.example=80, allow: [10.0.0.0/8, 192.0.2.7]}"],
    ),
    (
        {"web": "a.example=80,www.a.example=a.example", "web.allow": "10.0.0.0/8,192.0.2.7"},
        ["--web=a.example=80", "--web=www.a.example=https://A.example/", "--web-allow=10.0.0.0/8,192.0.2.7"],
        ["web: {routes: [a.example=80, www.a.example=a.example], allow: '10.0.0.0/8,192.0.2.7'}"],
    ),
    (
        {"web": "a.example=80", "web.rate-limit": "20/s", "web.log": "off"},
        ["--web=a.example=80", "--web-rate-limit=20/s", "--web-log=off"],
        ["web: {routes: a.example=80, rate_limit: 20/s, log: off}"],
    ),
    (
        {"web": "a.example/api=80", "web.strip-prefix": "true", "web.headers": '"A=b, c=d",Server='},
        ["--web=a.example/api=80", "--web-strip-prefix", "--web-header=A=b, c=d", "--web-header=Server="],
        ["web: {routes: a.example/api=80, strip_prefix: true, headers: {A: 'b, c=d', Server: ''}}"],
    ),
    ({"web-visit": "off"}, ["--web-visit=off"], ["web_visit: off", "web_visit: false", "web_visit: 'off'"]),
    # the options of `docker run`
    *(
        ({name: "true"}, [f"--{name}"], [f"{name}: true", f"{name}: 'true'"])
        for name in ("privileged", "oom-kill-disable")
    ),
    *(
        ({name: "host"}, [f"--{name}=host"], [f"{key}: host"])
        for name, key in {
            "pid": "pid",
            "ipc": "ipc",
            "uts": "uts",
            "userns": "userns_mode",
            "cgroupns": "cgroup",
        }.items()
    ),
    ({"cgroupns": "host"}, ["--cgroupns=host"], ["cgroupns_mode: host"]),
    ({"runtime": "runsc"}, ["--runtime=runsc"], ["runtime: runsc"]),
    ({"domainname": "x.y"}, ["--domainname=x.y"], ["domainname: x.y"]),
    (
        {"mac-address": "92:d0:c6:0a:29:33"},
        ["--mac-address=92:d0:c6:0a:29:33"],
        ["mac_address: 92:d0:c6:0a:29:33"],
    ),
    ({"cgroup-parent": "/a"}, ["--cgroup-parent=/a"], ["cgroup_parent: /a"]),
    ({"cpuset-cpus": "0"}, ["--cpuset-cpus=0"], ["cpuset: 0", "cpuset: '0'"]),
    ({"cpuset-mems": "0,1"}, ["--cpuset-mems=0,1"], ["cpuset_mems: '0,1'"]),
    *(
        ({name: "-1"}, [f"--{name}=-1"], [f"{name.replace('-', '_')}: -1", f"{name.replace('-', '_')}: '-1'"])
        for name in ("cpu-quota", "cpu-rt-runtime")
    ),
    *(
        ({name: "1000"}, [f"--{name}=1000"], [f"{name.replace('-', '_')}: 1000"])
        for name in ("cpu-shares", "cpu-period", "cpu-rt-period", "cpu-quota")
    ),
    *(
        ({"memory-swappiness": text}, [f"--memory-swappiness={text}"], [f"mem_swappiness: {text}"])
        for text in ("-1", "0", "60")
    ),
    ({"shm-size": "64m"}, ["--shm-size=64m"], ["shm_size: 64m", "shm_size: 67108864", "shm_size: 64M"]),
    (
        {"memory-reservation": "1g"},
        ["--memory-reservation=1g"],
        ["mem_reservation: 1g", "mem_reservation: 1024m"],
    ),
    (
        {"annotation": "a=b"},
        ["--annotation=a=b"],
        ["annotations: {a: b}", "annotations: [a=b]", "annotations: a=b"],
    ),
    (
        {"annotation": "a=1,b=true"},
        ["--annotation=a=1", "--annotation=b=true"],
        ["annotations: {a: 1, b: true}"],
    ),
    ({"storage-opt": "size=10G"}, ["--storage-opt=size=10G"], ["storage_opt: {size: 10G}"]),
    (
        {"security-opt": "label=disable"},
        ["--security-opt=label=disable"],
        ["security_opt: [label=disable]", "security_opt: label=disable"],
    ),
    (
        {"device-cgroup-rule": "c 1:3 r"},
        ["--device-cgroup-rule=c 1:3 r"],
        ["device_cgroup_rules: ['c 1:3 r']", "device_cgroup_rules: c 1:3 r"],
    ),
    ({"blkio-weight": "300"}, ["--blkio-weight=300"], ["blkio_config: {weight: 300}"]),
    (
        {"blkio-weight-device": "/dev/a:200"},
        ["--blkio-weight-device=/dev/a:200"],
        [
            "blkio_config: {weight_device: [{path: /dev/a, weight: 200}]}",
            "blkio_config: {weight_device: '/dev/a:200'}",
        ],
    ),
    *(
        (
            {f"device-{what}": "/dev/a:1000"},
            [f"--device-{what}=/dev/a:1000"],
            [
                f"blkio_config: {{device_{key}: [{{path: /dev/a, rate: 1000}}]}}",
                f"blkio_config: {{device_{key}: '/dev/a:1000'}}",
            ],
        )
        for what, key in {
            name: name.replace("-", "_") for name in ("read-bps", "write-bps", "read-iops", "write-iops")
        }.items()
    ),
]

EXAMPLES = {
    ValueSyntax.TEXT: "some",
    ValueSyntax.SWITCH: "true",
    ValueSyntax.COUNT: "3",
    ValueSyntax.NUMBER: "3",
    ValueSyntax.UNSIGNED: "3",
    ValueSyntax.SHARE: "3",
    ValueSyntax.PERCENTAGE: "2.5%",
    ValueSyntax.SIZE: "64m",
    ValueSyntax.DURATION: "3s",
    ValueSyntax.DURATION_OR_OFF: "3s",
    ValueSyntax.TIMES: "@daily",
    ValueSyntax.LOG_LIMITS: "2d,100MB",
    ValueSyntax.COMMAND: "true",
    ValueSyntax.STEPS: "true",
    ValueSyntax.ENTRIES: "a",
    ValueSyntax.DESTINATIONS: "api.example.org:443",
    ValueSyntax.PAIRS: "a=b",
}
"""For options without an entry in SAME, which is for those with several spellings."""
SAME += [
    (
        {option.name: EXAMPLES[option.syntax]},
        [f"--{flag}={EXAMPLES[option.syntax]}"],
        [f"{option.key or option.name.replace('-', '_')}: '{EXAMPLES[option.syntax]}'"],
    )
    for flag, place, option in rows.iter_option_flags((*rows.OPTIONS, *rows.RUN_OPTIONS))
    if place == (option.name,) and not any(option.name in labels for labels, _, _ in SAME)
    if option.syntax in EXAMPLES
]


def plain(found: Extensions) -> Extensions:
    """No options and empty options are the same."""
    return msgspec.structs.replace(found, run=None) if found.run == RunOptions() else found


def of_members(headers: dict[str, str]) -> Extensions:
    members: Any = json.loads(base64.b64decode(headers[extensions.EXTENSIONS_HEADER])) if headers else {}
    return plain(msgspec.convert(members, Extensions))


@pytest.mark.parametrize(
    ("labels", "flags", "keys"), SAME, ids=lambda value: ",".join(value) if isinstance(value, dict) else ""
)
def test_flag_label_and_key_ask_for_the_same(
    labels: dict[str, str], flags: list[str], keys: list[str]
) -> None:
    wanted = plain(parse_extension_labels(labels))
    assert of_members(extensions.build_headers_from_flags(parse_args(flags, CREATE).flags)) == wanted
    for key in keys:
        written = next(one for one in planned(STACK + key).services if one.stack_name == "web").extensions
        asked = of_members(
            extensions.encode_extensions_header(extensions.parse_stack_extensions(written, "web"))
        )
        names = tuple(
            msgspec.structs.replace(
                one,
                service=one.service.removeprefix("shop_"),
                condition=one.condition.replace("service_started", ""),
            )
            for one in asked.depends_on
        )
        assert msgspec.structs.replace(asked, depends_on=names) == wanted, key


def test_every_option_is_held_against_the_others() -> None:
    labelled = {name for labels, _, _ in SAME for name in labels}
    assert labelled == LABELS.keys() - {"memory-swap", "update-no-reserve"}  # these have no flag of their own
    written = {key.partition(":")[0].replace("-", "_") for _, _, keys in SAME for key in keys}
    assert written >= KEYS.keys() - {"memory_swap", "update_no_reserve"}, (
        "swap alone is what a service has, and both together what Compose has"
    )


def test_a_label_of_another_object_is_known_as_such() -> None:
    """People give it to a service, and would be told of labels that only sound alike."""
    modules = [
        importlib.import_module(found.name) for found in walk_packages(api.__path__, f"{api.__name__}.")
    ]
    names = {value for module in modules for value in vars(module).values() if isinstance(value, str)}
    labels = {name for name in names if re.fullmatch(r"io\.shoal\.[a-z-]+", name)}
    assert len(labels) > 20
    assert [
        name
        for name in labels
        if name.removeprefix(EXTENSION_LABEL_PREFIX) not in LABELS and not misplaced_label_hint(name, "x")
    ] == []
