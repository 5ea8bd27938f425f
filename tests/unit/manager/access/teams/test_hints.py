"""Hints to members name no command that they do not have, but the person to ask."""

import pytest

from manager.access.teams.hints import redact_hints, redact_node_details, replace_denied_command
from manager.access.teams.scope import Scope, filter_snapshot
from manager.scheduler.explain import explain_rejections
from node_agent.docker_api.teams.denial_hints import denial_hint
from shoal_common.api.access.teams import Team
from shoal_common.api.specs import DiscreteResource, GenericResource
from tests.unit.manager.allocator import test_plan as allocator
from tests.unit.manager.scheduler.scheduler_helpers import GIB, after, node, service, waiting

WHY = "Mend that, and it starts by itself: shoal service why shop_web"
AGAIN = "Start it once more: shoal service update --force shop_web"
HOME = (
    "to go on, name the node with the newest copy: shoal volume set-primary shop_data NODE; see shoal volume ls "
    "--long"
)


@pytest.mark.parametrize(
    ("text", "may_deploy", "told"),
    [
        (WHY, False, WHY),
        (AGAIN, True, AGAIN),
        (AGAIN, False, "Start it once more: ask a team member with the deploy role"),
        (HOME, True, "to go on, name the node with the newest copy: ask an administrator"),
        ("`shoal service update --force x` ends this", False, "ask a team member with the deploy role"),
        (
            "or let the old go first: service update --update-order stop-first x",
            False,
            "or let the old go first: ask a team member with the deploy role",
        ),
        ("ask an administrator (shoal user cert ann)", True, "ask an administrator (shoal user cert ann)"),
        ("Look there: shoal doctor", True, "Look there: ask an administrator"),
        ("See it: shoald recover", True, "See it: ask an administrator"),
        ("Go on: shoal stack sync shop", True, "Go on: ask an administrator"),
        ("Open it: service update --web a.org=80 another service", True, "Open it: ask an administrator"),
        ("no task is ready: service why another service", True, "no task is ready: ask an administrator"),
        ("no task is ready: service why x", False, "no task is ready: service why x"),
        ("the service update is paused", True, "the service update is paused"),
        ("no docker engine answers there", False, "no docker engine answers there"),
        ("remove it with `docker volume rm x`", True, "remove it with `docker volume rm x`"),
        ("make it with `docker volume create x`", True, "make it: ask an administrator"),
        (
            "to copy it, run: shoal service update x",
            False,
            "to copy it: ask a team member with the deploy role",
        ),
        ("if so, `shoal service update x` ends this", False, "if so: ask a team member with the deploy role"),
        (
            "stop the tasks and type `shoal volume set-primary x`",
            True,
            "stop the tasks: ask an administrator",
        ),
    ],
)
def test_a_hint_fits_its_reader(text: str, told: str, *, may_deploy: bool) -> None:
    assert replace_denied_command(text, can_deploy=may_deploy) == told


def test_what_others_use_stays_with_administrators() -> None:
    text = "constraint: node.labels.disk==ssd; m1 has hdd; cpu: needs 2; m1 has 0.5 free of 8; it has 3 tasks"
    told = "constraint: node.labels.disk==ssd; m1 does not meet this requirement; cpu: needs 2; m1 does not meet this requirement; it has 3 tasks"
    assert redact_node_details(text, {"m1"}) == told


@pytest.mark.parametrize(
    ("needs", "private"),
    [
        ({"constraints": ("node.labels.disk==ssd",)}, "hdd"),
        ({"cpus": 9}, "7"),
        ({"memory": 9 * GIB}, "7"),
        ({"gpus": 9}, "7"),
    ],
)
def test_node_labels_and_capacity_are_redacted_from_scheduler_messages(needs, private):
    """The filter parses these messages, so rewording one could leak the data."""
    gpus = GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=7))
    host = node("a", cpus=7, memory=7 * GIB, generic=(gpus,), disk="hdd")
    snapshot = waiting(after(host, service(**needs)), 1)
    [task] = snapshot.tasks.values()
    [refusal] = explain_rejections(snapshot, task)
    [text] = refusal.reasons
    assert private in text
    assert private not in redact_node_details(text, {"host-a"})


SHOP = Scope(
    "ann",
    view_teams=(Team(name="shop", stacks=("shop",)),),
    deploy_teams=(Team(name="shop", stacks=("shop",)),),
)


def test_other_teams_service_name_is_redacted_from_port_conflicts():
    ports = (allocator.published(80, 8080),)
    snapshot = allocator.equipped(after(allocator.cluster(), service("bank_web", ports=ports)))
    snapshot = after(service("shop_web", ports=ports), snapshot=snapshot)
    snapshot = allocator.equipped(allocator.tasks(snapshot, 1, "shop_web"))

    def messages(view):
        [task] = view.tasks_of("shop_web").values()
        # The helper uses the name as the ID too, and the message includes the ID in parentheses.
        texts = (view.services["shop_web"].pending_reason, task.status.err)
        return [text.replace("(bank_web)", "", 1) for text in texts]

    assert all("bank_web" in text for text in messages(snapshot))
    assert all(
        "8080" in text and "bank_web" not in text for text in messages(filter_snapshot(snapshot, SHOP))
    )


def test_command_for_another_teams_service_is_removed():
    snapshot = after(service("bank_web"), service("shop_web"))
    own, other = "shoal service why shop_web", "shoal service why bank_web"
    kept, redacted = redact_hints(snapshot, SHOP, [own, other])
    assert kept == own
    assert "bank_web" not in redacted
    assert "shoal" not in redacted


BANK = Team(name="bank", stacks=("bank-*", "bank"), limit_cpu=1)


@pytest.mark.parametrize(
    ("request_", "told"),
    [
        (
            "POST /containers/create",
            (
                "docker stack deploy -c compose.yml bank`",
                "--mode replicated-job --name bank_NAME",
                "--limit-cpu",
            ),
        ),
        ("POST /images/create", ("docker stack deploy -c compose.yml bank`", "--mode replicated-job")),
        ("DELETE /containers/x", ("docker service rm",)),
        ("POST /containers/prune", ()),
        ("GET /volumes", ()),
    ],
)
def test_a_refusal_names_what_helps_with_this_very_command(request_: str, told: tuple[str, ...]) -> None:
    method, path = request_.split()
    said = denial_hint(method, path, Scope("bob", view_teams=(BANK,), deploy_teams=(BANK,)))
    assert all(part in said for part in told)
    assert bool(said) is bool(told)
    assert denial_hint(method, path, Scope("eve", view_teams=(BANK,))) == ""  # she may do none of that


def test_compose_is_told_of_stacks_at_its_first_refused_request() -> None:
    bob, query = (
        Scope("bob", view_teams=(BANK,), deploy_teams=(BANK,)),
        'filters={"label":{"com.docker.compose.project=x":true}}',
    )
    assert "docker stack deploy -c compose.yml bank`" in denial_hint("GET", "/volumes", bob, query)


def test_label_value_with_a_semicolon_is_fully_redacted():
    host = node("a", disk="hdd; private")
    snapshot = waiting(after(host, service(constraints=("node.labels.disk==ssd",))), 1)
    [task] = snapshot.tasks.values()
    [rejection] = explain_rejections(snapshot, task)
    [text] = rejection.reasons
    assert "private" in text
    assert redact_node_details(text, {"host-a"}).endswith("ssd; host-a does not meet this requirement")
