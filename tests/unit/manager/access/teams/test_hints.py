"""Hints to members name no command that they do not have, but the person to ask."""

import pytest

from manager.access.teams.hints import MemberReader, redact_hints, redact_node_details
from manager.access.teams.scope import Scope, filter_snapshot
from manager.scheduler.explain import explain_rejections
from node_agent.docker_api.teams.denial_hints import denial_hint
from shoal_common.api.access.teams import Team
from shoal_common.api.specs import DiscreteResource, GenericResource
from shoal_common.text.suggestion import Reader, Suggestion, addressing
from tests.unit.manager.allocator import test_plan as allocator
from tests.unit.manager.scheduler.scheduler_helpers import GIB, after, node, service, waiting


@pytest.mark.parametrize(
    ("commands", "viewer_asks", "deployer_asks"),
    [
        ("status, service why, stack status, project history, volume backups", "", ""),
        (
            "up, down, rollback, service restore, port-forward, volume rm",
            "a team member with the deploy role",
            "",
        ),
        (
            "volume set-primary, stack sync, node rm, stack deploy --git",
            "an administrator",
            "an administrator",
        ),
    ],
)
def test_member_is_told_whom_to_ask(commands, viewer_asks, deployer_asks):
    for scope, contact in ((Scope("eve", view_teams=SHOP.view_teams), viewer_asks), (SHOP, deployer_asks)):
        reader = MemberReader(after(), scope)
        for command in commands.split(", "):
            text = reader.format(Suggestion(command, "shop_web"))
            assert text.endswith(f"... (ask {contact})") if contact else text == f"shoal {command} shop_web"


def test_own_words_of_a_command_stay_although_hidden_objects_have_them_as_names():
    snapshot = after(service("overlay"), service("prod"))
    with addressing(Reader("--context prod")), addressing(MemberReader(snapshot, SHOP)):
        text = f"prod and overlay use it. Run `{Suggestion('network create --driver overlay NAME')}`"
        assert redact_hints(snapshot, SHOP, [text]) == [
            "another service and another service use it. Run `shoal --context prod network create --driver overlay NAME`"
        ]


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
    reader = MemberReader(snapshot, SHOP)
    assert reader.format(Suggestion("service why", "shop_web")) == "shoal service why shop_web"
    assert (
        reader.format(Suggestion("service scale", "bank_web=0"))
        == "shoal service scale ... (ask an administrator)"
    )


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
