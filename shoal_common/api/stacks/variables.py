"""A project's stored variables and files, which take the place of those that Git does not carry.

Both are values in one table. The key of a variable is its name, and the key of a file is its path from the
project directory, such as `./secrets/key`.
"""

import hashlib
import posixpath
import re
from collections.abc import Mapping

from shoal_common.api.ids import Id
from shoal_common.api.values import Value
from shoal_common.api.variable_uses import ServiceUses

DOTENV_KEY = "./.env"
HIDDEN_VALUE = "(hidden)"
"""What a viewer gets in place of a variable's value."""
LOCAL_VARIABLES = frozenset({"COMPOSE_PROJECT_NAME", "COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE"})
"""These select the project or its source of variables, so they cannot be stored."""
MAX_STORED_BYTES, MAX_STORED_KEYS = 500 * 1024, 1000
_NAME = re.compile(r"[\w.\[\]-]{1,255}")


class Environment(Value, frozen=True, kw_only=True, tag="environment", tag_field="t"):
    """It is separate from the stack object, because it exists before the first `up` and after `down`."""

    id: Id
    """The project's name."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    values: Mapping[str, bytes] = {}
    change_id: Id = ""
    """Identifies the last change of the values."""
    unreviewed: Mapping[str, str] = {}
    """By key, the team member whose change or removal no administrator has accepted."""
    teams: tuple[str, ...] = ()
    """The first teams that owned the project with these values. A removed team is an empty string."""
    is_restricted: bool = False
    """True if only administrators have access. See `manager.access.teams.variables`."""

    def __repr__(self) -> str:
        return f"Environment({self.id!r})"

    def hash_values(self) -> dict[str, str]:
        return {
            key: hashlib.sha256(f"{self.id}\0{key}\0".encode() + value).hexdigest()[:32]
            for key, value in self.values.items()
        }

    def list_differences(self, deployed: Mapping[str, str]) -> list[str]:
        """Return the keys that differ from the digests that a deployment recorded."""
        stored = self.hash_values()
        return sorted(key for key in {*stored, *deployed} if stored.get(key) != deployed.get(key))


class StoredValues(Value, frozen=True, kw_only=True, omit_defaults=False):
    """What someone who may deploy a project knows of its `Environment`."""

    keys: tuple[str, ...] = ()
    values: Mapping[str, bytes] = {}
    """Empty in a listing."""
    change_id: Id = ""
    waiting: tuple[str, ...] = ()
    """The keys whose change or removal has not reached all the services that use them."""
    unused: tuple[str, ...] = ()
    new_unused: tuple[str, ...] = ()
    """Those of the unused keys that were stored after the last deployment. Edited files may use them."""
    users: Mapping[str, tuple[str, ...]] = {}
    """By key, the services that use it."""
    environments: Mapping[str, Mapping[str, tuple[str, ...]]] = {}
    """By service, its environment variables that come from stored ones, each with their keys."""
    replaced: tuple[str, ...] = ()
    """In the response to a change, the keys that had another value before."""
    warnings: tuple[str, ...] = ()
    unreviewed: Mapping[str, str] = {}
    """Empty unless the reader is an administrator."""
    is_stack_file: bool = False
    """True if the name belongs to a stack file, which does not use stored values."""
    is_synced: bool = False
    sync_keys: tuple[str, ...] = ()
    """What the project's Git sync took from a checkout. These values are never returned."""

    def __repr__(self) -> str:
        return f"StoredValues({self.keys})"

    @property
    def variables(self) -> dict[str, str]:
        return {key: value.decode() for key, value in self.values.items() if not is_file_key(key)}


class StoredUse(Value, frozen=True, kw_only=True):
    """How a deployment was rendered from stored values."""

    change_id: Id = ""
    used: tuple[str, ...] = ()
    """The stored keys that the files use."""
    overridden: tuple[str, ...] = ()
    """The keys for which the deployment has other values."""
    from_shell: tuple[str, ...] = ()
    unset: tuple[str, ...] = ()
    """The variables that the files use, but that have no value."""
    local_inputs: tuple[str, ...] = ()
    """The unreviewed keys that can select files or variables on the client's computer."""
    is_reviewed: bool = False
    """True if an administrator has already accepted the team members' changes."""
    services: Mapping[str, ServiceUses] = {}
    """By full name."""


class ServiceChange(Value, frozen=True, kw_only=True, omit_defaults=False):
    """What `project env apply` does to one service."""

    service: str
    keys: tuple[str, ...]
    restarts: bool


class ApplyOutcome(Value, frozen=True, kw_only=True, omit_defaults=False):
    changes: tuple[ServiceChange, ...] = ()
    change_id: Id = ""
    """The change of the stored values that a preview is for."""
    revision: int = 0
    """0 for a preview, and if nothing was changed."""
    warnings: tuple[str, ...] = ()


def is_file_key(key: str) -> bool:
    return "/" in key


def make_file_key(path: str) -> str:
    """`path` is relative to the project directory."""
    return f"./{posixpath.normpath(path)}"


def find_value_error(key: str, value: bytes) -> str:
    """Return why a value cannot be stored, or "". An invalid key is not quoted, as it may be a value."""
    if is_file_key(key):
        is_valid = key == make_file_key(key) and key.isprintable() and len(key) < 1024
        if not is_valid or key in (DOTENV_KEY, "./."):
            return "invalid file path: expected a path such as ./secrets/key, other than ./.env"
        return ""
    if not _NAME.fullmatch(key):
        return "invalid variable name: use letters, digits and underscores"
    if key in LOCAL_VARIABLES:
        return f"{key} cannot be stored, because it selects the project or its env files. Set it in the shell"
    if b"\0" in value or value.decode(errors="replace").encode() != value:
        return f"the value of {key} is not UTF-8 text. Encode it as base64, or import it as a file"
    return ""


def describe_unread(project: str) -> str:
    return (
        f"cannot deploy {project}: it has stored variables, which this deployment did not read. No changes "
        "were made. Deploy it again, with a client that is newer than 1.3"
    )


def describe_unreviewed(unreviewed: Mapping[str, str]) -> str:
    return "; ".join(
        f"team member {user} changed {', '.join(sorted(k for k in unreviewed if unreviewed[k] == user))}"
        for user in sorted({*unreviewed.values()})
    )
