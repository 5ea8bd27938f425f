"""`status` and `why` for tests: each command that they recommend must be admitted in that cluster state.

Import these instead of the manager's functions. Every scenario in the unit tests then also checks its
remediation: the real CLI sends it to the real API routes, and the control API decides on it against the same
snapshot. Nothing is committed. It also checks that a status of one service agrees with the whole cluster's.
"""

import asyncio
import atexit
import contextlib
import io
import os
import re
import shlex
import shutil
import tempfile
import threading
from functools import cache, wraps
from pathlib import Path

from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.diagnostics import explain_service
from manager.diagnostics.checks import status as problems
from manager.store.apply import apply_change_set
from manager.streams.image_broker import ImageLocation
from manager.volumes.backups.nodes import RepositoryBackup
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.messages import ApiResponse
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.resources.cluster.cluster_backups import ClusterBackupHandlers
from node_agent.docker_api.resources.cluster.membership import MembershipHandlers
from node_agent.docker_api.resources.cluster.nodes import NodeHandlers
from node_agent.docker_api.resources.cluster.reboots import RebootHandlers
from node_agent.docker_api.resources.cluster.swarm import SwarmHandlers
from node_agent.docker_api.resources.cluster.upgrades import UpgradeHandlers
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.networks import NetworksResource
from node_agent.docker_api.resources.secrets import SecretConfigHandlers
from node_agent.docker_api.resources.services.rebuilds import RebuildHandlers
from node_agent.docker_api.resources.services.rollouts import RolloutHandlers
from node_agent.docker_api.resources.services.runs import JobRunHandlers
from node_agent.docker_api.resources.services.services import ServiceHandlers
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from node_agent.docker_api.resources.stacks.gitops import GitOpsResource
from node_agent.docker_api.resources.stacks.stack_revisions import StackRevisionHandlers
from node_agent.docker_api.resources.storage.service_restores import ServiceRestoreHandlers
from node_agent.docker_api.resources.storage.volume_backups import VolumeBackupHandlers
from node_agent.docker_api.resources.storage.volume_moves import VolumeMoveHandlers
from node_agent.docker_api.resources.storage.volume_replicas import VolumeReplicaHandlers
from node_agent.docker_api.resources.storage.volumes import VolumeHandlers
from node_agent.process import system
from node_agent.upgrade.snapshots import ManagerUpgradeStorage
from shoal.cli import main as cli
from shoal.client.errors import CliError, SilentExit
from shoal_common.aio.clock import SystemClock
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.errors import Conflict
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.images.images import ImageOffer
from shoal_common.api.operations.membership import LocalState
from shoal_common.api.states import Kind
from testkit.certificates import Authority
from testkit.snapshots import new_cluster
from tests.remedies.commands import commands_in, parse
from tests.remedies.selections import assert_selections_agree
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient

NOT_CONTROL_API = re.compile(
    r"shoald|shoal (doctor|status|system df|node (ls|ps|forget-mount)|service (why|logs|history|ps)|project history|user"
    r"|volume (ls|rm)|swarm (unlock|join-token)|.* --notify-test)"
)
"""Commands that only read, or that a host executes. They are parsed here, and run in the integration tests."""
NEEDS_USER_DATA = re.compile(
    r".*\b(FILE|PORT|SECRET|SERVICE)\b|.* auth\.example\.org=|shoal (cluster upgrade|up( -p \S+ -d)?|down)$"
)
"""Only the user has these placeholders' values, the package or the project. The integration tests run such commands."""
SAMPLES = {
    "io.shoal.web-address=ADDRESS": "io.shoal.web-address=192.0.2.1",
    "CONDITION": "node.role==manager",
    "YOU@EXAMPLE.COM": "ann@example.com",
}
_checked = set()


class _DryRunSwarm:
    """The API's view of a cluster that is fixed at one snapshot."""

    node_id = no_leader_reason = ""
    state = LocalState.ACTIVE
    is_manager = True
    generate_id = generate_secret = generate_unlock_key = staticmethod(system.generate_id)

    def __init__(self):
        self.snapshot = None
        self.admitted = None

    def managers(self):
        return {}

    def local_snapshot(self):
        return self.snapshot

    async def read(self):
        return self.snapshot

    async def execute(self, command):
        admit(self.snapshot, command)
        self.admitted = command
        raise Conflict("dry run")  # keeps the CLI from waiting for the result

    async def ping(self, _):
        return ApiResponse(headers={"Shoal-Feature-Level": str(FEATURE_LEVEL)})

    async def backups(self, volume):
        """The repository has the backups that the store records."""
        volumes = self.snapshot.volumes.values()
        return [
            RepositoryBackup(item.id, self.snapshot.cluster_id, item.backup)
            for item in volumes
            if item.backup
        ] + [
            RepositoryBackup(item.id, item.skipped_backup.cluster_id, item.skipped_backup.backup)
            for item in volumes
            if item.skipped_backup
        ]

    async def find_image(self, image, *, everywhere):
        return [ImageLocation("", "node", ImageOffer(id=f"sha256:{'0' * 64}"))]


class _NoBridges:
    """The network mapper of a node that runs no task."""

    def find_bridge(self, network_id):
        return None


@cache
def _serve():
    swarm, clock = _DryRunSwarm(), SystemClock()
    directory = Path(tempfile.mkdtemp(prefix="remedies-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    Authority(directory)
    no_engine = EngineClient(EngineAddress("none", path=str(directory / "no-engine")))
    resources = (
        ServiceHandlers(swarm, clock, SharedImages(swarm, no_engine)),
        ClusterBackupHandlers(swarm, lambda *_: no_engine),
        *(
            resource(swarm)
            for resource in (
                TaskHandlers,
                NodeHandlers,
                RolloutHandlers,
                RebootHandlers,
                RebuildHandlers,
                JobRunHandlers,
                GitOpsResource,
            )
        ),
        *(
            VolumeMoveHandlers(swarm),
            VolumeReplicaHandlers(swarm),
            VolumeBackupHandlers(swarm, swarm.backups),
            ServiceRestoreHandlers(swarm, swarm.backups),
        ),
        StackRevisionHandlers(swarm),
        UpgradeHandlers(swarm, ManagerUpgradeStorage(directory, clock)),
        VolumeHandlers(swarm, lambda *_: no_engine),
        NetworksResource(swarm, no_engine, clock, _NoBridges()),
        SecretConfigHandlers(swarm, Kind.SECRET),
        MembershipHandlers(swarm),
        SwarmHandlers(swarm, clock, generate_serial=system.generate_serial),
    )
    routes = [route for resource in resources for route in resource.routes()]
    routes += [Route(method, "/_ping", swarm.ping) for method in ("GET", "HEAD")]
    serving = ApiServer(routes, None, reserved_paths=None).run([bind_unix(str(directory / "api.sock"))])
    threading.Thread(target=asyncio.run, args=(serving,), daemon=True).start()
    return swarm, directory


def _with_root_ca(snapshot, certificate):
    """Most scenarios omit the cluster's CA, which the API shows with every node."""
    cluster = snapshot.cluster or new_cluster()
    if cluster.root_ca.cert:
        return snapshot
    change = Put(object=replace(cluster, root_ca=RootCA(cert=certificate)), base=cluster.version)
    return apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=0, changes=(change,)))[0]


def _rejection(snapshot, words):
    """Run the command and return its error; empty if it was admitted or had nothing to change."""
    swarm, directory = _serve()
    swarm.snapshot, swarm.admitted = _with_root_ca(snapshot, (directory / "ca.pem").read_text()), None
    words = [SAMPLES.get(word, word) for word in words]
    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    error = ""
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            cli.run(["--config", str(directory), "-H", f"unix://{directory}/api.sock", *words])
        except SilentExit:
            error = output.buffer.getvalue().decode()
        except CliError as failure:
            error = failure.text
    return "" if swarm.admitted else error


def translate(snapshot, command):
    """Return the control API command that a command line sends, or None if none is admitted."""
    if NOT_CONTROL_API.match(command) or NEEDS_USER_DATA.match(command):
        return None
    _rejection(snapshot, _split(command))
    return _serve()[0].admitted


def _split(command):
    words = shlex.split(command)[1:]
    has_prompt = words[:2] in (["service", "rebuild"], ["service", "restore"], ["service", "scale"])
    if "--move-volumes" in words:
        return [*words, "--detach"]  # it would first ask about the services that it waits for
    return [*words, "--yes"] if has_prompt else words


def assert_admitted(snapshot, command):
    """A placeholder NODE must work for at least one node."""
    parse(command)
    if NOT_CONTROL_API.match(command) or NEEDS_USER_DATA.match(command):
        return
    words = _split(command)
    if words[:2] == ["volume", "restore"]:
        words.append("--force")  # answers the prompt
    nodes = list(snapshot.nodes) if "NODE" in words else [""]
    errors = []
    for node in nodes:
        errors.append(_rejection(snapshot, [node if word == "NODE" else word for word in words]))
        if not errors[-1]:
            return
    raise AssertionError(f"the recommended command `{command}` is rejected: {errors}")


def _check(snapshot, texts):
    # Tests poll; checking each command once per test keeps them fast.
    test = os.environ.get("PYTEST_CURRENT_TEST")
    for command in (command for text in texts for command in commands_in(text)):
        if (test, command) not in _checked:
            _checked.add((test, command))
            assert_admitted(snapshot, command)


def _format_command(problem):
    """Format the remediation's command, as the API does."""
    fix = problem.remediation
    return replace(problem, remediation=fix and replace(fix, command=str(fix.command)))


@wraps(problems.build_cluster_status)
def status(snapshot, **options):
    result = problems.build_cluster_status(snapshot, **options)
    assert_selections_agree(snapshot, result, **options)
    fields = ("problems", "notes", "upcoming")
    result = replace(result, **{field: (*map(_format_command, getattr(result, field)),) for field in fields})
    for problem in (*result.problems, *result.notes, *result.upcoming):
        assert problem.code != "unknown", f"add {problem.type_key} to PROBLEM_CODES"
        fix = (problem.remediation.text, problem.remediation.command) if problem.remediation else ()
        _check(options.get("whole") or snapshot, (problem.reason, problem.context, *fix))
    return result


@wraps(explain_service.explain_service_state)
def of_service(snapshot, service, **options):
    result = explain_service.explain_service_state(snapshot, service, **options)
    _check(snapshot, (*result.reasons, *(reason for task in result.tasks for reason in task.reasons)))
    return result
