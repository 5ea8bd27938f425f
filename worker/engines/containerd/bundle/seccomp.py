"""Conversion of Docker seccomp profiles to the OCI format.

Rules in a Docker profile can be conditional on capabilities, architecture and kernel version. The conditions
are evaluated for each container, and runc receives only the applicable rules.
"""

from collections.abc import Collection, Mapping
from functools import cache
from importlib.resources import files
from typing import Any, TypedDict

import msgspec

from worker.engines.containerd.bundle.context import HostProperties
from worker.interfaces import EngineError

Json = dict[str, Any]

_DOCKER_ONLY_KEYS = ("includes", "excludes", "comment", "name")
"""Rule keys that Docker processes itself and does not pass to the runtime."""
_ARCHITECTURES: Mapping[str, tuple[str, str]] = {
    "386": ("x86", "SCMP_ARCH_X86"),
    "amd64": ("amd64", "SCMP_ARCH_X86_64"),
    "arm": ("arm", "SCMP_ARCH_ARM"),
    "arm64": ("arm64", "SCMP_ARCH_AARCH64"),
    "loong64": ("loongarch64", "SCMP_ARCH_LOONGARCH64"),
    "ppc64le": ("ppc64le", "SCMP_ARCH_PPC64LE"),
    "riscv64": ("riscv64", "SCMP_ARCH_RISCV64"),
    "s390x": ("s390x", "SCMP_ARCH_S390X"),
}
"""Maps GOARCH to (name in rule conditions, libseccomp name)."""


class _Condition(TypedDict, total=False):
    """An `includes` or `excludes` condition of a rule."""

    arches: list[str] | None
    caps: list[str] | None
    minKernel: str | None


class _Argument(TypedDict, total=False):
    """A filter on a syscall argument."""

    index: int
    value: int
    valueTwo: int
    op: str


class _Rule(TypedDict, total=False):
    """A set of syscalls and the action to take on them."""

    name: str | None
    names: list[str] | None
    action: str
    errnoRet: int | None
    args: list[_Argument] | None
    comment: str | None
    includes: _Condition | None
    excludes: _Condition | None


class _Architecture(TypedDict, total=False):
    """An `archMap` entry: an architecture and its compatible sub-architectures."""

    architecture: str
    subArchitectures: list[str] | None


class Profile(TypedDict, total=False):
    """A seccomp profile in Docker's format. As in Docker, unknown fields are ignored."""

    defaultAction: str
    defaultErrnoRet: int | None
    architectures: list[str] | None
    archMap: list[_Architecture] | None
    flags: list[str] | None
    listenerPath: str | None
    listenerMetadata: str | None
    syscalls: list[_Rule] | None


@cache
def load_default_seccomp_profile() -> Profile:
    """Load the vendored copy of Docker's default profile."""
    return msgspec.json.decode(files(__package__).joinpath("seccomp.json").read_bytes(), type=Profile)


def parse_seccomp_profile(text: str) -> Profile:
    """Parse a JSON profile. Raises EngineError if it is malformed."""
    try:
        profile = msgspec.json.decode(text, type=Profile)
    except msgspec.ValidationError as error:
        raise EngineError(
            f"invalid seccomp profile: expected Docker's profile format: {error}",
            code="invalid_seccomp_profile",
        ) from error
    except (msgspec.DecodeError, RecursionError) as error:
        raise EngineError(
            f"the seccomp profile is not valid JSON: {error}", code="invalid_seccomp_profile"
        ) from error
    # dockerd also rejects this combination.
    if profile.get("architectures") and profile.get("archMap"):
        raise EngineError(
            "invalid seccomp profile: architectures and archMap are mutually exclusive",
            code="invalid_seccomp_profile",
        )
    return profile


# -- per-container resolution --------------------------------------------------------------------------------
def resolve_seccomp_profile(
    profile: Profile, capabilities: Collection[str], host: HostProperties
) -> Json | None:
    """Return `linux.seccomp`, or None if the profile is empty."""
    if not profile.get("defaultAction") and not profile.get("syscalls"):
        return None
    arch_name, native = _ARCHITECTURES.get(host.architecture, (host.architecture, ""))
    resolved = {
        name: value
        for name, value in profile.items()
        if name not in ("archMap", "syscalls") and value is not None
    }
    for entry in profile.get("archMap") or ():
        if entry.get("architecture") == native:
            # Each extra architecture adds milliseconds to every container start.
            sub_architectures = [
                name
                for name in entry.get("subArchitectures") or ()
                if name not in host.unsupported_architectures
            ]
            resolved["architectures"] = [native, *sub_architectures]
    resolved["syscalls"] = [
        _to_oci_rule(rule)
        for rule in profile.get("syscalls") or ()
        if _is_applicable(rule, frozenset(capabilities), arch_name, host.kernel)
    ]
    return resolved


def _to_oci_rule(rule: _Rule) -> Json:
    """Strip a rule's conditions, and convert the legacy `name` field to `names`."""
    names = {"names": [rule["name"]]} if rule.get("name") else {}
    return {
        **{
            key: value
            for key, value in rule.items()
            if key not in _DOCKER_ONLY_KEYS and value not in (None, [])
        },
        **names,
    }


def _is_applicable(
    rule: _Rule, capabilities: frozenset[str], architecture: str, kernel: tuple[int, int]
) -> bool:
    """Return True if the container matches all of the rule's `includes` and none of its `excludes`."""
    includes, excludes = rule.get("includes") or {}, rule.get("excludes") or {}
    if architecture in (excludes.get("arches") or ()) or capabilities.intersection(
        excludes.get("caps") or ()
    ):
        return False
    if (excluded_kernel := excludes.get("minKernel")) and kernel >= _parse_kernel_version(excluded_kernel):
        return False
    if (architectures := includes.get("arches")) and architecture not in architectures:
        return False
    return capabilities.issuperset(includes.get("caps") or ()) and kernel >= _parse_kernel_version(
        includes.get("minKernel") or "0.0"
    )


def _parse_kernel_version(text: str) -> tuple[int, int]:
    """Parse a kernel version such as `5.12`."""
    try:
        major, minor = text.split(".")[:2]
        return int(major), int(minor)
    except ValueError as error:
        raise EngineError(
            f"invalid kernel version {text!r} in seccomp profile: expected a version such as 5.12",
            code="invalid_seccomp_profile",
        ) from error
