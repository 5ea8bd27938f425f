"""Each option of `service update` has a line that says what it made, and that makes it again."""

import base64
import json
from typing import Any

import pytest

from shoal.client.flags.parser import parse_args
from shoal.client.flags.service import CREATE, UPDATE
from shoal.client.services import create_spec, extensions
from shoal.client.services.create_spec import ResolvedIds
from shoal.console.service_editor.fields import (
    InvalidLineError,
    OptionLine,
    apply_line_changes,
    list_option_lines,
    list_read_only_fields,
)
from shoal.console.service_editor.spec_paths import EDITABLE_OPTIONS
from stack_specs.writing.difference import diff_specs
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
NETWORKS = {"n1": "back", "n2": "front"}
KNOWN = ResolvedIds(
    networks={name: one for one, name in NETWORKS.items()},
    secrets={"key": "s1", "other": "s2"},
    configs={"routes": "c1", "other": "c2"},
)
TEXTS = {
    "replicas": "3",
    "image": "nginx:1.27",
    "args": "nginx -g 'daemon off;'",
    "entrypoint": "/bin/sh -c 'a  b'",
    "workdir": "/srv",
    "user": "1000:1000",
    "hostname": "web-{{.Task.Slot}}",
    "init": "true",
    "tty": "true",
    "interactive": "true",
    "read-only": "true",
    "stop-signal": "SIGINT",
    "stop-grace-period": "1m30s",
    "oom-score-adj": "-500",
    "limit-cpu": "0.25",
    "limit-memory": "512m",
    "limit-pids": "100",
    "reserve-cpu": "2",
    "reserve-memory": "1000",
    "replicas-max-per-node": "2",
    "endpoint-mode": "dnsrr",
    "restart-condition": "on-failure",
    "restart-delay": "7s",
    "restart-max-attempts": "4",
    "restart-window": "2m0s",
    "health-cmd": "curl -f 'http://localhost' || exit 1",
    "health-interval": "5s",
    "health-timeout": "1.5s",
    "health-retries": "7",
    "health-start-period": "10s",
    "health-start-interval": "1s",
    **{
        f"{name}-{part}": text
        for name in ("update", "rollback")
        for part, text in (
            ("parallelism", "0"),
            ("delay", "10s"),
            ("monitor", "1m0s"),
            ("failure-action", "continue"),
            ("max-failure-ratio", "0.5"),
            ("order", "start-first"),
        )
    },
    "log-driver": "json-file",
    "drain-timeout": "20s",
    "restart-backoff": "off",
    "readiness-http": "80/ready",
    "readiness-host": "shop.example",
    "readiness-interval": "2s",
    "readiness-timeout": "4s",
    "readiness-retries": "9",
    "autoscale": 'min=2,max=20,"http=80/a,b",target=9',
    "rebalance": "2",
    "endpoint-affinity": "client-ip",
    "endpoint-prefer-local": "true",
    "update-canary": "25%",
    "update-max-error-rate": "5%",
    "web-error-threshold": "off",
    "web-visit": "off",
    "web-http2": "true",
    "update-progress-deadline": "20m0s",
    "update-promote-after": "10m0s",
    "files-in-place": "SIGHUP",
    "on-disconnect": "stop",
    "stateful": "true",
    "ordered-start": "true",
    "max-unavailable": "2",
    "primary-http": "8008/primary",
    "publish-primary": "5432",
    "web-sticky": "true",
    "web-auth": "users",
    "web-cert": "pem",
    "web-compress": "true",
    "web-plain": "true",
    "web-rate-limit": "20/s",
    "web-strip-prefix": "true",
    "web-header": 'A=b,"Cache-Control=public, max-age=60"',
    "web-log": "all",
    "volume-move-cmd": "psql -c checkpoint",
    "backup-schedule": "0 3 * * *",
    "backup-keep": "7d",
    "backup-cmd": "pg_dumpall",
    "restore-cmd": "psql",
    "image-from": "nodes",
    "shm-size": "134217728",
    "privileged": "true",
    "memory-swap": "-1",
    "memory-swappiness": "0",
    "cpuset-cpus": "0-3",
    "blkio-weight": "100",
    "annotation": '"a=b,c",d=e',
    "depends-on": "db:service_healthy,cache",
    "device-read-bps": "/dev/sda:1048576",
    "security-opt": "no-new-privileges",
    "device": "/dev/kvm,/dev/a:/dev/b:r,nvidia.com/gpu=0",
    "gpus": "device=A,B,driver=x",
    "credential-spec": "config://other",
}
ENTRIES = [
    ("env", "A", "x=1, 'y'"),
    ("env", "EMPTY", ""),
    ("label", "team", "shop"),
    ("container-label", "a", "b=c"),
    ("sysctl", "net.core.somaxconn", "100"),
    ("ulimit", "nofile", "1024:2048"),
    ("ulimit", "nproc", "5:5"),
    ("generic-resource", "ssd", "2"),
    ("log-opt", "max-size", "10m"),
    ("constraint", "", "node.labels.disk==ssd"),
    ("placement-pref", "", "spread=node.labels.rack"),
    ("secret", "key", "key"),
    ("secret", "/a,b", 'source=other,"target=/a,b",uid=5,mode=0400'),
    ("config", "/etc/routes", "source=routes,target=/etc/routes"),
    ("network", "back", "back"),
    ("network", "front", "name=front,alias=a,alias=b,driver-opt=x=1"),
    ("publish", "8080/tcp", "8080:80"),
    ("publish", "any/tcp", "81"),
    ("publish", "53/udp", "10.0.0.1:53:53/udp"),
    ("publish", "9000/tcp", "published=9000,target=90,protocol=tcp,mode=host"),
    (
        "mount",
        "/data",
        "type=volume,source=data,target=/data,volume-subpath=a,volume-label=x=1,volume-driver=local,volume-opt=o=ro",
    ),
    (
        "mount",
        "/etc/x",
        "type=bind,source=/etc/x,target=/etc/x,readonly=true,bind-propagation=rslave,bind-recursive=disabled",
    ),
    ("mount", "/tmp", "type=tmpfs,target=/tmp,tmpfs-size=10m,tmpfs-mode=1777"),
    ("web", "app.example.org", "3000"),
    ("web", "app.example.org/api", "8080"),
    ("group", "", "audio"),
    ("dns", "", "10.0.0.53"),
    ("dns-search", "", "shop.example"),
    ("dns-option", "", "ndots:1"),
    ("host", "", "db:10.0.0.9"),
    ("cap-add", "", "CAP_NET_ADMIN"),
    ("cap-drop", "", "CAP_CHOWN"),
]
NO_LINE = {
    *(
        "detach",
        "quiet",
        "with-registry-auth",
        "no-resolve-image",
        "rollback",
        "pause",
        "continue",
        "force",
    ),  # they are no part of a service
    *("no-healthcheck", "no-readiness", "no-primary", "no-schedule", "no-autoscale", "no-web", "isolation"),
}
BARE: dict[str, Any] = {
    "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {"ContainerSpec": {}}}
}


def put(service: dict[str, Any], *added: OptionLine, gone: tuple[OptionLine, ...] = ()) -> dict[str, Any]:
    found = apply_line_changes(service, gone, added, networks=NETWORKS, resolved_ids=KNOWN)
    return {"Spec": found.spec, "Shoal": found.options}


def told(service: dict[str, Any]) -> set[tuple[str, str, str]]:
    return {line[:3] for line in list_option_lines(service, NETWORKS)}


@pytest.fixture(scope="module")
def whole() -> dict[str, Any]:
    """A service with all lines but those that exclude others."""
    return put(
        BARE,
        *(OptionLine(option, "", text) for option, text in TEXTS.items()),
        *(OptionLine(*entry) for entry in ENTRIES),
    )


def test_what_was_typed_is_what_is_shown(whole: dict[str, Any]) -> None:
    assert told(whole) == {(option, "", text) for option, text in TEXTS.items()} | set(ENTRIES)
    assert list_read_only_fields(whole) == []


def test_a_line_that_is_given_again_changes_nothing(whole: dict[str, Any]) -> None:
    for line in list_option_lines(whole, NETWORKS):
        found = apply_line_changes(whole, [line], [line], networks=NETWORKS, resolved_ids=KNOWN)
        assert diff_specs(whole, {"Spec": found.spec, "Shoal": found.options}) == [], line
        assert not found.restarts


@pytest.mark.slow
def test_a_line_that_is_taken_out_is_gone_alone(whole: dict[str, Any]) -> None:
    parts = {"readiness-http": "readiness-", "log-driver": "log-"}
    for line in list_option_lines(whole, NETWORKS):
        if line.option != "replicas":
            with_it = {
                one for one in told(whole) if line.option in parts and one[0].startswith(parts[line.option])
            }
            assert told(whole) - told(put(whole, gone=(line,))) == with_it | {line[:3]}


def test_every_option_has_a_line() -> None:
    names = {flag.aliases[0] if flag.aliases else flag.name for flag in UPDATE}  # lines keep the former name
    known = {
        name.removesuffix("-add") if name.replace("-add", "-rm") in names else name
        for name in names
        if not name.endswith("-rm")
    }
    shown = {*TEXTS, *(option for option, *_ in ENTRIES)}
    assert shown - EDITABLE_OPTIONS.keys() == set()
    assert known - NO_LINE - EDITABLE_OPTIONS.keys() == set()


def test_a_service_that_was_created_is_shown_as_it_was_typed() -> None:
    words = [
        "--env=A=1",
        "--publish=80:80",
        "--no-healthcheck",
        "--gpus=2",
        "--mode=global",
        "--limit-memory=1g",
    ]
    flags = parse_args(words, CREATE).flags
    spec = create_spec.build_service_spec(
        flags, "nginx", ["-g"], resolved_ids=KNOWN, read=lambda _: b"", env={}
    )
    service = {
        "Spec": spec,
        "Shoal": json.loads(
            base64.b64decode(extensions.build_headers_from_flags(flags)[extensions.EXTENSIONS_HEADER])
        ),
    }
    assert told(service) == {
        ("image", "", "nginx"),
        ("args", "", "-g"),
        ("env", "A", "1"),
        ("publish", "80/tcp", "80:80"),
        ("limit-memory", "", "1g"),
        ("health-cmd", "", "none"),
        ("gpus", "", "2"),
    }


@pytest.mark.parametrize(
    "line",
    [
        OptionLine("limit-memory", "", "much"),
        OptionLine("publish", "", "80000"),
        OptionLine("mount", "", "type=bind,source=./conf,target=/conf"),
        OptionLine("drain-timeout", "", "long"),
        OptionLine("readiness-retries", "", "2"),
    ],
)
def test_what_cannot_be_read_is_refused_at_its_line(line: OptionLine) -> None:
    with GOLDEN.raises(InvalidLineError, f"service option: {line.option} {line.text}") as refused:
        put(BARE, OptionLine("user", "", "1000"), line)
    assert refused.value.index == 1


def test_a_check_without_a_shell_stays_one() -> None:
    test = {"Healthcheck": {"Test": ["CMD", "/check", "a b"]}}
    service = {
        "Spec": {**BARE["Spec"], "TaskTemplate": {"ContainerSpec": test}},
        "Shoal": {"Readiness": {"Test": ["CMD", "/ready"]}},
    }
    old = {line.option: line for line in list_option_lines(service, {})}
    assert [old["health-cmd"].text, old["readiness-cmd"].text] == ["/check 'a b'", "/ready"]
    after = put(
        service,
        OptionLine("health-cmd", "", "/check c"),
        OptionLine("readiness-cmd", "", "/ready -v"),
        gone=(old["health-cmd"], old["readiness-cmd"]),
    )
    assert after["Spec"]["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["Test"] == ["CMD", "/check", "c"]
    assert after["Shoal"]["Readiness"]["Test"] == ["CMD", "/ready", "-v"]


def test_a_check_that_is_switched_off_is_a_line_too() -> None:
    off = put(BARE, OptionLine("health-cmd", "", "none"))
    assert off["Spec"]["TaskTemplate"]["ContainerSpec"]["Healthcheck"] == {"Test": ["NONE"]}
    assert ("health-cmd", "", "none") in told(off)


def test_a_mount_keeps_what_its_line_cannot_say() -> None:
    mount = {"Type": "tmpfs", "Target": "/run", "TmpfsOptions": {"Options": [["noexec"]]}}
    service = {"Spec": {**BARE["Spec"], "TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}}}
    (line,) = (line for line in list_option_lines(service, {}) if line.option == "mount")
    with GOLDEN.raises(InvalidLineError, "service option: mount with tmpfs options"):
        put(service, OptionLine("mount", "", "type=tmpfs,target=/run,tmpfs-size=1m"), gone=(line,))
    assert put(service, gone=(line,))["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] == []


def test_what_restarts_is_said() -> None:
    def restarts(*line: str) -> bool:
        return apply_line_changes(
            BARE, [], [OptionLine(*line)], networks=NETWORKS, resolved_ids=KNOWN
        ).restarts

    assert restarts("env", "A", "1")
    assert restarts("publish", "", "published=80,target=80,mode=host")
    assert not restarts("publish", "", "80:80")
    assert not restarts("label", "a", "b")
    assert not restarts("update-delay", "", "5s")
