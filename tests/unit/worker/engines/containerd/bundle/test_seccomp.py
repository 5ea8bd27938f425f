"""Docker's seccomp profile, resolved for one container: what dockerd writes for the same capabilities."""

import pytest

from testkit.assertions import raises_code
from worker.engines.containerd.bundle.context import HostProperties
from worker.engines.containerd.bundle.seccomp import (
    load_default_seccomp_profile,
    parse_seccomp_profile,
    resolve_seccomp_profile,
)
from worker.engines.containerd.bundle.security import resolve_capabilities
from worker.interfaces import EngineError

ALL = (1 << 41) - 1
DEFAULT = resolve_capabilities((), (), privileged=False, available=ALL)
X86 = HostProperties(kernel=(6, 1))


def names(
    added: tuple[str, ...] = (), dropped: tuple[str, ...] = (), host: HostProperties = X86
) -> list[tuple[str, ...]]:
    found = resolve_seccomp_profile(
        load_default_seccomp_profile(),
        resolve_capabilities(added, dropped, privileged=False, available=ALL),
        host,
    )
    assert found is not None
    return [tuple(rule["names"]) for rule in found["syscalls"]]


def test_a_plain_container_gets_what_dockerd_writes() -> None:
    found = resolve_seccomp_profile(load_default_seccomp_profile(), DEFAULT, X86)
    assert found is not None
    rules = found.pop("syscalls")
    assert found == {
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": 1,
        "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
    }
    assert (len(rules[0]["names"]), len(rules) - 1) == (361, 14)
    assert rules[-2:] == [
        {"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": 38},
        {"names": ["chroot"], "action": "SCMP_ACT_ALLOW"},
    ]


def test_capabilities_bring_their_system_calls() -> None:
    assert ("settimeofday", "stime", "clock_settime", "clock_settime64") in names(added=("SYS_TIME",))
    assert ("chroot",) not in names(dropped=("ALL",))
    assert ("clone3",) not in names(added=("SYS_ADMIN",))


def test_each_architecture_and_kernel_has_its_own() -> None:
    assert ("riscv_flush_icache",) in names(host=HostProperties(architecture="riscv64", kernel=(6, 1)))
    assert ("arch_prctl",) not in names(host=HostProperties(architecture="arm64", kernel=(6, 1)))
    assert ("process_vm_readv", "process_vm_writev", "ptrace") not in names(
        host=HostProperties(kernel=(4, 7))
    )


def test_what_the_kernel_cannot_run_needs_no_rules() -> None:
    found = resolve_seccomp_profile(
        load_default_seccomp_profile(),
        DEFAULT,
        HostProperties(kernel=(6, 1), unsupported_architectures=("SCMP_ARCH_X32",)),
    )
    assert found is not None
    assert found["architectures"] == ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"]


def test_a_profile_of_ones_own_may_use_the_old_names() -> None:
    rule = '{"name": "chmod", "action": "SCMP_ACT_ERRNO", "args": null}'
    old = (
        '{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": ['
        + rule
        + "]}"
    )
    assert resolve_seccomp_profile(parse_seccomp_profile(old), (), X86) == {
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": ["SCMP_ARCH_X86_64"],
        "syscalls": [{"action": "SCMP_ACT_ERRNO", "names": ["chmod"]}],
    }
    assert resolve_seccomp_profile(parse_seccomp_profile("{}"), (), X86) is None


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "[]",
        "[" * 100_000,
        '{"architectures": ["x"], "archMap": [{}]}',
        '{"syscalls": ["chmod"]}',
        '{"syscalls": [{"names": ["chmod"], "includes": {"minKernel": 5.12}}]}',
    ],
)
def test_what_is_no_profile_is_refused(text: str) -> None:
    with raises_code(EngineError, "invalid_seccomp_profile"):
        parse_seccomp_profile(text)


@pytest.mark.parametrize(
    ("added", "dropped", "expected"),
    [
        (("net_admin",), ("CAP_MKNOD",), {"CAP_NET_ADMIN", *DEFAULT} - {"CAP_MKNOD"}),
        (("CHOWN",), ("all",), {"CAP_CHOWN"}),
        (("ALL",), ("MKNOD",), {f"CAP_{name}" for name in ("CHOWN", "SYS_ADMIN")}),
    ],
)
def test_capabilities_are_added_and_dropped(
    added: tuple[str, ...], dropped: tuple[str, ...], expected: set[str]
) -> None:
    found = set(resolve_capabilities(added, dropped, privileged=False, available=ALL))
    assert len(found) == 40 if added == ("ALL",) else found == expected
    assert expected <= found
