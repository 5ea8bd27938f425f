"""`stack history`, `status` and `rollback`, through the real routes and admission."""

import asyncio
import io
import json
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from manager.controlapi.control import admit
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.resources.services.progress import ProgressHandlers
from node_agent.docker_api.resources.services.services import ServiceHandlers
from node_agent.docker_api.resources.stacks.stack_revisions import StackRevisionHandlers
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal.cli import main
from shoal_common.aio.supervise import background
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.commands import AsUser, CreateNetwork, CreateSecret, Outcome, RollbackStack
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Node, NodeStatus, Task, UpdateStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import NetworkSpec, NodeSpec, Placement, SecretSpec
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.states import NodeState, TaskState, UpdateState
from testkit.api_client import send_request
from testkit.assertions import assert_golden, mentions
from tests.unit.manager.controlapi.stacks.stack_rig import LABELS, StackRig, spec

RUNNING, FAILED = DeploymentState.RUNNING, DeploymentState.FAILED
KEY = CreateSecret(id="shop_key", spec=SecretSpec(name="shop_key", labels=LABELS, data=b"swordfish"))
TEAMS = Teams(
    teams=(
        Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),
        Team(name="bank", stacks=("bank",), members={"bob": TeamRole.DEPLOY}),
    )
)


class Result(NamedTuple):
    code: int
    out: str
    err: str


class Api(StackRig):
    """Serves the revision routes for the duration of each command or request."""

    def __init__(self, directory, level=FEATURE_LEVEL):
        super().__init__(level, TEAMS)
        self.socket = directory / "api.sock"
        self.on_read = lambda: None

    async def read(self):
        self.on_read()
        return self.now

    async def execute(self, command):
        user, command = (command.person, command.command) if isinstance(command, AsUser) else ("", command)
        admission = self.run(command, user=user)
        return Outcome(id=admission.id, version=self.now.version, warnings=admission.warnings)

    def start_tasks(self):
        """Give each service a ready task with its current spec, on a node in zone a."""
        node = Node(id="n1", spec=NodeSpec(labels={"zone": "a"}), status=NodeStatus(state=NodeState.READY))
        fields = {"slot": 1, "node_id": node.id, "status": TaskStatus(state=TaskState.RUNNING)}
        tasks = [
            Task(
                id=self.generate_id(),
                service_id=service.id,
                template_version=service.template_version,
                **fields,
            )
            for service in self.now.services.values()
        ]
        self.apply(*(Put(object=item) for item in (node, *tasks)))

    def _serve(self, client, user):
        async def serve():
            swarm = TeamSwarm(self, get_user_scope(self.now.cluster, user)) if user else self
            scope = {"unfiltered": self, "redact": swarm.redact_messages if user else None}
            clock = SimpleNamespace(wall=lambda: 10**18)
            handlers = (
                StackRevisionHandlers(swarm, user=user, **scope),
                ProgressHandlers(swarm, clock, **scope),
                ServiceHandlers(swarm, clock, None, unfiltered=self),
            )
            routes = [route for handler in handlers for route in handler.routes()]
            server = ApiServer(routes, None, reserved_paths=None)
            async with background(partial(server.run, [bind_unix(str(self.socket), group=None, mode=0o600)])):
                result = await asyncio.to_thread(client)
                # asyncio leaks a socket that it is still accepting when the server closes.
                for _ in range(5):
                    await asyncio.sleep(0)
                return result

        return asyncio.run(serve())

    def shoal(self, line, *, user=""):
        out, err = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            code = self._serve(
                partial(main.run_and_report, ["-H", f"unix://{self.socket}", "stack", *line.split()]), user
            )
        return Result(code, out.getvalue(), err.getvalue())

    def request(self, method, path, body=None):
        return self._serve(partial(send_request, self.socket, method, f"/shoal/stacks/shop/{path}", body), "")


@pytest.fixture
def api(tmp_path):
    api = Api(tmp_path)
    api.deploy(KEY, spec("web", env=("MODE=old-value",), secret="shop_key"), spec("db"))
    web = spec("web", "app:2", env=("MODE=new-value", "ADDED=added-value"), secret="shop_key")
    api.deploy(api.rotate("shop_key", b"hunter2"), web, spec("cache"), text="v2")
    return api


def finish_after(api, reads, action):
    """Call `action` just before the API's given read."""
    remaining = iter(range(reads - 1, -(10**6), -1))
    api.on_read = lambda: next(remaining) == 0 and action()


def without_times(text):
    return "\n".join(line for line in text.splitlines() if not line.startswith(("Created:", "Finished:")))


def test_output(api, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ann")
    lines = (
        "history --revision 2 shop",
        "rollback --dry-run shop",
        "rollback --detach shop",
        "status shop",
        "history --format {{.Revision}}|{{.Author}}|{{.Source}}|{{.State}}|{{.Description}} shop",
        "history -q shop",
    )
    results = [api.shoal(line) for line in lines]
    assert [result.code for result in results] == [0] * len(lines)
    sections = (
        f"$ {line}\n{without_times(result.out)}\n" for line, result in zip(lines, results, strict=True)
    )
    assert_golden("stack_revisions", "\n".join(sections))


def test_history_lists_the_newest_revision_first(api):
    header, newest, oldest = api.shoal("history shop").out.splitlines()
    assert header.split() == ["REVISION", "CREATED", "AUTHOR", "SOURCE", "STATE", "DESCRIPTION"]
    assert (newest.split()[0], oldest.split()[0]) == ("2", "1")


def test_diff_masks_environment_values_and_secrets(api):
    web = spec("web", "app:2", env=("MODE=last-value",), secret="shop_key")
    container = replace(
        web.task_template.container, args=("--db", "postgres://shop:in-url@db"), user="hunter2"
    )
    web = replace(
        web,
        labels={**LABELS, "api.token": "in-label"},
        task_template=replace(web.task_template, container_spec=container),
    )
    hooks = Extensions(post_start=(Hook(command=("true",), env=("A=in-hook",)),))
    api.deploy(api.put(web, hooks))
    text = json.dumps(
        [api.request("GET", "deployments/3/diff?from=1").body, api.request("POST", "rollback").body]
    )
    assert mentions(text, "MODE", "app:2")
    assert [word for word in ("-value", "in-url", "in-label", "in-hook", "hunter2") if word in text] == []


@pytest.mark.parametrize("variable", ["REDIS_PASSWORD={}", "URL=redis://:{}@db"])
def test_diff_masks_another_services_password_in_commands_and_labels(api, variable):
    for password in ("old-word", "postgres"):
        db = spec("db", f"postgres:{len(password)}-{password[0]}")
        container = replace(db.task_template.container, args=("--requirepass", password, "--save"))
        template = replace(db.task_template, container_spec=container)
        db = replace(db, labels={**LABELS, "login": f"ann:{password}"}, task_template=template)
        hooks = Extensions(post_start=(Hook(command=("ping", f"-p{password}")),))
        api.deploy(spec("web", env=(variable.format(password),)), api.put(db, hooks))
    for command in ("history --revision 4", "rollback --dry-run"):
        text = api.shoal(f"{command} shop").out
        for masked in ("--requirepass (hidden) --save", "ann:(hidden)", "-p(hidden)"):
            assert masked in text
        assert "old-word" not in text
        assert text.count("postgres") == 2, "only the images"


def test_diff_of_the_oldest_retained_revision_names_its_services(api):
    for number in range(10):
        api.deploy(spec("db", f"app:v{number}"))
    diff = api.request("GET", "deployments/3/diff").body
    assert (diff["From"], [step["Name"] for step in diff["Steps"]]) == (0, ["shop_db"])


def test_dry_run_changes_nothing(api):
    before = api.now
    assert mentions(api.shoal("rollback --dry-run shop").out, "shop_web")
    assert api.now is before


def test_dry_run_announces_no_changes_if_a_failed_release_was_already_undone(api):
    api.deploy(spec("db"), text="good")
    api.deploy(spec("db", "app:2"), text="good", state=FAILED)
    api.run(api.put(spec("db")))
    assert_golden("stack_rollback_without_changes", api.shoal("rollback --dry-run shop").out)


def test_idempotency_key_repeats_the_response(api):
    first, again = (api.request("POST", "rollback", {"IdempotencyKey": "key"}).body for _ in range(2))
    assert first | {"Warnings": []} == again
    assert (first["Revision"], first["RolledBackTo"], len(api.history())) == (3, 1, 3)


def test_rollback_waits_for_its_deployment(api):
    finish_after(api, 5, partial(api.finish, FAILED, message="no such image"))
    result = api.shoal("rollback shop")
    assert result.code == 2
    assert mentions(result.err, "no such image")


@pytest.mark.parametrize(("state", "code"), [(DeploymentState.SUCCESSFUL, 0), (FAILED, 2)])
def test_status_exit_code_reports_the_outcome(api, state, code):
    api.deploy(spec("db", "app:2"), state=RUNNING)
    assert api.shoal("status shop").code == 0
    api.start_tasks()
    finish_after(api, 3, partial(api.finish, state))
    result = api.shoal("status --wait --format json shop")
    assert (result.code, json.loads(result.out)["State"]) == (code, state)
    assert api.shoal("status shop").code == code


def test_status_times_out(api):
    api.deploy(spec("db", "app:2"), state=RUNNING)
    result = api.shoal("status --wait --wait-timeout 1ms shop")
    assert result.code == 2
    assert mentions(result.err, "shop_db")


def test_automatic_rollback_still_reports_the_failure(api):
    api.deploy(spec("db", "app:2"), state=RUNNING)
    before, deployment = api.now, api.now.deployments["shop/3"]
    failed = Put(object=replace(deployment, state=FAILED, message="crash loop"), base=deployment.version)
    api.apply(failed)
    rollback = admit(api.now, RollbackStack(request_id="auto", name="shop"))
    api.now = before
    api.apply(failed, *rollback.changes)
    api.finish(DeploymentState.SUCCESSFUL)
    result = api.shoal("status --wait shop")
    assert result.code == 2
    assert mentions(result.err, "crash loop")
    assert api.request("GET", "deployments/3").body["RolledBackBy"] == 4


def test_manual_rollback_of_a_failure_succeeds(api):
    api.deploy(spec("db", "app:2"), state=FAILED)
    api.roll_back()
    assert api.shoal("status shop").code == 2, "no task is ready"
    api.start_tasks()
    assert api.shoal("status shop").code == 0


def test_members_get_the_true_progress_of_only_their_services(api):
    api.deploy(spec("db", placement=Placement(constraints=("node.labels.zone==a",))))
    api.start_tasks()
    status = json.loads(api.shoal("status --format json shop", user="ann").out)
    assert {row["State"] for row in status["Services"]} == {"healthy"}
    request = partial(send_request, api.socket, "GET", f"/shoal/progress?services={api.service('db').id}")
    own, foreign = (api._serve(request, user).body["Services"][0] for user in ("ann", "bob"))
    assert own["State"] == "healthy"
    assert (foreign["Code"], foreign.get("Name")) == ("service_removed", None)


@pytest.mark.parametrize(
    "command", ["history", "history --revision 1", "status", "rollback", "rollback --dry-run"]
)
def test_stacks_of_other_teams_look_nonexistent(api, command):
    hidden, missing = (api.shoal(f"{command} {stack}", user="bob") for stack in ("shop", "nope"))
    assert hidden == Result(1, "", missing.err.replace("nope", "shop"))


def test_member_rolls_back_and_is_audited(tmp_path):
    api = Api(tmp_path)
    api.run(CreateNetwork(id="net", spec=NetworkSpec(name="shop_default", labels=LABELS)))
    for image in ("app:1", "app:2"):
        api.deploy(spec("web", image, network="net"))
    for line in ("rollback --dry-run shop", "rollback -d shop"):
        assert api.shoal(line, user="ann").code == 0
    entry = api.now.audit_log[api.now.audit_log_end - 1]
    assert (entry.actor, entry.action, entry.stack) == ("ann on m1", "stack rollback --to 1 shop", "shop")
    assert api.shoal("history -q shop", user="ann").out.split() == ["3", "2", "1"]


@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("deployments/9", None, 404, "revision_not_found"),
        ("deployments/0", None, 400, "invalid_value"),
        ("deployments/latest", None, 400, "invalid_value"),
        ("deployments/2/diff?from=-1", None, 404, "revision_not_found"),
        ("rollback", {"To": -1}, 404, "revision_not_found"),
        ("rollback", {"To": "one"}, 400, "invalid_json"),
    ],
)
def test_invalid_requests(api, path, body, status, code):
    response = api.request("POST" if body else "GET", path, body)
    assert (response.status, response.body["code"]) == (status, code)


@pytest.mark.parametrize("line", ["rollback --to 0 shop", "status --wait-timeout 1s shop"])
def test_invalid_flags_change_nothing(api, line):
    assert api.shoal(line).code == 1
    assert len(api.history()) == 2


def test_stack_deployed_by_docker_has_no_history(tmp_path):
    api = Api(tmp_path)
    api.run(api.put(spec("web")))
    assert api.request("GET", "deployments").body == []
    assert api.request("GET", "deployments/current").body["code"] == "no_revisions"


@pytest.mark.parametrize(
    ("state", "code"), [(UpdateState.PAUSED, 2), (UpdateState.ROLLBACK_PAUSED, 2), (UpdateState.COMPLETED, 0)]
)
def test_status_reports_a_later_update_that_has_already_stopped(api, state, code):
    api.start_tasks()
    service = api.service("web")
    status = UpdateStatus(state=state, started_at=2 * 10**18, message="task failed")
    api.apply(Put(object=replace(service, update_status=status), base=service.version))
    assert api.shoal("status --wait shop").code == code
