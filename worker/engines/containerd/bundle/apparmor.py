"""Default AppArmor profile for containers, equivalent to Docker's.

On hosts with AppArmor enabled, the profile is loaded before the first container starts.
"""

import hashlib
import subprocess
from functools import cache
from importlib.resources import files
from pathlib import Path

from worker.engines.host_dns import read_text_or_empty
from worker.interfaces import EngineError

DOCKER_DEFAULT_PROFILE = "docker-default"
"""Name of Docker's default profile. Services that request it get Shoal's default profile."""


_PROFILE_PREFIX = "shoal-default-"
"""Prefix of Shoal's profile names. A content hash follows, so an upgrade never replaces a profile in use."""
_ABI, _TUNABLES, _BASE = _OPTIONAL_INCLUDES = ("abi/3.0", "tunables/global", "abstractions/base")


def load_default_profile(root: Path, parser: str | None) -> str:
    """Load the default profile and return its name.

    Returns an empty string if AppArmor is disabled or apparmor_parser is missing. Raises EngineError if
    loading fails.

    The name includes a hash of the rules, so it cannot collide with the profile of dockerd or of an older
    Shoal version, and running containers are unaffected.
    """
    if parser is None or not is_apparmor_enabled(root):
        return ""
    name, _ = render_profile(_find_includes(root))
    ensure_profile_loaded(name, root, parser)
    return name


def is_apparmor_enabled(root: Path = Path("/")) -> bool:
    return read_text_or_empty(root / "sys/module/apparmor/parameters/enabled").startswith("Y")


def ensure_profile_loaded(name: str, root: Path, parser: str | None) -> None:
    """Reload a Shoal profile if it was unloaded, for example by an AppArmor upgrade.

    Exec fails in a container whose profile is missing. A profile from any earlier release is reloaded with
    the current rules. Raises EngineError.
    """
    if parser is None or not name.startswith(_PROFILE_PREFIX) or name in _read_loaded_profiles(root):
        return
    current_name, text = render_profile(_find_includes(root))
    result = subprocess.run(
        # -K skips the on-disk cache; -r replaces an existing profile.
        (parser, "-Kr"),
        input=text.replace(current_name, name),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise EngineError(
            f"cannot load AppArmor profile {name}: {result.stderr.strip()}",
            code="apparmor_load_failed",
            profile=name,
        )


def unload_profiles(root: Path, parser: str | None) -> None:
    """Unload all Shoal profiles from the kernel, ignoring errors."""
    for name in _read_loaded_profiles(root):
        if parser is not None and name.startswith(_PROFILE_PREFIX):
            subprocess.run(
                (parser, "-R"), input=f"profile {name} {{}}\n", capture_output=True, text=True, check=False
            )


def _read_loaded_profiles(root: Path) -> frozenset[str]:
    """Return the names of the loaded profiles. Each line has the form `name (mode)`."""
    lines = read_text_or_empty(root / "sys/kernel/security/apparmor/profiles").splitlines()
    return frozenset(line.rpartition(" (")[0] for line in lines)


def _find_includes(root: Path) -> frozenset[str]:
    """Return the optional AppArmor include files installed on this host."""
    return frozenset(
        include for include in _OPTIONAL_INCLUDES if (root / "etc/apparmor.d" / include).exists()
    )


@cache
def render_profile(includes: frozenset[str]) -> tuple[str, str]:
    """Return the profile's name and text, given the include files available in /etc/apparmor.d.

    Without an ABI declaration, the kernel's latest ABI applies, in which `network` excludes Unix sockets. On
    Linux 6.17 and later, that prevents databases and other software from starting.
    """
    preamble = [f"abi <{_ABI}>,"] if _ABI in includes else []
    preamble.append(f"#include <{_TUNABLES}>" if _TUNABLES in includes else "@{PROC}=/proc/")
    rules = files(__package__).joinpath("apparmor.profile").read_text()
    if _BASE in includes:
        rules = rules.replace("{\n", f"{{\n  #include <{_BASE}>\n\n", 1)
    text = "\n".join((*preamble, "", rules))
    name = f"{_PROFILE_PREFIX}{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    return name, text.replace("PROFILE", name)
