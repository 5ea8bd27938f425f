"""A commit is deployed in one change set or not at all, and never by two managers.

Rollback is tested in tests/unit/manager/deployments.
"""

import base64
import hmac
import itertools
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.stack_check import DeployRequest
from node_agent.docker_api.resources.stacks.stack_deploys import build_deploy_commands
from node_agent.docker_api.resources.stacks.webhooks import has_valid_signature
from node_agent.gitops.git import summarize_git_error
from node_agent.gitops.plan import (
    explain_total_removal,
    find_omitted_services,
    is_only_sync_request,
    is_permanent_rejection,
)
from node_agent.gitops.plan_subprocess import summarize_rejection
from shoal_common.api.changes import Put
from shoal_common.api.commands import Command, DeployStack, SetStackRepository, UpdateService
from shoal_common.api.errors import InvalidArgument, NotFound, OutOfSequence
from shoal_common.api.objects import Service
from shoal_common.api.specs import (
    STACK_LABEL,
    ReplicatedMode,
    ServiceMode,
    StackSpec,
)
from shoal_common.api.stacks.gitops import Commit, GitOpsState, Repository, parse_git_location
from shoal_common.api.states import Kind
from shoal_common.http.protocol import Headers
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.snapshots import apply_changes, new_cluster
from tests.remedies.admission import status
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import stack_manifest

GOLDEN = GoldenTable("gitops_messages")

ids = map("id{}".format, itertools.count())


def draw_id() -> str:
    return next(ids)


def after(snapshot: Snapshot, *commands: Command) -> Snapshot:
    for command in commands:
        snapshot = apply_changes(
            snapshot, *admit(snapshot, command).changes, at=(snapshot.version + 1) * 10**9
        )
    return snapshot


def wished(snapshot: Snapshot, name: str, image: str, secret: str = "") -> dict[str, Any]:
    """A service's request, as the planning client makes it."""
    references = [
        {
            "SecretID": secret,
            "SecretName": "shop_key",
            "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 292},
        }
    ]
    container = {"Image": image, **({"Secrets": references} if secret else {})}
    spec = {
        "Name": f"shop_{name}",
        "Labels": {STACK_LABEL: "shop"},
        "TaskTemplate": {"ContainerSpec": container},
    }
    present = snapshot.get_by_name(Kind.SERVICE, f"shop_{name}")
    there = {"ID": f"new {name}"} if present is None else {"ID": present.id, "Version": present.version}
    return {"Kind": "service", "Spec": spec, **there}


SECRET = {"Kind": "secret", "ID": "new key", "Spec": {"Name": "shop_key", "Data": "YQ=="}}
REPOSITORY = Repository(url="https://host/ops.git", ref="main", path="shop/stack.yml")
FOLLOWS = after(
    EMPTY_SNAPSHOT,
    SetStackRepository(request_id="f", name="shop", following=GitOpsState(repository=REPOSITORY)),
)


def deploy(snapshot: Snapshot, commit: str, *requests: dict[str, Any]) -> DeployStack:
    following = snapshot.stacks["shop"].gitops
    assert following is not None
    runs = replace(following, deployed=Commit(id=commit, at=1), rejected=Commit(), problem="")
    spec = StackSpec(name="shop", text=f"# {commit}")
    version = snapshot.stacks["shop"].version
    parts = build_deploy_commands(msgspec.convert(requests, list[DeployRequest]), draw_id)
    return DeployStack(request_id=draw_id(), spec=spec, parts=parts, following=runs, version=version)


FIRST = after(
    FOLLOWS,
    deploy(
        FOLLOWS, "c1", SECRET, wished(FOLLOWS, "web", "nginx:1", "new key"), wished(FOLLOWS, "db", "postgres")
    ),
)


def service(snapshot: Snapshot, name: str) -> Service:
    found = snapshot.get_by_name(Kind.SERVICE, f"shop_{name}")
    assert isinstance(found, Service)
    return found


def images(snapshot: Snapshot) -> dict[str, str]:
    containers = {one.spec.name: one.spec.task_template.container_spec for one in snapshot.services.values()}
    return {name: container.image for name, container in containers.items() if container}


def test_a_commit_is_deployed_in_one_change_with_what_its_services_need() -> None:
    assert FIRST.version == FOLLOWS.version + 1
    container = service(FIRST, "web").spec.task_template.container_spec
    assert container is not None
    assert [one.secret_id for one in container.secrets] == list(FIRST.secrets)
    assert {one.commit for one in FIRST.services.values()} == {"c1"}


def test_a_commit_that_is_refused_in_part_changes_nothing() -> None:
    bad = wished(FIRST, "new", "nginx")
    bad["Spec"]["Name"] = "shop new"
    with pytest.raises(InvalidArgument):
        admit(FIRST, deploy(FIRST, "c2", wished(FIRST, "web", "nginx:2"), bad))


def test_new_data_of_a_secret_and_the_service_that_takes_it_are_one_change() -> None:
    (secret,) = FIRST.secrets.values()
    renewed = {
        "Kind": "secret",
        "ID": secret.id,
        "Version": secret.version,
        "Spec": {"Name": "shop_key", "Data": "Yg=="},
        "Renew": True,
    }
    snapshot = after(FIRST, deploy(FIRST, "c2", renewed, wished(FIRST, "web", "nginx:2", secret.id)))
    container = service(snapshot, "web").spec.task_template.container_spec
    assert container is not None
    assert [one.data_version for one in container.secrets] == [2]


def test_of_two_managers_only_one_deploys() -> None:
    newer, older = (
        deploy(FIRST, "c3", wished(FIRST, "web", "nginx:3")),
        deploy(FIRST, "c2", wished(FIRST, "web", "nginx:2")),
    )
    snapshot = after(FIRST, newer)
    with pytest.raises(OutOfSequence):
        admit(snapshot, older)
    assert images(snapshot)["shop_web"] == "nginx:3"


def test_a_commit_is_planned_again_if_a_service_changed_meanwhile() -> None:
    planned = deploy(FIRST, "c2", wished(FIRST, "web", "nginx:2"))
    web = service(FIRST, "web")
    scaled = replace(web.spec, mode=ServiceMode(replicated=ReplicatedMode(replicas=3)))
    snapshot = after(FIRST, UpdateService(request_id="u", id=web.id, version=web.version, spec=scaled))
    with pytest.raises(OutOfSequence) as refused:
        admit(snapshot, planned)
    stack = FIRST.stacks["shop"]
    assert not is_permanent_rejection(refused.value, stack, snapshot)
    assert is_permanent_rejection(InvalidArgument("invalid reference format"), stack, snapshot)


def test_a_service_keeps_the_commit_that_made_it() -> None:
    snapshot = after(
        FIRST, deploy(FIRST, "c2", wished(FIRST, "web", "nginx:2"), wished(FIRST, "db", "postgres"))
    )
    assert (service(snapshot, "web").commit, service(snapshot, "db").commit) == ("c2", "c1")
    assert [past.commit for past in service(snapshot, "web").history] == ["c1"]


def test_the_next_commit_drops_the_rollback_target_of_an_older_leader() -> None:
    stack = replace(FIRST.stacks["shop"], previous=FOLLOWS.stacks["shop"])
    upgraded = apply_changes(FIRST, Put(object=stack, base=stack.version))
    assert upgraded.stacks["shop"].previous == FOLLOWS.stacks["shop"]
    second = after(upgraded, deploy(upgraded, "c2", wished(upgraded, "web", "nginx:2")))
    assert second.stacks["shop"].previous is None


def manifest_of(key: str):
    return stack_manifest(f"services: {{{key}: {{image: nginx}}}}")


def test_a_commit_without_any_present_service_has_to_be_asked_for() -> None:
    kept = find_omitted_services(FIRST, manifest_of("web"))
    assert (kept, explain_total_removal(FIRST, "shop", kept)) == (["shop_db"], "")
    missing = find_omitted_services(FIRST, manifest_of("other"))
    assert mentions(explain_total_removal(FIRST, "shop", missing), "shop_db", "shop_web")
    assert (
        explain_total_removal(FOLLOWS, "shop", find_omitted_services(FOLLOWS, manifest_of("other"))) == ""
    ), "a new stack has none to lose"


def test_only_another_request_may_come_during_a_check() -> None:
    stack = FIRST.stacks["shop"]
    assert stack.gitops is not None

    def changed(**fields: Any) -> Snapshot:
        assert stack.gitops is not None
        following = replace(stack.gitops, **fields)
        return after(
            FIRST, SetStackRepository(request_id="w", name="shop", following=following, version=stack.version)
        )

    assert is_only_sync_request(stack, changed(sync_request_id="now").stacks["shop"])
    assert not is_only_sync_request(stack, changed(sync_request_id="now", paused_by="ann").stacks["shop"])


def test_what_keeps_a_stack_from_following_is_a_problem_of_the_swarm() -> None:
    stack = FIRST.stacks["shop"]
    assert stack.gitops is not None
    following = replace(
        stack.gitops, rejected=Commit(id="c2" * 20), problem="a broken file", fetch_error="no answer"
    )
    told = replace(
        FIRST, cluster=new_cluster(), stacks=FIRST.stacks.set("shop", replace(stack, gitops=following))
    )
    found = [one for one in status(told, at=0).problems if one.kind is Kind.STACK]
    assert [(one.code, one.reason) for one in found] == [
        ("stack_sync_failed", "a broken file"),
        ("stack_repository_unreachable", "no answer"),
    ]
    assert mentions(found[0].title, "shop", "c2c2c2c")


def test_what_became_of_a_repository_is_stored_though_its_secret_is_gone() -> None:
    following = GitOpsState(repository=replace(REPOSITORY, credential="gone"))
    stack = replace(FOLLOWS.stacks["shop"], gitops=following)
    snapshot = replace(FOLLOWS, stacks=FOLLOWS.stacks.set("shop", stack))
    told = SetStackRepository(
        request_id="t",
        name="shop",
        following=replace(following, fetch_error="no secret"),
        version=stack.version,
    )
    assert admit(snapshot, told).changes


def test_a_repository_needs_its_secrets() -> None:
    following = GitOpsState(repository=replace(REPOSITORY, credential="nope"))
    with raises_code(NotFound, "not_found", kind="secret", name="nope"):
        admit(EMPTY_SNAPSHOT, SetStackRepository(request_id="f", name="shop", following=following))


@pytest.mark.parametrize(
    "text",
    [
        "https://host/ops.git",
        "https://host/ops.git#main:../x.yml",
        "https://host/ops.git#main:./a/../../x.yml",
        "https://host/ops.git#main:./",
        "https://ann%3Apw@host/ops.git#main:x.yml",
        f"https://ghp_{'x' * 36}@host/ops.git#main:x.yml",
        "ssh://ann:pw@host/ops.git#main:x.yml",
        "https://ann:pw@host/ops.git#main:x.yml",
        "file:///etc#main:passwd",
        "ext::sh -c id#main:x.yml",
        "--upload-pack=id#main:x.yml",
        "ssh://-oProxyCommand=id/x#main:x.yml",
        "https://host/ops.git#--exec:x.yml",
        "https://host/ops.git#a..b:x.yml",
    ],
)
def test_an_address_that_git_would_take_for_more_is_refused(text: str) -> None:
    with GOLDEN.raises(ValueError, f"source {text}"):
        parse_git_location(text)


@pytest.mark.parametrize(
    "text",
    [
        "https://host/ops.git#:x.yml",
        "git@host:ops.git#v1.2:a/b c.yml",
        "ssh://git@host:22/ops.git#feature/x:x.yml",
    ],
)
def test_the_addresses_of_git_are_taken(text: str) -> None:
    assert parse_git_location(text).path


def test_a_failed_build_is_told_by_its_last_lines() -> None:
    output = "[1/2] FROM app\n[2/2] RUN make\n cc main.c\n main.c:3: missing ;\n[2/2] RUN make FAILED\nexit code: 2\n"
    assert (
        summarize_rejection(output) == "cc main.c; main.c:3: missing ;; [2/2] RUN make FAILED; exit code: 2"
    )
    assert summarize_rejection("Error response from daemon: port 80 is taken") == "port 80 is taken"


def test_git_s_refusals_say_what_to_do() -> None:
    asked = "fatal: could not read Username for 'https://host': terminal prompts disabled"
    GOLDEN.check("git: credentials required", summarize_git_error(asked, has_credential=False))
    GOLDEN.check(
        "git: host key mismatch",
        summarize_git_error(
            "@@@\nHost key verification failed.\nfatal: Could not read from remote", has_credential=True
        ),
    )
    assert (
        summarize_git_error("warning: x\nfatal: repository 'https://h/x/' not found", has_credential=True)
        == "repository 'https://h/x/' not found"
    )


def test_only_who_knows_the_secret_calls_the_swarm_to_the_repository() -> None:
    body, secret = b'{"ref": "refs/heads/main"}', b"swordfish\n"
    signature = hmac.digest(b"swordfish", body, "sha256").hex()
    for field in (
        ("X-Hub-Signature-256", f"sha256={signature}"),
        ("X-Gitea-Signature", signature),
        ("X-Gitlab-Token", "swordfish"),
    ):
        assert has_valid_signature(Headers([field]), body, secret)
        assert not has_valid_signature(Headers([field]), body, b"other")
    assert not has_valid_signature(Headers([("X-Gitea-Signature", signature)]), b"{}", secret)
    assert not has_valid_signature(Headers([]), body, b" ")


def test_signing_token_of_gitlab_is_verified() -> None:
    key = b"k" * 32
    signature = base64.b64encode(hmac.digest(key, b"id.1700000000.body", "sha256")).decode()
    fields = {"id": "id", "timestamp": "1700000000", "signature": f"v1,other v1,{signature}"}
    headers = Headers([(f"webhook-{name}", value) for name, value in fields.items()])
    token = b"whsec_" + base64.b64encode(key) + b"\n"
    assert has_valid_signature(headers, b"body", token)
    assert not has_valid_signature(headers, b"edited", token)
    assert not any(
        has_valid_signature(headers, b"body", other) for other in (b"whsec_", b"whsec_a", b"other")
    )
