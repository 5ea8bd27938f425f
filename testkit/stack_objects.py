"""Reads a cluster's stack objects in a form that can be compared with those of another cluster."""

import json
from pathlib import Path
from typing import Any

from testkit.api_client import get

_VXLAN_OPTION = "com.docker.network.driver.overlay.vxlanid_list"


def fetch_stack_objects(socket: Path, stack: str) -> dict[str, Any]:
    """Return the services, networks, secrets, configs and stored file.

    IDs are replaced by names. Versions, timestamps and allocated addresses are omitted.
    """
    objects, names = dict[str, Any](), dict[str, str]()
    for kind in ("service", "network", "secret", "config"):
        for item in get(socket, f"/{kind}s"):
            key = f"{kind} {item.get('Spec', item)['Name']}"
            names[item.get("ID") or item["Id"]] = key
            if kind == "network":
                objects[key] = {
                    **_omit(item, "Created", "Shoal"),
                    "IPAM": _omit(item["IPAM"], "Config"),
                    "Options": _omit(item["Options"], _VXLAN_OPTION),
                }
            else:
                objects[key] = {"Spec": item["Spec"], "Shoal": _omit(item.get("Shoal"), "SpecVersions")}
    file = get(socket, f"/shoal/stacks/{stack}/file")
    objects["file"] = {field: file.get(field) for field in ("Text", "Variables", "IsProject", "Edits")}
    text = json.dumps(objects)
    for object_id, name in names.items():
        text = text.replace(object_id, name)
    return dict(json.loads(text))


def _omit(fields: dict[str, Any] | None, *names: str) -> dict[str, Any]:
    return {name: value for name, value in (fields or {}).items() if name not in names}
