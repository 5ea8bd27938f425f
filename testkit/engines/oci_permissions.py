"""Compares the permissions granted by two OCI runtime specs.

Only permissions that the first spec grants and the second denies are reported.

Rules are compared by effect rather than text, by evaluating them on the values that appear in either spec and
on the adjacent values.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

Json = Mapping[str, Any]

_ALLOWED = ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG")
_APPARMOR = re.compile(rb'profile "?\{\{\.Name\}\}"? flags=\([a-z_,]+\) \{\n(.*?)\n\}\n', re.DOTALL)
_OBSOLETE_RULES = {
    "deny @{PROC}/{[^1-9],[^1-9][^0-9],[^1-9s][^0-9y][^0-9s],[^1-9][^0-9][^0-9][^0-9/]*}/** w,": "until 2026-02 it lacked some slashes",
    "deny @{PROC}/{[^1-9],[^1-9][^0-9],[^1-9s][^0-9y][^0-9s],[^1-9][^0-9][^0-9][^0-9]*}/** w,": "likewise",
    "deny @{PROC}/mem rwklx,": "there is no such file",
    "deny @{PROC}/kmem rwklx,": "there is no such file",
}
"""Rules from older AppArmor profiles that ours omits on purpose, mapped to the reason."""


def find_extra_permissions(ours: Json, reference: Json) -> list[str]:
    """Describe each permission that our spec grants and the reference spec denies."""
    our_linux, reference_linux = ours["linux"], reference["linux"]
    unmasked = set(reference_linux["maskedPaths"]) - set(our_linux["maskedPaths"])
    writable = set(reference_linux["readonlyPaths"]) - {
        *our_linux["readonlyPaths"],
        *our_linux["maskedPaths"],
    }
    extra_capabilities = set(ours["process"]["capabilities"]["bounding"]) - set(
        reference["process"]["capabilities"]["bounding"]
    )
    return [
        *(f"{path} is not hidden" for path in sorted(unmasked)),
        *(f"{path} can be written to" for path in sorted(writable)),
        *(f"{capability} is given" for capability in sorted(extra_capabilities)),
        *_find_extra_devices(our_linux["resources"]["devices"], reference_linux["resources"]["devices"]),
        *_find_extra_syscalls(our_linux["seccomp"], reference_linux["seccomp"]),
    ]


def _find_extra_devices(ours: Sequence[Json], reference: Sequence[Json]) -> Iterator[str]:
    devices = {
        (rule["type"], rule.get("major", -1), rule.get("minor", -1))
        for rule in (*ours, *reference)
        if rule.get("type", "a") != "a"
    }
    for device in sorted({*devices, ("b", 8, 0), ("c", 1, 1)}):  # also check /dev/sda and /dev/mem
        for access in "rwm":
            if _is_device_allowed(ours, device, access) and not _is_device_allowed(reference, device, access):
                yield "device {} {}:{} can be opened ({})".format(*device, access)


def _is_device_allowed(rules: Sequence[Json], device: tuple[str, int, int], access: str) -> bool:
    """Return True if the rules allow this access to the device. The last matching rule wins."""
    allowed = False
    for rule in rules:
        pattern = (rule.get("type", "a"), rule.get("major", -1), rule.get("minor", -1))
        if access in rule["access"] and all(
            expected in ("a", -1, actual) for expected, actual in zip(pattern, device, strict=True)
        ):
            allowed = rule["allow"]
    return bool(allowed)


def _find_extra_syscalls(ours: Json, reference: Json) -> Iterator[str]:
    rules = [*ours["syscalls"], *reference["syscalls"]]
    for name in sorted({name for rule in rules for name in rule["names"]}):
        comparisons = {
            (argument["index"], argument["value"])
            for rule in rules
            if name in rule["names"]
            for argument in rule.get("args") or ()
        }
        indexes = {index for index, _ in comparisons} or {0}
        for index in indexes:
            values = {
                0,
                *(
                    value + offset
                    for argument_index, value in comparisons
                    if argument_index == index
                    for offset in (-1, 0, 1)
                    if value + offset >= 0
                ),
            }
            extra_values = [
                value
                for value in sorted(values)
                if _is_syscall_allowed(ours, name, index, value)
                and not _is_syscall_allowed(reference, name, index, value)
            ]
            if extra_values:
                yield f"system call {name} is allowed" + (
                    f" with {', '.join(map(str, extra_values))} as argument {index}" if comparisons else ""
                )


def _is_syscall_allowed(profile: Json, name: str, index: int, value: int) -> bool:
    """Return True if the syscall is allowed with `value` at `index`. Other arguments are assumed to match."""
    matching = [
        rule
        for rule in profile["syscalls"]
        if name in rule["names"]
        and all(_matches_argument(argument, index, value) for argument in rule.get("args") or ())
    ]
    return any(rule["action"] in _ALLOWED for rule in matching) or (
        not matching and profile["defaultAction"] in _ALLOWED
    )


def _matches_argument(argument: Json, index: int, value: int) -> bool:
    if argument["index"] != index:
        return True
    operand = argument["value"]
    match argument["op"]:
        case "SCMP_CMP_MASKED_EQ":
            return bool(value & operand == argument.get("valueTwo", 0))
        case "SCMP_CMP_EQ":
            return bool(value == operand)
        case "SCMP_CMP_NE":
            return bool(value != operand)
        case "SCMP_CMP_LT":
            return bool(value < operand)
        case "SCMP_CMP_LE":
            return bool(value <= operand)
        case "SCMP_CMP_GT":
            return bool(value > operand)
        case "SCMP_CMP_GE":
            return bool(value >= operand)
        case other:
            raise AssertionError(f"unknown comparison {other}")


def find_missing_denials(profile: str, binary: Path) -> list[str]:
    """Return the deny rules of the AppArmor profile embedded in `binary` that `profile` lacks."""
    embedded = _APPARMOR.search(binary.read_bytes())
    assert embedded is not None, f"{binary} has no AppArmor profile where it was: look for it again"
    ours = {_strip_comment(line) for line in profile.splitlines()}
    reference = [_strip_comment(line) for line in embedded[1].decode().splitlines()]
    return [
        f"AppArmor: {line}"
        for line in reference
        if line.startswith("deny ") and line not in ours and line not in _OBSOLETE_RULES
    ]


def _strip_comment(line: str) -> str:
    return line.partition(" #")[0].strip()
