"""A daemon that answers all requests with hostile text: names, labels, errors, lines of logs, progress."""

import http.server
import json
import socketserver
from base64 import b64encode
from contextlib import suppress
from typing import Any

from shoal.cli.formatting import template_types
from shoal_common.api.features import FEATURE_LEVEL

EVIL = "x\x1b]0;title\x07\x1b[31m\r\nFORGED \x9b2J\u202egnp"

MADE_BY_THE_DAEMON = {
    "ID": "id1",
    "Id": "id1",
    "ServiceID": "id1",
    "TrustRoot": "-----BEGIN\n\x1b[A-----END\n",
}


def made(kind: str) -> Any:
    """An object of the API with a member of everything, all its text hostile."""
    simple = {
        "": EVIL,
        "int": 1,
        "float": 0.5,
        "bool": True,
        "time": "2026-01-01T00:00:00Z",
        "duration": 10**9,
        "any": {"Name": EVIL},
    }
    if kind in simple:
        return simple[kind]
    if kind == "bytes":
        return "G1tB4oCu"
    if kind.startswith("[]"):
        return [made(kind[2:])]
    if kind == "map" or kind.startswith("{}"):
        return {EVIL: made(kind[2:] if kind != "map" else "")}
    if kind.startswith("*"):
        return made(kind[1:])
    found: dict[str, Any] = {}
    for member in template_types._parse_type_table()[kind]:
        found |= (
            made(member.kind)
            if member.embedded
            else {member.key: MADE_BY_THE_DAEMON.get(member.key) or made(member.kind)}
        )
    return found


WHY = {
    "Name": EVIL,
    "ID": "id1",
    "RunningTasks": 1,
    "DesiredTasks": 2,
    "State": EVIL,
    "DesiredState": EVIL,
    "Reasons": [EVIL],
}
WHY |= {"Nodes": [{"Refused": [EVIL]}], "Tasks": [{**WHY, "Nodes": [{"Refused": [EVIL]}]}]}
MOVE = {"Name": EVIL, "Outcome": EVIL, "Node": EVIL, "Reason": EVIL, "Nodes": [{"Refused": [EVIL]}]}
DRAIN = {
    "Node": EVIL,
    "Order": EVIL,
    "Tasks": [MOVE],
    "Services": [{"Name": EVIL, "RunningTasks": 1, "LeastTasks": 0, "Away": True}],
}
REBOOTED = {"ID": "id1", "Name": EVIL, "Availability": EVIL, "InterruptsControlPlane": True, "MovedTasks": 1}
REBOOTED |= {"PinnedTasks": [MOVE], "ExceededBudgets": [EVIL]}
REBOOT = {"ID": "id1", "Nodes": [REBOOTED], "State": "completed", "Done": [EVIL], "Timeout": 1}
UPGRADE = {**REBOOT, "InProgress": False, "Snapshot": EVIL, "Warnings": [EVIL]}
UPGRADE["Nodes"] = [{**REBOOTED, "Role": EVIL, "Version": f"99 {EVIL}", "BuildID": EVIL}]
AMOUNT = {"NanoCPUs": 1, "MemoryBytes": 1}
USED = {"ID": "id1", "NodeID": "id1", "InUse": AMOUNT, "Problem": EVIL}
USAGE = {"Nodes": [{"ID": "id1", "Node": EVIL, "Total": AMOUNT, "Reserved": AMOUNT}], "Tasks": [USED]}
USAGE |= {"Scaling": [{"ServiceID": "id1", "Message": EVIL}]}
RUNS = {
    "Runs": [{"State": EVIL, "Run": 1, "Reason": EVIL, "StartedAt": "2026-01-01T00:00:00Z", "ExitCodes": [1]}]
}
VERSIONS = [
    {"Version": 1, "CreatedAt": "2026-01-01T00:00:00Z", "Services": [EVIL], "Tasks": 1, "CanGoBack": [EVIL]}
]
CLUSTER_BACKUP = {
    **dict.fromkeys(("Repository", "Schedule", "VerifySchedule", "BackupError", "VerificationError"), EVIL),
    **dict.fromkeys(("Backup", "Verification", "BackedUpAt", "VerifiedAt")),
    "Enabled": True,
    "Active": True,
    "Volumes": [EVIL],
    "NotBackedUp": [EVIL],
    "NotCovered": {EVIL: EVIL},
}
BACKUP = {
    "ClusterID": EVIL,
    "ID": EVIL,
    "At": "2026-01-01T00:00:00Z",
    "Volume": EVIL,
    "Size": 1,
    "Added": 1,
    "Node": EVIL,
    "IsDump": False,
}
COPY = {
    "Node": EVIL,
    "State": EVIL,
    "At": "2026-01-01T00:00:00Z",
    "Interval": 300_000_000_000,
    "StoodStill": 0.1,
    "Done": 0,
    "Size": 1,
    "Error": EVIL,
}
BACKUP |= {"Swarm": EVIL, "IsOurs": True}
KINDS = {
    "services": "Service",
    "nodes": "Node",
    "secrets": "Secret",
    "configs": "Config",
    "networks": "Network",
    "tasks": "Task",
}
DETAILS = b"com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t "


def _containers(method: str, parts: list[str]) -> Any:
    one = {
        "Id": EVIL,
        "Image": EVIL,
        "ImageID": EVIL,
        "Command": EVIL,
        "Names": [EVIL],
        "Status": EVIL,
        "Labels": {EVIL: EVIL},
        "Mounts": [{"Name": EVIL}],
    }
    if parts == ["containers", "json"]:
        return [
            {
                **one,
                "Ports": [
                    {"IP": EVIL, "PrivatePort": 1, "PublicPort": 2, "Type": EVIL},
                    {"PrivatePort": 3, "Type": EVIL},
                ],
            }
        ]
    facts = {**made("ContainerFacts"), "Config": {"Tty": False, "OpenStdin": False, "Image": EVIL}}
    return {
        "json": {**facts, "NetworkSettings": {"Ports": {"1/tcp": [{"HostIp": EVIL, "HostPort": EVIL}]}}},
        "changes": [{"Kind": 0, "Path": EVIL}],
        "prune": {"ContainersDeleted": [EVIL]},
        "stats": {"id": EVIL, "name": EVIL},
        "top": {"Titles": [EVIL], "Processes": [[EVIL]]},
        "wait": {"StatusCode": 1},
    }.get(parts[-1], {"Id": "id1", "Warnings": [EVIL]})


def _images(method: str, parts: list[str]) -> Any:
    if method == "DELETE":
        return [{"Deleted": EVIL}, {"Untagged": EVIL}]
    said = [
        {"status": EVIL, "id": EVIL, "progressDetail": {"current": 1, "total": 2}},
        {"status": EVIL},
        {"stream": EVIL.replace("\r\n", "")},
    ]
    moving = "".join(map(json.dumps, said)).encode()
    return {
        "create": moving,
        "push": moving,
        "load": moving,
        "history": [{"Id": EVIL, "CreatedBy": EVIL, "Comment": EVIL}],
        "prune": {"ImagesDeleted": [{"Deleted": EVIL}]},
        "search": [{"name": EVIL, "description": EVIL}],
    }.get(parts[-1]) or (
        [{"Id": EVIL, "Size": 1, "Created": 1, "RepoTags": [EVIL, f"{EVIL}:{EVIL}"]}]
        if parts == ["images", "json"]
        else made("ImageFacts")
    )


def _volumes(method: str, parts: list[str]) -> Any:
    return {"Volumes": [made("Volume")]} if len(parts) == 1 else {**made("Volume"), "VolumesDeleted": [EVIL]}


ENGINE = {
    "containers": _containers,
    "images": _images,
    "volumes": _volumes,
    "auth": lambda *_: {"Status": EVIL},
}
PLUGIN = {"Id": EVIL, "Name": EVIL, "Config": {"Description": EVIL}}
ENGINE["plugins"] = lambda _, parts: {
    "privileges": [{"Name": EVIL, "Value": [EVIL]}],
    "json": PLUGIN,
    "plugins": [PLUGIN],
}.get(parts[-1], {})
ENGINE["build"] = lambda *_: {"CachesDeleted": [EVIL]}


def _of_teams(method: str, parts: list[str]) -> Any:
    if parts[1] == "whoami":
        team = {"Name": EVIL, "Stacks": [EVIL], "Members": {EVIL: EVIL}}
        team |= dict.fromkeys(("LimitCPU", "LimitMemory", "UsedCPU", "UsedMemory"), 1)
        return {
            "Name": EVIL,
            "Administrator": True,
            "Proof": {"Kind": "token", "ExpiresAt": EVIL},
            "Teams": [team],
        }
    if parts[-1] == "grants":
        return {"Grants": [{"Kind": EVIL, "Name": EVIL}], "Warnings": [EVIL]}
    deed = {"At": "2026-01-01T00:00:00Z", "By": EVIL, "What": EVIL, "Index": 1}
    team = {
        **deed,
        "Name": EVIL,
        "Stacks": [EVIL],
        "Members": {EVIL: EVIL},
        "LimitCPU": 1,
        "UsedCPU": 1,
        "UsedMemory": 1,
        "LimitMemory": 1,
        "Token": EVIL,
        "Link": EVIL,
        "ExpiresAt": "2026-01-01T00:00:00Z",
    }
    shown = {"ID": EVIL, "MadeAt": "2026-01-01T00:00:00Z", "ExpiresAt": "2026-01-01T00:00:00Z"}
    session = {**shown, "Browser": EVIL, "Address": EVIL, "UsedAt": "2026-01-01T00:00:00Z"}
    return (
        [{**team, "Teams": {EVIL: EVIL}, "Tokens": [], "Certificates": [shown], "Sessions": [session]}]
        if method == "GET" and len(parts) == 2
        else team
    )


def _of_volumes(parts: list[str]) -> Any:
    if len(parts) == 2:
        place = {"NodeID": EVIL, "Node": EVIL, "State": EVIL}
        known = {
            "Name": EVIL,
            "Note": EVIL,
            "Tasks": [{"Name": EVIL, "ServiceID": "id1"}],
            "Home": place,
            "OldCopies": [place],
            "Backup": BACKUP,
            "Copy": COPY,
        }
        return [known, {**known, "Name": "a", "Home": {**place, "State": "ready"}, "HasData": True}]
    if parts[-1] == "home":
        return {"Home": EVIL, "AsOf": "2026-01-01T00:00:00Z"}
    ended = {
        "ID": "id1",
        "Ended": True,
        "Error": "" if parts[-1] == "backup" else EVIL,
        "Starting": [],
        "Warnings": [EVIL],
    }
    return {**COPY, **ended, "Backup": BACKUP, "Backups": [BACKUP]}


def _of_revisions(parts: list[str]) -> Any:
    texts = ("Stack", "Code", "Message", "Author", "Source", "Commit", "CommitSubject", "Name", "State")
    hostile, at = dict.fromkeys(texts, EVIL), "2026-01-01T00:00:00Z"
    change = {"Path": EVIL, "Before": EVIL, "After": EVIL}
    revision = {
        **hostile,
        **dict.fromkeys(("CreatedAt", "FinishedAt", "Deadline"), at),
        **dict.fromkeys(("Revision", "RolledBackTo", "RolledBackBy", "From"), 2),
        "RollbackCause": {**hostile, "Revision": 1},
        "IsCurrent": True,
        "Outcome": "live",
        "Changed": True,
        "Summary": {"Updated": [EVIL]},
        "PendingRestarts": [{"Service": EVIL, "After": [EVIL]}],
        "Services": [{**hostile, "Desired": 1, "Updated": 1, "Healthy": 1, "IsChanged": True}],
        "Steps": [{"Kind": EVIL, "Name": EVIL, "Action": "update", "Restarts": True, "Changes": [change]}],
        "Warnings": [EVIL],
    }
    return [revision] if parts[-1] == "deployments" else revision


_AT = "2026-01-01T00:00:00Z"
TIMELINE = {
    "Manager": EVIL,
    "Entries": [{"At": _AT, "Text": EVIL, "Reason": EVIL, "By": EVIL, "IsFailure": True, "Count": 1}],
    "Missing": [{"Records": EVIL, "Before": _AT}],
}


def answer(method: str, path: str) -> Any:
    parts = path.partition("?")[0].strip("/").split("/")
    if parts == ["shoal", "stacks", "check"]:
        return {"MostBytes": 10**6} if method == "GET" else []
    if parts[:2] == ["shoal", "stacks"] and (method, *parts[3:4]) in (
        ("GET", "deployments"),
        ("POST", "rollback"),
    ):
        return _of_revisions(parts)
    if parts == ["shoal", "status"]:
        cure = {"Text": EVIL, "Command": EVIL}
        return {
            "Leader": True,
            "Troubles": [{"Kind": EVIL, "Title": EVIL, "Reason": EVIL, "Meanwhile": EVIL, "Cure": cure}],
        }
    if parts[:2] == ["shoal", "nodes"] and parts[3:4] in (["images"], ["containers"], ["volumes"]):
        return ENGINE[parts[3]](method, parts[3:])
    if parts[:2] == ["shoal", "volumes"]:
        return _of_volumes(parts)
    if parts[0] == "shoal" and parts[1] in ("audit", "teams", "users", "whoami"):
        return _of_teams(method, parts)
    if parts[:2] == ["shoal", "nodes"] and parts[-1] == "df":
        return {"Volumes": [{**made("Volume"), "Name": EVIL}]}
    if parts[0] == "shoal":
        version = {"Spec": made("ServiceSpec"), "Version": {"Index": 1}, "ReplacedAt": "2026-01-01T00:00:00Z"}
        known = {
            "why": WHY,
            "reach": {
                **dict.fromkeys(("Name", "Host", "Address", "Task"), EVIL),
                "Port": 80,
                "Reachable": False,
                "Causes": [{"Message": EVIL}],
            },
            "timeline": TIMELINE,
            "pinned": {"Image": EVIL, "Platforms": []},
            "drain": DRAIN,
            "evictions": [],
            "progress": {"Index": 1, "Services": [{"ID": "id1", "State": "failed", "Message": EVIL}]},
            "unreachable-nodes": [{"ID": "id1", "Name": EVIL}],
            "reboot": REBOOT,
            "upgrade": UPGRADE,
            "cancel": {"Warnings": [EVIL]},
            "usage": USAGE,
            "versions": VERSIONS,
            "runs": RUNS,
            "run": {"Run": 1},
            "plan": {"Stack": "a", "Orphans": [EVIL]},
            "variables": {"Keys": [EVIL], "SyncKeys": [EVIL]} if "b" in parts else {},
            "read": {"Keys": [EVIL], "Values": {EVIL: b64encode(EVIL.encode()).decode()}},
            "apply": {"Changes": [{"Service": EVIL, "Keys": [EVIL], "Restarts": True}], "Warnings": [EVIL]},
            "deployments": {"Warnings": [EVIL]},
            "restore": {
                "ID": "a",
                "Volumes": [{"Name": EVIL, "Node": EVIL, "Backup": BACKUP}],
                "SourceReplica": 1,
                "Warnings": [EVIL],
            },
            "rebuild": {"Volumes": [{"Name": EVIL, "Node": EVIL}], "Warnings": [EVIL]},
            "file": {"Text": EVIL, "Author": EVIL, "Differences": [{"Service": EVIL}]},
            "deploy": {"Version": 1, "Services": {EVIL: "a"}, "Warnings": [EVIL]},
            "backups": [BACKUP],
            "backup": CLUSTER_BACKUP,
        }
        return known.get(parts[-1], [{**version, "Spec": made("NodeSpec")}, version])
    if parts[-1] == "logs":
        line = b"2026-01-01T00:00:00Z " * ("timestamps" in path) + DETAILS + EVIL.encode() + b"\r\n"
        return b"\x01\0\0\0" + len(line).to_bytes(4, "big") + line
    if parts[:2] == ["swarm", "init"]:
        return "id1"
    if parts[0] in ENGINE:
        return ENGINE[parts[0]](method, parts)
    if method != "GET":
        return {"ID": "id1", "Id": "id1", "Warnings": [EVIL], "Warning": EVIL, "NetworksDeleted": [EVIL]}
    if parts[0] in KINDS:
        one = made(KINDS[parts[0]])
        return one if len(parts) > 1 else [one]
    if parts[0] == "swarm":
        tokens = {
            "JoinTokens": {"Worker": EVIL, "Manager": EVIL},
            "TLSInfo": made("TLSInfo"),
            "UnlockKey": EVIL,
        }
        return {**made("Cluster"), **tokens, "RootRotationInProgress": False}
    container = {"Id": EVIL, "Image": EVIL, "Command": EVIL, "Names": [EVIL], "Status": EVIL}
    usage = {
        "Images": [{"Id": EVIL, "RepoTags": [EVIL]}],
        "Containers": [container],
        "Volumes": [{"Name": EVIL}],
    }
    return {
        "info": {**made("Info"), "DriverStatus": [[EVIL, EVIL]]},
        "version": made("ServerVersion"),
        "events": made("Event"),
        "system": usage,
        "metrics": b"shoal_feature_level 99\n",
    }.get(parts[0], {})


class HostileDaemon(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    refuses = False

    def log_message(self, *_: object) -> None:
        pass

    def address_string(self) -> str:
        return "unix"

    def _answer(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        while self.headers.get("Transfer-Encoding") and (size := int(self.rfile.readline(), 16)):
            self.rfile.read(size + 2)
        found = {"message": EVIL} if self.refuses else answer(self.command, self.path)
        body = found if isinstance(found, bytes) else json.dumps(found).encode()
        self.send_response(500 if self.refuses else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Shoal-Feature-Level", str(FEATURE_LEVEL))
        with suppress(ConnectionError):  # the command may have ended
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_POST = do_DELETE = _answer  # noqa: N815 - the names that http.server calls


class Listening(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
