"""Allowlist of the daemon API requests that the frontend may send.

API access is equivalent to root on every node. The allowlist limits the impact of script injection, for
example by blocking privileged containers. Paths are matched in their raw, percent-encoded form.
"""

import json
import re
from typing import Any

lazy from stack_specs.writing.hidden_variables import hide_values, may_have_values

_ID = r"[\w.~%:@!$&'()*+,;=-]+"
_READ_PATHS = (
    r"/(info|version|swarm|nodes|services|tasks|networks|secrets|configs)",
    rf"/(nodes|services|tasks|networks|secrets|configs)/{_ID}",
    r"/shoal/(audit|timeline|status|usage|load|stacks|volumes|backups|cluster/backup|users|teams|sessions|whoami)",
    rf"/shoal/(services|tasks)/{_ID}/why",
    rf"/shoal/services/{_ID}/(history|load)",
    rf"/shoal/(secrets|configs)/{_ID}/versions",
    rf"/shoal/nodes/{_ID}/([a-z]+|system/df|volume-moves)",
    rf"/shoal/stacks/{_ID}/(file|variables)",  # the listing has no values
    rf"/shoal/stacks/{_ID}/deployments/[0-9]+/diff",
    r"/shoal/(account/passkeys|progress)",
)
_DISTRIBUTION_PATH = re.compile(
    r"/distribution/([A-Za-z0-9][\w.:@-]*(?:/[A-Za-z0-9][\w.:@-]*)*)/json", re.ASCII
)
"""No component of an image name can start with a dot, which prevents path traversal with `..`."""
# Image lookups count as writes, because the frontend needs them only before an update.
_WRITE_PATHS = {
    "GET": (
        _DISTRIBUTION_PATH.pattern,
        _DISTRIBUTION_PATH.pattern.replace("/distribution/", "/shoal/images/").replace("/json", "/pinned"),
    ),
    "POST": (
        r"/(services|networks|secrets|configs)/create",
        rf"/(services|nodes|secrets|configs)/{_ID}/update",
        rf"/shoal/services/{_ID}/[a-z]+",
        rf"/shoal/stacks/{_ID}/file",
        rf"/shoal/nodes/{_ID}/images/prune",
        rf"/shoal/volumes/{_ID}/(backup|restore|home|move)",
        rf"/shoal/stacks/{_ID}/(rollback|variables/apply|sync|pause|unpause|repository|repository/preview)",
        r"/swarm/update",  # cluster settings
        r"/shoal/notify-test",
        r"/shoal/stacks/check",  # dry-run validation
        rf"/shoal/users/{_ID}/invitation",
        rf"/shoal/teams/(create|{_ID}/update)",
        r"/shoal/account/passkeys(/begin)?",
    ),
    "PUT": (rf"/shoal/teams/{_ID}/members/{_ID}",),
    "DELETE": (
        rf"/shoal/teams/{_ID}(/members/{_ID})?",
        rf"/(services|nodes|networks|secrets|configs)/{_ID}",
        rf"/shoal/(sessions|users|credentials|account/passkeys)/{_ID}",
        rf"/shoal/stacks/{_ID}/repository",
        rf"/shoal/nodes/{_ID}/volumes/{_ID}",
        rf"/shoal/volumes/{_ID}/(backup|restore|move)",
    ),
}
_READ_PATTERN = re.compile("|".join(_READ_PATHS), re.ASCII)
_WRITE_MATCHERS = {
    method: re.compile("|".join(paths), re.ASCII).fullmatch for method, paths in _WRITE_PATHS.items()
}


def is_allowed_read(method: str, path: str) -> bool:
    """Return True if the request is an allowlisted read."""
    return method == "GET" and _READ_PATTERN.fullmatch(path) is not None


def is_allowed_write(method: str, path: str) -> bool:
    """Return True if the request is an allowlisted write. A read-only console rejects these."""
    return method in _WRITE_MATCHERS and _WRITE_MATCHERS[method](path) is not None


def parse_distribution_image(path: str) -> str:
    """Return the image reference in a `/distribution` path, or "" for any other path.

    The server attaches the user's registry credentials for that image.
    """
    match = _DISTRIBUTION_PATH.fullmatch(path)
    return match[1] if match else ""


def may_contain_secrets(path: str) -> bool:
    """Return True if the response may contain join tokens or config data."""
    return path == "/swarm" or path.split("/")[1] == "configs"


def redact_secrets(path: str, response: Any, *, read_only: bool) -> bytes:
    """Return the JSON-encoded response with config data removed.

    For a read-only console, also removes join tokens.
    """
    if path == "/swarm":
        if read_only:
            response.pop("JoinTokens", None)
        return json.dumps(response).encode()
    configs = response if isinstance(response, list) else (response,)
    for config in configs:
        if "Spec" in config:
            config["Spec"].pop("Data", None)
    return json.dumps(response).encode()


def hide_variable_values(body: bytes) -> bytes:
    """Return a JSON response without the values of variables, for a read-only console."""
    if not may_have_values(body):
        return body
    response = json.loads(body)
    hide_values(response)
    return json.dumps(response).encode()
