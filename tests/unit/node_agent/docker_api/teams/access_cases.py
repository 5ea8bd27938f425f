"""What a team member may do with each route and control command. `test_access.py` runs these cases.

A case builds a request from two tenants: `own` is the caller's, and `x` owns the object under test. A route
or command has one case for each kind of object that it can name.
"""

import json
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from node_agent.docker_api.resources.extensions import EXTENSIONS_HEADER, resolve_extensions
from node_agent.docker_api.resources.requests import convert_json
from shoal.deploy.plan import DRIFT, OTHER_SERVICES, OVERRIDE_GIT, SHARED_VOLUME
from shoal_common.api import commands
from shoal_common.api.access.teams import PutMember, TeamRole
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import Renewal
from shoal_common.api.objects import UpdateStatus
from shoal_common.api.services.canaries import CanaryState
from shoal_common.api.specs import ConfigSpec, NetworkSpec, SecretSpec, StackSpec
from shoal_common.api.stacks.variables import Environment
from shoal_common.api.states import Kind, UpdateState
from shoal_common.api.storage.file_deliveries import TreeUpdate
from shoal_common.api.storage.volumes import BackupRun, VolumeBackup, VolumeRestore
from shoal_common.api.variable_uses import ServiceUses
from testkit.snapshots import apply_changes
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import stack_manifest
from tests.unit.node_agent.docker_api.teams.access_rig import (
    DATA_NODE,
    IMAGE,
    PREFIXED,
    build_history,
    encode_options,
    mount,
    to_spec,
    update,
)


class Request(NamedTuple):
    target: str
    body: Any = None
    options: Any = None
    """Shoal's service options."""

    @property
    def headers(self):
        return {} if self.options is None else {EXTENSIONS_HEADER: encode_options(self.options)}


def unchanged(snapshot, _):
    return snapshot


class Case(NamedTuple):
    build: Callable
    """Returns the request target, a `Request` or a command."""
    restricted: bool = False
    """True if members may also do this with a restricted service and its objects."""
    proof: Callable | None = None
    """For a route that filters or reports instead of failing: tells from the response if it had an effect."""
    prepare: Callable = unchanged
    """Puts the tenant's objects in the state that the request needs."""
    is_public: bool = False
    """True if the request names nothing that belongs to a stack."""
    may_be_missing: bool = False
    """True if the request may name an object that does not exist, and then has no owner."""
    status: int = 0
    """The status of an allowed request, if it is an error."""


def shows(get_text):
    return lambda x, response: get_text(x) in response


def lacks(text):
    return lambda _, response: text not in response


def read(build, proof=None, **fields):
    return Case(lambda _, x: build(x), restricted=True, proof=proof and shows(proof), **fields)


def write(build, **fields):
    return Case(lambda _, x: build(x), **fields)


def public(target, **fields):
    return [Case(lambda *_: target, is_public=True, **fields)]


def by_id_and_name(make, template, key, body=lambda _: None, **fields):
    return [
        make(lambda x, get=get: Request(template.format(get(x, key), _version(x, key)), body(x)), **fields)
        for get in (lambda x, key: x.id(key), lambda x, key: x.name(key))
    ]


def listing(path, get_text, **filters):
    """Return the cases of a list: unfiltered, and with each filter."""

    def filtered(x, name):
        return f"{path}{'&' if '?' in path else '?'}filters={quote(json.dumps({name: [filters[name](x)]}))}"

    return [
        read(lambda _: path, get_text),
        *(read(lambda x, name=name: filtered(x, name), get_text) for name in filters),
    ]


def _version(x, key):
    snapshot = build_history()[-1]
    if service := snapshot.services.get(x.id(key)):
        return service.spec_version
    item = snapshot.secrets.get(x.id(key)) or snapshot.configs.get(x.id(key))
    return item.version if item else 1


def metadata(x):
    return x.metadata


def app_name(x):
    return x.name("app")


def data_volume(x):
    return x.name("data")


def label(x):
    return f"marker={x.metadata}"


def task(x):
    return x.id("app") + "task"


def backup(x, volume="data"):
    return VolumeBackup(id=x.id("backup") + volume)


# -- states --------------------------------------------------------------------------------------------------
def with_service(**fields):
    return lambda snapshot, x: update(snapshot, snapshot.services.get(x.id("app")), history=(), **fields)


def with_volume(**fields):
    return lambda snapshot, x: update(snapshot, snapshot.volumes[x.name("data")], **fields)


def with_one_task_on_each_node(snapshot, x):
    """Keep the task of `app` on its node, and move an administrator's task to the other one."""
    other = PREFIXED.id("db") + "task"
    removals = (Remove(kind=Kind.TASK, id=key) for key in snapshot.tasks if key != task(x))
    moved = replace(snapshot.tasks[other], id="moved", node_id="empty-node")
    return apply_changes(snapshot, *removals, Put(object=moved))


UPDATING = with_service(update_status=UpdateStatus(state=UpdateState.UPDATING))
PAUSED = with_service(update_status=UpdateStatus(state=UpdateState.PAUSED))
AWAITING_PROMOTION = with_service(canaries=CanaryState(awaiting_promotion=True))
BACKING_UP = with_volume(backup_run=BackupRun(id="job"))
RESTORING = with_volume(restore=VolumeRestore(id="job", backup=VolumeBackup(id="b"), target=DATA_NODE))


# -- service specs -------------------------------------------------------------------------------------------
def _with_network(spec, target):
    spec["TaskTemplate"]["Networks"] = [{"Target": target}]
    return spec


def for_each_reference(send, key="new", **fields):
    """Return a case for each object that the spec of the caller's service can refer to.

    `send(own, spec, options)` returns the request.
    """

    def case(build, options=lambda _: {}, **more):
        return Case(lambda own, x: send(own, build(own, x), options(x)), **fields, **more)

    def plain(own, _):
        return own.spec(key)

    def identity(x):
        return {"Labels": x.labels} | ({"Name": x.name(key)} if key == "new" else {})

    def require_password(x):
        return {"Web": {"Routes": [{"Host": "new.example.org", "Port": 80}], "Auth": x.name("key")}}

    def depend_on(x):
        return {"DependsOn": [{"Service": x.name("db"), "Condition": "service_started"}]}

    return [
        case(lambda own, x: own.spec(key, Mounts=[mount(x.name("data"))])),
        case(lambda own, x: own.spec(key, Mounts=[mount(x.name("folder-src"))])),
        case(lambda own, x: own.spec(key, Mounts=[mount(x.name("dat{{.Task.Slot}}"))])),
        # An administrator who gives a service the team's secret, config or network does not take it away.
        case(lambda own, x: own.spec(key, Secrets=[x.reference("Secret", "key")]), restricted=True),
        case(lambda own, x: own.spec(key, Configs=[x.reference("Config", "conf")]), restricted=True),
        case(lambda own, x: _with_network(own.spec(key), x.id("net")), restricted=True),
        case(lambda own, x: _with_network(own.spec(key), x.name("net")), restricted=True),
        case(lambda own, x: {**own.spec(key), **identity(x)}, restricted=True),
        *[case(plain, require_password, restricted=True)] * (key == "new"),
        case(plain, depend_on, restricted=True, may_be_missing=True),
    ]


def create_part(spec, options):
    return {"Kind": "service", "ID": "new", "Spec": spec, "Header": encode_options(options)}


def for_each_part(send, **fields):
    """Return a case for each object that a deploy of the caller's stack can change or refer to."""

    def case(build, **more):
        return Case(lambda own, x: send(own, build(x)), **fields, **more)

    def change(x, kind, key, spec):
        return {"Kind": kind, "ID": x.id(key), "Version": _version(x, key), "Spec": spec, "Renew": True}

    return [
        *for_each_reference(lambda own, spec, options: send(own, create_part(spec, options)), **fields),
        case(lambda x: change(x, "service", "app", x.spec(version=3))),
        case(lambda x: change(x, "secret", "key", x.file_spec("key", "new"))),
        case(lambda x: change(x, "config", "conf", x.file_spec("conf", "new"))),
        case(lambda x: {"Kind": "gone", "ID": x.id("app")}, restricted=True, may_be_missing=True),
    ]


def with_variables(snapshot, x):
    stored = Environment(id=x.stack, values={x.metadata: x.data.encode()}, is_restricted=x.is_removed)
    return apply_changes(update(snapshot, snapshot.stacks.get(x.stack), gitops=None), Put(object=stored))


def with_deployed_variables(snapshot, x):
    snapshot, stack = with_variables(snapshot, x), snapshot.stacks.get(x.stack)
    spec = stack and replace(stack.spec, is_project=True, stored_uses={"": ServiceUses()})
    return update(snapshot, snapshot.stacks.get(x.stack), spec=spec)


def variable_cases(build, prepare=with_variables):
    return [write(build, prepare=prepare)]


def deploy_request(x, *parts):
    return Request(f"/shoal/stacks/{x.stack}/deploy", {"Text": "services: {}", "Requests": parts})


def manifest_cases(route, **fields):
    def request(own, service, **objects):
        file = {"services": {"new": {"image": IMAGE, **service}}, **objects}
        body = {"Manifest": stack_manifest(json.dumps(file), own.stack)}
        if route == "deployments":
            body["Confirmations"] = [DRIFT, OVERRIDE_GIT, OTHER_SERVICES, SHARED_VOLUME]
        return Request(f"/shoal/stacks/{own.stack}/{route}", body)

    def external(kind, key, use, **more):
        def build(own, x):
            return request(own, {kind: [use]}, **{kind: {"it": {"external": True, "name": x.name(key)}}})

        return Case(build, **fields, **more)

    return [
        write(lambda x: request(x, {}), restricted=True, **fields),
        external("volumes", "data", "it:/data"),
        external("secrets", "key", "it", restricted=True),
        external("configs", "conf", "it", restricted=True),
        external("networks", "net", "it", restricted=True),
    ]


def file_routes(kind, key):
    def spec(x):
        return x.file_spec(key, "new")

    return {
        f"GET /{kind}": listing(f"/{kind}", metadata, label=label, name=lambda x: x.name(key)),
        f"GET /{kind}/{{id}}": by_id_and_name(read, f"/{kind}/{{}}", key),
        f"GET /shoal/{kind}/{{id}}/versions": by_id_and_name(read, f"/shoal/{kind}/{{}}/versions", key),
        f"POST /{kind}/create": [
            write(lambda x: Request(f"/{kind}/create", x.file_spec("new", "new")), restricted=True)
        ],
        f"POST /{kind}/{{id}}/update": by_id_and_name(
            write, f"/{kind}/{{}}/update?version={{}}&renew=1", key, spec
        ),
        f"DELETE /{kind}/{{id}}": by_id_and_name(write, f"/{kind}/{{}}", f"spare{key}", restricted=True),
    }


CONTAINER_VERBS = (
    *(("GET", verb) for verb in ("json", "stats", "logs", "top", "changes", "export")),
    *((method, "archive") for method in ("GET", "HEAD", "PUT")),
    *(("POST", verb) for verb in ("exec", "attach", "release", "wait", "resize", "kill", "pause", "unpause")),
)


def container_cases(verb):
    body = {"Cmd": ["true"]} if verb == "exec" else None
    make = read if verb in ("json", "stats") else write
    return [
        make(lambda x: Request(f"/containers/{x.container}/{verb}?path=/", body)),
        make(lambda x: Request(f"/containers/{x.name('app')}.1.{task(x)}/{verb}?path=/", body)),
    ]


def log_case(build):
    return write(lambda x: f"{build(x)}stdout=1", proof=shows(lambda x: x.data))


def stack_path(x, rest):
    return f"/shoal/stacks/{x.stack}/{rest}"


def volume_path(x, rest):
    return f"/shoal/volumes/{x.name('data')}/{rest}"


def service_route(make, verb, key="app", **fields):
    return by_id_and_name(make, f"/shoal/services/{{}}/{verb}", key, **fields)


def team_case(rest, body=None):
    """Each team is named after its first stack."""
    return [write(lambda x: Request(f"/shoal/teams/{x.stack}{rest}", body))]


# -- routes --------------------------------------------------------------------------------------------------
MEMBER_ROUTES = {
    "HEAD /_ping": public("/_ping"),
    **{f"GET {path}": public(path) for path in ("/_ping", "/version", "/info", "/nodes", "/shoal/status")},
    **{f"GET {path}": public(path) for path in ("/shoal/whoami", "/shoal/teams")},
    "GET /nodes/{id}": public(f"/nodes/{DATA_NODE}"),
    "GET /shoal/unreachable-nodes": public("/shoal/unreachable-nodes"),
    "GET /distribution/{name:*}/json": public("/distribution/localhost/app/json"),
    "GET /images/{name:*}/json": public("/images/localhost/app/json", status=404),
    "GET /plugins/{name:*}/json": public("/plugins/app/json", status=404),
    "GET /events": listing("/events?since=1&until=0s", app_name, service=app_name),
    "GET /shoal/audit": listing("/shoal/audit", lambda x: x.name("key"), stack=lambda x: x.stack),
    "GET /shoal/timeline": [
        read(lambda _: "/shoal/timeline?since=1", lambda x: x.name("key")),
        read(lambda x: f"/shoal/timeline?since=1&stack={x.stack}", lambda x: x.name("key")),
    ],
    "GET /shoal/usage": listing("/shoal/usage", task, service=app_name),
    # Teams
    "GET /shoal/teams/{name}": team_case(""),
    "PUT /shoal/teams/{name}/members/{person}": team_case("/members/newcomer?role=view"),
    "DELETE /shoal/teams/{name}/members/{person}": team_case("/members/viewer"),
    "POST /shoal/teams/{name}/receivers": team_case("/receivers", {"Add": ["https://ntfy.sh/shop"]}),
    "POST /shoal/teams/{name}/notify-test": team_case("/notify-test"),
    # Services and tasks
    "GET /services": listing("/services?status=1", metadata, label=label, name=app_name),
    "GET /services/{id}": by_id_and_name(read, "/services/{}", "app"),
    "GET /services/{id}/logs": [
        log_case(lambda x: f"/services/{x.id('app')}/logs?"),
        log_case(lambda x: f"/services/{x.stack}/logs?"),
        log_case(lambda x: f"/services/{x.name('app')}/logs?kept=1&"),
        log_case(lambda x: f"/services/{x.stack}/logs?kept=1&"),
        log_case(lambda x: f"/services/{x.name('app')}/logs?requests=1&"),
    ],
    **{
        f"GET /shoal/services/{{id}}/{verb}": service_route(read, verb) for verb in ("history", "why", "load")
    },
    "GET /shoal/services/{id}/runs": service_route(read, "runs", "job"),
    "GET /shoal/progress": [read(lambda x: f"/shoal/progress?services={x.id('app')}", app_name)],
    "GET /tasks": listing("/tasks", task, service=app_name, node=lambda _: DATA_NODE),
    "GET /tasks/{id}": [read(lambda x: f"/tasks/{task(x)}")],
    "GET /tasks/{id}/logs": [log_case(lambda x: f"/tasks/{task(x)}/logs?")],
    "GET /shoal/tasks/{id}/why": [read(lambda x: f"/shoal/tasks/{task(x)}/why")],
    "POST /services/create": for_each_reference(lambda _, *body: Request("/services/create", *body)),
    "POST /services/{id}/update": [
        *by_id_and_name(write, "/services/{}/update?version={}", "app", lambda x: x.spec(version=3)),
        *by_id_and_name(write, "/services/{}/update?version={}&rollback=previous", "app", lambda x: x.spec()),
        *for_each_reference(
            lambda own, *body: Request(
                f"/services/{own.id('job')}/update?version={_version(own, 'job')}", *body
            ),
            "job",
        ),
    ],
    "DELETE /services/{id}": by_id_and_name(write, "/services/{}", "app", restricted=True),
    "POST /shoal/services/{id}/rebalance": service_route(write, "rebalance", "web"),
    "POST /shoal/services/{id}/pause": service_route(write, "pause", prepare=UPDATING),
    "POST /shoal/services/{id}/continue": service_route(write, "continue", prepare=PAUSED),
    "POST /shoal/services/{id}/promote": service_route(write, "promote", prepare=AWAITING_PROMOTION),
    "POST /shoal/services/{id}/run": service_route(write, "run", "job"),
    "POST /shoal/services/{id}/rebuild": service_route(write, "rebuild?replica=1&force=1", "db"),
    "POST /shoal/services/{id}/restore": service_route(write, "restore", body=lambda _: {}),
    "POST /shoal/services/{id}/port-forward": service_route(write, "port-forward?port=80"),
    "POST /shoal/services/{id}/reach": service_route(write, "reach?to=example.com"),
    "POST /shoal/services/{id}/file": service_route(read, "file", body=lambda x: x.spec(version=3)),
    # Secrets, configs and networks
    **file_routes("secrets", "key"),
    **file_routes("configs", "conf"),
    "GET /networks": listing("/networks", metadata, label=label, name=lambda x: x.name("net")),
    "GET /networks/{id}": by_id_and_name(read, "/networks/{}?verbose=1", "net"),
    "POST /networks/create": [
        write(
            lambda x: Request(
                "/networks/create", {"Name": x.name("new"), "Driver": "overlay", "Labels": x.labels}
            ),
            restricted=True,
        )
    ],
    "DELETE /networks/{id}": by_id_and_name(write, "/networks/{}", "sparenet", restricted=True),
    # Stacks
    "GET /shoal/stacks": [read(lambda x: f"/shoal/stacks?history={x.stack}", lambda x: f'"{x.stack}"')],
    "GET /shoal/stacks/check": [
        read(lambda x: f"/shoal/stacks/check?stack={x.stack}", lambda _: "DefaultLimits")
    ],
    "POST /shoal/stacks/check": for_each_part(
        lambda _, part: Request("/shoal/stacks/check", [part]), proof=lacks('"Code"')
    ),
    "GET /shoal/stacks/{name}/file": [read(lambda x: stack_path(x, "file?services=1"), metadata)],
    "POST /shoal/stacks/{name}/file": [
        write(lambda x: Request(stack_path(x, "file"), {"Text": "services: {}"}), restricted=True)
    ],
    "DELETE /shoal/stacks/{name}/file": [
        write(lambda x: stack_path(x, "file"), restricted=True, may_be_missing=True)
    ],
    "GET /shoal/stacks/{name}/variables": variable_cases(lambda x: stack_path(x, "variables")),
    "POST /shoal/stacks/{name}/variables": variable_cases(
        lambda x: Request(stack_path(x, "variables"), {"Values": {"KEY": "bmV3"}})
    ),
    "POST /shoal/stacks/{name}/variables/apply": variable_cases(
        lambda x: stack_path(x, "variables/apply"), with_deployed_variables
    ),
    "POST /shoal/stacks/{name}/variables/read": variable_cases(lambda x: stack_path(x, "variables/read")),
    "GET /shoal/stacks/{name}/deployments": [read(lambda x: stack_path(x, "deployments?check=1&drift=1"))],
    "GET /shoal/stacks/{name}/deployments/{revision}": [read(lambda x: stack_path(x, "deployments/2"))],
    "GET /shoal/stacks/{name}/deployments/{revision}/diff": [
        read(lambda x: stack_path(x, "deployments/2/diff"))
    ],
    "POST /shoal/stacks/{name}/rollback": [
        write(lambda x: Request(stack_path(x, "rollback"), {"To": 1})),
        write(lambda x: Request(stack_path(x, "rollback"), {"To": 1, "DryRun": True})),
    ],
    "POST /shoal/stacks/{name}/deploy": [
        write(deploy_request, restricted=True),
        *for_each_part(deploy_request),
    ],
    "POST /shoal/stacks/{name}/plan": manifest_cases("plan", proof=lacks('"Rejection":{')),
    "POST /shoal/stacks/{name}/deployments": manifest_cases("deployments"),
    "GET /shoal/stacks/{name}/files": [read(lambda x: stack_path(x, "files"))],
    "POST /shoal/stacks/{name}/files": [
        write(lambda x: Request(stack_path(x, f"files?volume={x.name('folder-src')}"), {})),
        Case(lambda own, x: Request(stack_path(own, f"files?volume={x.name('folder-src')}"), {})),
    ],
    "GET /shoal/images/{name:*}/pinned": [
        read(lambda x: f"/shoal/images/shoal-upload/{x.stack}:0123456789ab/pinned", status=404)
    ],
    "POST /shoal/stacks/{name}/images": [read(lambda x: Request(stack_path(x, "images"), {}), status=400)],
    "POST /shoal/stacks/{name}/images/{tag}/reuse": [
        read(lambda x: stack_path(x, "images/0123456789ab/reuse"), status=404)
    ],
    "POST /shoal/stacks/{name}/files/compare": [
        Case(
            lambda own, x, is_own=is_own: Request(
                stack_path(own if is_own else x, "files/compare"), [{"Volume": x.name("folder-src")}]
            ),
            proof=shows(lambda x: x.data),
        )
        for is_own in (False, True)
    ],
    "POST /shoal/stacks/{name}/files/placement": [
        read(lambda x: Request(stack_path(x, "files/placement"), {})),
        Case(
            lambda own, x: Request(stack_path(own, "files/placement"), {"Volumes": [x.name("data")]}),
            restricted=True,
            proof=shows(lambda _: DATA_NODE),
        ),
        # The tasks of a service that is redeployed do not count, so the node that runs them has room.
        Case(
            lambda own, x: Request(
                stack_path(own, "files/placement"), {"Services": [create_part(x.spec(), {})]}
            ),
            restricted=True,
            proof=shows(lambda _: DATA_NODE),
            prepare=with_one_task_on_each_node,
            may_be_missing=True,
        ),
    ],
    # Volumes and backups
    "GET /volumes": listing("/volumes", data_volume, label=label),
    **{f"GET {path}": listing(path, data_volume) for path in ("/system/df", "/shoal/volumes")},
    "GET /shoal/nodes/{id}/volumes": listing(f"/shoal/nodes/{DATA_NODE}/volumes", data_volume),
    "GET /shoal/nodes/{id}/system/df": listing(f"/shoal/nodes/{DATA_NODE}/system/df", data_volume),
    "GET /volumes/{name}": [read(lambda x: f"/volumes/{x.name('data')}")],
    "DELETE /volumes/{name}": [write(lambda x: f"/volumes/{x.name('data')}")],
    "DELETE /shoal/nodes/{id}/volumes/{name}": [
        write(lambda x: f"/shoal/nodes/{DATA_NODE}/volumes/{x.name('data')}")
    ],
    "GET /shoal/backups": [
        read(lambda _: "/shoal/backups?former=1", lambda x: backup(x).id),
        read(lambda x: f"/shoal/backups?volume={x.name('data')}", lambda x: backup(x).id),
    ],
    "GET /shoal/volumes/{name}/backup": [read(lambda x: volume_path(x, "backup"), prepare=BACKING_UP)],
    "POST /shoal/volumes/{name}/backup": [write(lambda x: volume_path(x, "backup"))],
    "DELETE /shoal/volumes/{name}/backup": [write(lambda x: volume_path(x, "backup"), prepare=BACKING_UP)],
    "POST /shoal/volumes/{name}/backup/policy": [
        write(lambda x: Request(volume_path(x, "backup/policy"), {"Keep": "1"}))
    ],
    "GET /shoal/volumes/{name}/restore": [read(lambda x: volume_path(x, "restore"), prepare=RESTORING)],
    "POST /shoal/volumes/{name}/restore": [
        Case(
            lambda own, x: Request(volume_path(x, "restore"), {"Backup": backup(own).id, "Node": DATA_NODE})
        ),
        Case(lambda own, x: Request(volume_path(own, "restore"), {"Backup": backup(x).id})),
    ],
    "DELETE /shoal/volumes/{name}/restore": [write(lambda x: volume_path(x, "restore"), prepare=RESTORING)],
    # Containers
    "GET /containers/json": listing("/containers/json?all=1", metadata),
    **{f"{method} /containers/{{id}}/{verb}": container_cases(verb) for method, verb in CONTAINER_VERBS},
    **{
        f"{method} /exec/{{id}}/{verb}": [
            write(lambda x, verb=verb: Request(f"/exec/{x.id('exec')}/{verb}", {}))
        ]
        for method, verb in (("GET", "json"), ("POST", "start"), ("POST", "resize"))
    },
}

CLOSED_ROUTES = """
    GET /metrics /shoal/account/passkeys /shoal/cluster/backup /shoal/cluster/backups
    GET /shoal/cluster/restore /shoal/invitations/{secret} /shoal/load
    GET /shoal/nodes/{id}/containers/json /shoal/nodes/{id}/drain /shoal/nodes/{id}/evictions
    GET /shoal/nodes/{id}/images/json /shoal/nodes/{id}/load /shoal/nodes/{id}/volume-moves /shoal/reboot
    GET /shoal/nodes/{id}/preview /shoal/sessions /shoal/sign-in /shoal/snapshot /shoal/upgrade /shoal/users
    GET /shoal/volumes/{name}/copy /shoal/volumes/{name}/move /swarm /swarm/unlockkey
    POST /containers/create /containers/prune /images/prune /libpod/system/prune /libpod/volumes/prune
    POST /containers/{id}/restart /containers/{id}/start /containers/{id}/update
    POST /networks/prune /networks/{id:*}/connect /networks/{id:*}/disconnect /nodes/{id}/update
    POST /shoal/account/passkeys /shoal/account/passkeys/begin /shoal/account/password
    POST /shoal/cluster/activate /shoal/cluster/backup /shoal/cluster/backup/run
    POST /shoal/cluster/backup/verify /shoal/cluster/backups /shoal/cluster/restore /shoal/data
    POST /shoal/data/placement /shoal/images/{name:*}/push /shoal/invitations/{secret}
    POST /shoal/nodes/{id}/folders /shoal/nodes/{id}/images/prune /shoal/nodes/{id}/volumes/{name}/fill
    POST /shoal/notify-test /shoal/reboot /shoal/reboot/cancel /shoal/reboot/resume /shoal/session/ticket
    POST /shoal/sign-in /shoal/sign-in/application /shoal/sign-in/application/ticket /shoal/sign-in/passkey
    POST /shoal/sign-in/passkey/begin /shoal/sign-in/provider /shoal/sign-in/provider/begin
    POST /shoal/stacks/{name}/pause /shoal/stacks/{name}/repository /shoal/stacks/{name}/repository/preview
    POST /shoal/stacks/{name}/sync /shoal/stacks/{name}/unpause /shoal/teams/create
    POST /shoal/teams/{name}/update /shoal/upgrade /shoal/upgrade/cancel /shoal/users/{person}/cert
    POST /shoal/users/{person}/invitation /shoal/users/{person}/password /shoal/users/{person}/token
    POST /shoal/volumes/{name}/copy /shoal/volumes/{name}/home /shoal/volumes/{name}/move /stacks/{name}
    POST /swarm/init /swarm/join /swarm/leave /swarm/unlock /swarm/update /volumes/create /volumes/prune
    POST /shoal/teams/{name}/grants
    DELETE /shoal/teams/{name}/grants
    PUT /volumes/{name}
    DELETE /images/{name:*} /nodes/{id} /shoal/account/passkeys/{id} /shoal/cluster/backup
    DELETE /shoal/credentials/{id} /shoal/session /shoal/sessions/{id} /shoal/stacks/{name}/repository
    DELETE /shoal/teams/{name} /shoal/users/{person} /shoal/volumes/{name}/copy /shoal/volumes/{name}/home
    DELETE /shoal/volumes/{name}/move /shoal/nodes/{id}/images/{name:*} /shoal/nodes/{id}/mounts
"""
"""Routes that the team listener denies to members: for administrators, or served by another listener."""


# -- commands ------------------------------------------------------------------------------------------------
def service_command(kind, key="app", *, prepare=unchanged, restricted=False, **fields):
    return [
        write(lambda x: kind(request_id="r", id=x.id(key), **fields), prepare=prepare, restricted=restricted)
    ]


def volume_command(kind, *, prepare=unchanged, **fields):
    return [write(lambda x: kind(request_id="r", name=x.name("data"), **fields), prepare=prepare)]


def create_service(_, body, options):
    spec = to_spec(body)
    extensions = resolve_extensions(encode_options(options), spec, replace_all=True)
    return commands.CreateService(id="new", spec=spec, extensions=extensions)


def update_service(x, body, key="app", options=None):
    new = create_service(x, body, options or {})
    return commands.UpdateService(
        request_id="r", id=x.id(key), version=_version(x, key), spec=new.spec, extensions=new.extensions
    )


def file_commands(spec_type, key, create, change, remove):
    def spec(x, name):
        return convert_json(x.file_spec(name, "new"), spec_type)

    def renew(x):
        return change(
            request_id="r", id=x.id(key), version=_version(x, key), spec=spec(x, key), renewal=Renewal()
        )

    return {
        create: [write(lambda x: create(id="new", spec=spec(x, "new")), restricted=True)],
        change: [write(renew)],
        remove: [write(lambda x: remove(request_id="r", id=x.id(f"spare{key}")), restricted=True)],
    }


def deploy(x, *parts, **fields):
    return commands.DeployStack(
        request_id="d", spec=StackSpec(name=x.stack, text="{}"), parts=parts, **fields
    )


def restore(own, *names, **fields):
    backups = dict.fromkeys(names, backup(own))
    return commands.RestoreVolume(request_id="r", name=names[0], target=DATA_NODE, backups=backups, **fields)


def tree(x):
    return TreeUpdate(volume=x.name("folder-src"), version="a" * 32, upload="a" * 32)


def network_spec(x):
    return NetworkSpec(name=x.name("new"), labels=x.labels, driver="overlay", scope="swarm")


MEMBER_COMMANDS = {
    commands.CreateService: for_each_reference(create_service),
    commands.UpdateService: [
        write(lambda x: update_service(x, x.spec(version=3))),
        write(lambda x: replace(update_service(x, x.spec()), rollback=True)),
        *for_each_reference(lambda own, body, options: update_service(own, body, "job", options), "job"),
    ],
    commands.RemoveService: service_command(commands.RemoveService, restricted=True),
    commands.RebalanceService: service_command(commands.RebalanceService, "web"),
    commands.RebuildReplica: service_command(commands.RebuildReplica, "db", slot=1, force=True),
    commands.PauseUpdate: service_command(commands.PauseUpdate, prepare=UPDATING),
    commands.ResumeUpdate: service_command(commands.ResumeUpdate, prepare=PAUSED),
    commands.RunService: service_command(commands.RunService, "job"),
    commands.CreateNetwork: [
        write(lambda x: commands.CreateNetwork(id="new", spec=network_spec(x)), restricted=True)
    ],
    commands.RemoveNetwork: [
        write(lambda x: commands.RemoveNetwork(id=x.id("sparenet")), restricted=True, may_be_missing=True)
    ],
    **file_commands(SecretSpec, "key", commands.CreateSecret, commands.UpdateSecret, commands.RemoveSecret),
    **file_commands(
        ConfigSpec, "conf", commands.CreateConfig, commands.UpdateConfigObject, commands.RemoveConfig
    ),
    commands.DeployStack: [
        write(deploy, restricted=True),
        write(lambda x: deploy(x, trees=(tree(x),))),
        Case(lambda own, x: deploy(own, trees=(tree(x),))),
        Case(lambda own, x: deploy(own, update_service(x, x.spec(version=3)))),
        *for_each_reference(lambda own, *spec: deploy(own, create_service(own, *spec))),
    ],
    commands.RollbackStack: [write(lambda x: commands.RollbackStack(request_id="r", name=x.stack, to=1))],
    commands.ChangeVariables: variable_cases(
        lambda x: commands.ChangeVariables(request_id="r", name=x.stack, values={x.metadata: None})
    ),
    commands.ApplyVariables: variable_cases(
        lambda x: commands.ApplyVariables(request_id="r", name=x.stack), with_deployed_variables
    ),
    commands.RecordVariablesRead: variable_cases(
        lambda x: commands.RecordVariablesRead(request_id="r", name=x.stack)
    ),
    commands.RemoveStack: [
        write(
            lambda x: commands.RemoveStack(request_id="r", name=x.stack), restricted=True, may_be_missing=True
        )
    ],
    commands.BackUpVolume: volume_command(commands.BackUpVolume),
    commands.SetBackupPolicy: volume_command(commands.SetBackupPolicy, keep="1"),
    commands.StopVolumeJob: volume_command(commands.StopVolumeJob, prepare=BACKING_UP),
    commands.RestoreVolume: [
        Case(lambda own, x: restore(own, x.name("data"))),
        Case(lambda own, x: restore(own, own.name("data"), x.name("folder-src"))),
        Case(lambda own, x: restore(own, own.name("data"), source=x.name("data"))),
        Case(lambda own, x: restore(own, own.name("data"), source_stacks=(x.stack,)), restricted=True),
    ],
    commands.RestoreService: [
        Case(
            lambda own, x, is_own=is_own: commands.RestoreService(
                request_id="r", id=(own if is_own else x).id("app"), backups={x.name("data"): backup(x)}
            )
        )
        for is_own in (False, True)
    ],
    commands.ChangeTeams: [
        write(
            lambda x: commands.ChangeTeams(
                request_id="r", change=PutMember(team=x.stack, user="newcomer", role=TeamRole.VIEW)
            )
        )
    ],
}
