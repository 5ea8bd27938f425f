"""A deployment is resent until its outcome is known, and is never committed twice."""

from types import SimpleNamespace

import msgspec
import pytest

from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.deploy.apply import RETRY_TIMEOUT, apply_deployment, plan_deployment
from shoal.deploy.manifest import Policies, StackFile
from shoal.deploy.pending import PendingDeployment, RenderedStack
from shoal.deploy.plan import DRIFT, Confirmation, Plan
from shoal.deploy.render import StackFiles, render_stack
from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES, DeploymentOptions
from testkit.assertions import mentions

LOST_RESPONSE = DaemonUnavailable("unix:///daemon", "timed out")


class Daemon:
    """An empty cluster that answers the plan and apply routes from a script, whose last entry repeats."""

    def __init__(self, *responses):
        self.responses, self.posted = list(responses), []

    def post(self, path, body=None, query=None, *, headers=None):
        self.posted.append((path, body))
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if isinstance(response, Exception):
            raise response
        return response


def connect(daemon):
    context = ClientContext(host=None, tls=None, env={}, config_dir="/nonexistent")
    context._client = daemon
    return context


def render():
    files = StackFiles(["/stack.yml"], lambda _: b"services: {web: {image: nginx}}", "/")
    policies = Policies(resolve_image="never")
    return RenderedStack(render_stack("shop", files, {}, policies, DeploymentOptions()))


def apply(daemon, plan=None):
    time = SimpleNamespace(now=0.0)

    def sleep(seconds):
        time.now += seconds

    pending = PendingDeployment(render(), plan or Plan(stack="shop"))
    return apply_deployment(connect(daemon), pending, (), clock=lambda: time.now, sleep=sleep)


def test_oversized_manifest_is_not_sent():
    daemon = Daemon({})
    manifest = msgspec.structs.replace(render().manifest, file=StackFile(text="#" * MAX_DEPLOY_BYTES))
    with pytest.raises(CliError, match="32 MiB"):
        plan_deployment(connect(daemon), RenderedStack(manifest))
    assert daemon.posted == []


def test_lost_response_is_retried_with_the_same_key():
    daemon = Daemon(LOST_RESPONSE, ApiError(503, "no leader", "no_leader"), {"Revision": 4, "Changed": True})
    assert apply(daemon).revision == 4
    keys = [body["IdempotencyKey"] for _, body in daemon.posted]
    assert len(keys) == 3
    assert len(set(keys)) == 1


def test_unknown_outcome_is_reported():
    daemon = Daemon(LOST_RESPONSE)
    with pytest.raises(CliError) as caught:
        apply(daemon)
    assert mentions(caught.value.message, "shop", "timed out")
    assert {path for path, _ in daemon.posted} == {"/shoal/stacks/shop/deployments"}
    assert len(daemon.posted) > RETRY_TIMEOUT


def test_stale_plan_is_not_retried():
    daemon = Daemon(ApiError(409, "changed", "plan_stale"))
    with pytest.raises(ApiError):
        apply(daemon)
    assert len(daemon.posted) == 1


def test_missing_confirmation_stops_the_deployment_before_any_request():
    daemon = Daemon({})
    with pytest.raises(CliError, match="reverts web"):
        apply(daemon, Plan(stack="shop", confirmations=(Confirmation(code=DRIFT, message="reverts web"),)))
    assert daemon.posted == []
