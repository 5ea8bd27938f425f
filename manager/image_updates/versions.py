"""Parses image tags and orders them by version. No I/O.

Tags have no formal structure, so their parts are recognized by convention:

    16.4.0-rc1-debian-12-r5
    version: 16.4.0    pre-release: rc1    variant: debian-12    build: r5

An update may raise build counters, and the version as far as the policy allows. It never changes the variant,
whose numbers are versions of other software: `pg15`, `jdk8`, `php8.1`, `alpine3.20`. Unversioned tags, such
as `latest` or `php8.2-fpm`, are tracked by digest instead.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from shoal_common.api.images.image_updates import PINNED_VERSION_COMPONENTS

_NUMBER = re.compile(r"[0-9]+")
_COMMIT = re.compile(r"(?<![0-9a-f])(?=[0-9a-f]*[a-f])(?=[a-f]*[0-9])[0-9a-f]{7,}")
"""A commit hash, whose digits are not a version."""
_VERSION_PATTERNS = tuple(
    re.compile(pattern)
    for pattern in (
        # At the start: 1.27.0, v3, 8u392, 2024-01-02, RELEASE.2024-01-02T03-04-05Z
        r"^(?:[A-Za-z]+[.-]|v)?(\d{4}-\d\d-\d\d(?:T\d\d-\d\d-\d\d)?)",
        r"^[vV]?(\d+(?:[.u]\d+)*)",
        # After a variant: pg16-v1.2, amd64-1.2.3, pg16.4-ts2.17.0
        r"[-_][vV](\d+(?:\.\d+)+)",
        r"[-_](\d+(?:\.\d+){2,})",
        r"(?<![\d.])(\d+(?:\.\d+){2,})",
        # release-1.2, bookworm-20241016, b3901
        r"(?:^|-)(?:release|version|stable|amd64|arm64|arm64v8|arm32v7)[-.]?[vV]?(\d+(?:\.\d+)*)",
        r"[-_](20\d{6,}(?:\.\d+)*)",
        r"^(?:b|r|build)[-.]?(\d+)$",
    )
)
"""Patterns that locate the version in a tag. The first match wins."""
_STAGES = {"a": 0, "alpha": 0, "b": 1, "beta": 1, "m": 1, "milestone": 1, "pre": 2, "preview": 2, "rc": 3}
_STABLE: tuple[int, ...] = (max(_STAGES.values()) + 1,)
_PRE_RELEASE = re.compile(
    r"(?:(?:^|[-._])(alpha|beta|milestone|preview|pre|rc)(?:[-.]?(\d+(?:\.\d+)*))?|^(a|b|[-.]m)(\d+))(?![a-z\d])",
    re.IGNORECASE,
)
_BUILD = re.compile(
    r"(?:(?:^|[-._])(?:ls|r|rev|revision|b|build|p|patch|post|cu|ce|ee|k3s|security|hotfix)[-.]?(\d+)"
    r"|[-._](20\d{6,}(?:\.\d+)?)|^[-_](\d+)(?!\.)|(?<=\d)-(\d+)$)(?![a-z\d])",
    re.IGNORECASE,
)
"""A named counter, a date, or a bare number that is not attached to a word (unlike `debian-12`)."""


class Version(NamedTuple):
    """A parsed tag."""

    numbers: tuple[int, ...]
    stage: tuple[int, ...]
    """Orders the pre-releases of a version before its stable release."""
    builds: tuple[int, ...]
    variant: str
    """The tag without its pre-release, and with version and build numbers masked as `#`."""

    @property
    def rank(self) -> tuple[tuple[int, ...], ...]:
        return self.numbers, self.stage, self.builds


def parse_tag(tag: str) -> Version | None:
    """Return the parts of a tag, or None if it has no version."""
    version_match = next(filter(None, (pattern.search(tag) for pattern in _VERSION_PATTERNS)), None)
    if version_match is None or _COMMIT.search(tag):
        return None
    suffix, stage = tag[version_match.end(1) :], _STABLE
    if pre_release := _PRE_RELEASE.search(suffix):
        name = (pre_release[1] or pre_release[3]).lstrip("-.").lower()
        stage = (_STAGES[name], *_extract_numbers(pre_release[2] or pre_release[4] or ""))
        suffix = suffix[: pre_release.start()] + suffix[pre_release.end() :]
    builds = list[int]()

    def mask(build: re.Match[str]) -> str:
        counter = next(filter(None, build.groups()))
        builds.extend(_extract_numbers(counter))
        return build[0].removesuffix(counter) + _mask_numbers(counter)

    variant = tag[: version_match.start(1)] + _mask_numbers(version_match[1]) + _BUILD.sub(mask, suffix)
    return Version(_extract_numbers(version_match[1]), stage, tuple(builds), variant)


def is_upgradable_tag(tag: str, policy: str) -> bool:
    """Return True if the policy can move the service from this tag to another.

    Otherwise only the digest is tracked, as for `latest`, or for `17` when the major version is fixed.
    """
    current, fixed_parts = parse_tag(tag), PINNED_VERSION_COMPONENTS.get(policy)
    if current is None or fixed_parts is None:
        return False
    return len(current.numbers) > fixed_parts or bool(current.builds) or current.stage != _STABLE


def newer_tags(tag: str, tags: Iterable[str], policy: str, failed_tag: str = "") -> list[str]:
    """Return the newer tags that the policy allows, best first.

    A pre-release moves to a stable release if there is one. A stable release never moves to a pre-release.

    `failed_tag` is a tag that was rolled back. Older tags are excluded, because a service that is
    incompatible with the new versions would be disrupted once per tag. `failed_tag` itself is included,
    because it may have been pushed again.
    """
    current = parse_tag(tag)
    if current is None:
        return []
    same_variant = {
        other: version for other, version in _parse_all(tags) if version.variant == current.variant
    }
    is_bare_variant = _has_bare_variant(current, list(same_variant.values()))
    newer = {
        other: version
        for other, version in same_variant.items()
        if _is_allowed(current, version, policy)
        and (not is_bare_variant or version.builds[0] == current.builds[0])
    }
    oldest = newer.get(failed_tag, current)
    allowed = (other for other, version in newer.items() if version.rank >= oldest.rank)
    return sorted(
        allowed,
        key=lambda candidate: (newer[candidate].stage == _STABLE, newer[candidate].rank, candidate),
        reverse=True,
    )


def tags_outside_policy(tag: str, tags: Sequence[str], policy: str) -> list[str]:
    """Return the newer tags that the policy excludes, most relevant first.

    These are versions that exist only for a later release of the variant, then those of wider policies.
    """
    current = parse_tag(tag)
    if current is None:
        return []
    variants = [
        (version.numbers, [-number for number in _extract_numbers(version.variant)], version.builds, other)
        for other, version in _parse_all(tags)
        if _mask_numbers(version.variant) == _mask_numbers(current.variant)
        and _extract_numbers(version.variant) > _extract_numbers(current.variant)
        and version.numbers > current.numbers
        and _is_allowed(current, version, policy)
    ]
    excluded = [max(variants)[-1]] if variants else []
    for wider in ("minor", "major"):
        if PINNED_VERSION_COMPONENTS[wider] < PINNED_VERSION_COMPONENTS[policy]:
            excluded += (
                candidate
                for candidate in newer_tags(tag, tags, wider)
                if required_policy(tag, candidate) == wider
            )
    return excluded


def required_policy(tag: str, target_tag: str) -> str:
    """Return the narrowest policy that allows an update from `tag` to `target_tag`, or "" if none does."""
    return next(
        (policy for policy in ("patch", "minor", "major") if newer_tags(tag, [target_tag], policy)), ""
    )


def release_series(tag: str, target_tag: str) -> tuple[int, ...]:
    """Return the release series of `target_tag`: (major, minor) if it has the same major version as `tag`,
    else (major,).
    """
    current, version = parse_tag(tag), parse_tag(target_tag)
    assert current is not None and version is not None  # noqa: PT018
    return version.numbers[: 2 if version.numbers[0] == current.numbers[0] else 1]


def _is_allowed(current: Version, other: Version, policy: str) -> bool:
    fixed_parts = PINNED_VERSION_COMPONENTS[policy]
    if other.numbers[:fixed_parts] != current.numbers[:fixed_parts] or other.rank <= current.rank:
        return False
    return (other.stage == _STABLE or current.stage != _STABLE) and not _is_implausible_jump(
        current.numbers, other.numbers
    )


def _has_bare_variant(current: Version, published: Sequence[Version]) -> bool:
    """Return True if the bare number in a tag such as `1.2.3-15` is a variant rather than a build counter.

    A counter starts at 0 or 1, or never repeats. Variants are published side by side for several versions.
    """
    if not re.search(r"#-#(?:$|-)", current.variant) or not current.builds or current.builds[0] >= 100:
        return False
    versions = defaultdict[int, set[tuple[int, ...]]](set)
    for version in (current, *published):
        versions[version.builds[0]].add(version.numbers)
    return min(versions) > 1 and any(len(numbers) > 1 for numbers in versions.values())


def _is_implausible_jump(current: tuple[int, ...], numbers: tuple[int, ...]) -> bool:
    """Return True if the first differing component looks like a date or CI build number, not a version."""
    for position, (old, new) in enumerate(zip(current, numbers, strict=True)):
        if new != old:
            return len(str(new)) > len(str(old)) + 1 and (position == 0 or new >= 1000)
    return False


def _parse_all(tags: Iterable[str]) -> Iterable[tuple[str, Version]]:
    return ((tag, version) for tag in tags if (version := parse_tag(tag)) is not None)


def _extract_numbers(text: str) -> tuple[int, ...]:
    """Return (1, 27, 0) for `v1.27.0`."""
    return tuple(map(int, _NUMBER.findall(text)))


def _mask_numbers(text: str) -> str:
    """Return `v#.#.#` for `v1.27.0`."""
    return _NUMBER.sub("#", text)
