"""The promise: before a deploy one sees what it would do, in terms of what is there; and waiting for one
ends, with the reason.
"""

import base64
import json
import textwrap
from typing import Any

import msgspec
import pytest

from manager.controlapi.specs.normalize import normalize_service_spec
from node_agent.docker_api.resources.views.views import service_spec_to_json
from shoal.client.images.auto_updates import get_auto_updated_image
from shoal.client.services import extensions
from shoal.deploy.plan import REJECTED, Plan
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.steps import (
    compute_steps,
    describe_network_conflict,
    format_plan,
)
from shoal_common.api.specs import ServiceSpec
from stack_specs.conversion import convert
from stack_specs.errors import StackError
from stack_specs.loading import loader
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
FILE = """
services:
  web:
    image: nginx:1
    networks: [front]
    secrets: [key]
    environment: {A: "1"}
    ports: ["8080:80"]
    volumes: ["data:/data"]
    healthcheck: {test: "true"}
    deploy: {replicas: 2, update_config: {parallelism: 2}, rollback_config: {monitor: 1s}, restart_policy: {condition: on-failure}}
    x-shoal: {restart_backoff: 1m}
  db: {image: postgres}
  once: {image: busybox, deploy: {mode: replicated-job}}
  each: {image: busybox, deploy: {mode: global}}
volumes: {data: {}}
networks:
  front: {}
secrets:
  key: {file: ./key}
configs:
  conf: {file: ./conf}
"""


def has_changes(steps) -> bool:
    return Plan(stack="t", steps=tuple(steps)).has_changes


def requests(text: str = FILE) -> convert.StackRequests:
    files = {"/s/stack.yml": textwrap.dedent(text).encode(), "/s/key": b"k", "/s/conf": b"c"}

    def read(path: str) -> bytes:
        return files[path if path.startswith("/") else f"/s/{path.removeprefix('./')}"]

    loaded = loader.load(["/s/stack.yml"], env={}, read=read, working_dir="/s")
    return convert.build_stack_requests(loaded, name="shop", read=read)


def deployed(plan: convert.StackRequests) -> ExistingStack:
    """A swarm that holds just this, shown as the daemon shows it."""
    services = {}
    for request in plan.services:
        posted = convert.bind_ids(request, {"shop_key": "s1"}, {"shop_conf": "c1"})
        spec = service_spec_to_json(normalize_service_spec(msgspec.convert(posted, ServiceSpec)))
        task: Any = spec["TaskTemplate"]
        for network in task["Networks"]:
            network["Target"] = {"shop_front": "n1", "shop_default": "n2"}[network["Target"]]
        extensions = {"RestartBackoff": 60_000_000_000} if request.extensions else {}
        services[request.name] = {
            "ID": request.name,
            "Spec": spec,
            "Shoal": extensions,
            "ServiceStatus": {"DesiredTasks": 2},
        }
    return ExistingStack(
        networks={"shop_front": {"Id": "n1"}, "shop_default": {"Id": "n2"}},
        secrets={
            one.name: {
                "ID": one.name,
                "Spec": {key: value for key, value in one.body.items() if key != "Data"},
            }
            for one in plan.secrets
        },
        configs={one.name: {"ID": one.name, "Spec": dict(one.body)} for one in plan.configs},
        services=services,
        network_names={"n1": "shop_front", "n2": "shop_default"},
    )


NOTHING = ExistingStack({}, {}, {}, {}, {})


def actions(plan: convert.StackRequests, present: ExistingStack, *, prune: bool = False) -> dict[str, str]:
    return {f"{step.kind} {step.name}": step.action for step in compute_steps(plan, present, prune=prune)}


def test_a_newer_version_of_an_automatic_update_stays_while_the_file_names_the_older_one() -> None:
    plan = requests("services: {web: {image: 'app:1.0', x-shoal: {auto_update: minor}}}")
    present = deployed(plan)
    service: Any = present.services["shop_web"]
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "app:1.2@sha256:2"
    service["ImageUpdates"] = {"Asked": "app:1.0@sha256:0"}
    assert get_auto_updated_image(plan.services[0], service) == "app:1.2@sha256:2"
    [note] = [step.note for step in compute_steps(plan, present, prune=False) if step.kind == "service"]
    GOLDEN.check("plan: automatically updated image", note)
    for changed in (
        "services: {web: {image: 'app:1.1', x-shoal: {auto_update: minor}}}",
        "services: {web: {image: 'app:1.0'}}",
        "services: {web: {image: 'app:1.0', x-shoal: {auto_update: off}}}",
    ):
        assert not get_auto_updated_image(requests(changed).services[0], service), changed


def test_a_first_deploy_creates_everything() -> None:
    assert set(actions(requests(), NOTHING).values()) == {"create"}
    assert {"service shop_web", "network shop_front", "secret shop_key", "config shop_conf"} <= set(
        actions(requests(), NOTHING)
    )


def test_what_was_deployed_from_the_same_files_is_left_alone() -> None:
    found = compute_steps(requests(), deployed(requests()), prune=True)
    assert [step for step in found if step.action != "keep"] == []
    assert not has_changes(found)


def test_an_edited_secret_that_may_not_change_is_rejected_in_the_plan() -> None:
    steps = compute_steps(requests(), deployed(requests()), prune=False, edited_secrets={"shop_key"})
    assert [step.name for step in steps if step.action == REJECTED] == ["shop_key"]


def test_the_source_that_the_daemon_found_for_an_image_is_no_change() -> None:
    present = deployed(requests())
    present.services["shop_db"]["Shoal"]["ImageFrom"] = "found"
    assert not has_changes(compute_steps(requests(), present, prune=False))


def test_a_network_that_the_file_wants_otherwise_is_named_with_the_way_to_get_it() -> None:
    """It stays as it is, and nobody would notice that it leads out or is not encrypted."""

    def note(options: str, network: dict[str, Any]) -> str:
        plan = requests(f"services: {{web: {{image: a, networks: [n]}}}}\nnetworks: {{n: {options}}}")
        return describe_network_conflict(plan.networks[0], network)

    internal = {"Internal": True, "Attachable": True, "Options": {"vxlanid_list": "4097"}}
    assert note("{internal: true}", internal) == ""
    GOLDEN.check("plan: network becomes internal", note("{internal: true}", {}))
    assert note("{}", internal).startswith("cannot change internal on ")
    assert note("{driver_opts: {encrypted: ''}, attachable: true}", {}).startswith(
        "cannot change encrypted and attachable on "
    )
    pool = {"IPAM": {"Config": [{"Subnet": "10.5.0.0/24", "Gateway": "10.5.0.1"}]}}
    assert note("{ipam: {config: [{subnet: 10.5.0.0/24}]}}", pool) == ""
    assert note("{ipam: {config: [{subnet: 10.6.0.0/24}]}}", pool).startswith("cannot change ipam on ")


def test_a_change_is_told_member_by_member_and_whether_it_restarts() -> None:
    before = deployed(requests())
    found = compute_steps(
        requests(FILE.replace("nginx:1", "nginx:2").replace("replicas: 2", "replicas: 3")),
        before,
        prune=False,
    )
    (web,) = [step for step in found if step.name == "shop_web"]
    assert (web.action, web.restart_count) == ("update", 2)
    told = list(format_plan([web]))
    GOLDEN.check("plan: image and replicas change", told)
    assert "    replicas: 2 -> 3" in told
    assert "    image: nginx:1 -> nginx:2" in told


def test_a_tag_that_moved_restarts_the_tasks() -> None:
    """The plan has the digest that the deploy will send."""
    old, new = (requests(FILE.replace("nginx:1", f"nginx:1@sha256:{digit * 64}")) for digit in "12")
    (web,) = [step for step in compute_steps(new, deployed(old), prune=False) if step.action == "update"]
    assert (web.name, web.restart_count) == ("shop_web", 2)
    image, *_ = web.changes  # and the label that names the image
    assert "TaskTemplate.ContainerSpec.Image" in [change.path for change in web.changes], image


def test_a_service_on_one_network_by_two_names_is_left_alone() -> None:
    """The managers make one attachment of the two."""
    plan = requests(
        "services: {web: {image: x, networks: {a: {aliases: [one]}, b: }}}\nnetworks: {a: {name: n}, b: "
        "{name: n}}"
    )
    spec: Any = json.loads(json.dumps(plan.services[0].body))
    spec["TaskTemplate"]["Networks"] = [{"Target": "n1", "Aliases": ["one", "web"]}]
    present = ExistingStack({"n": {}}, {}, {}, {"shop_web": {"Spec": spec}}, {"n1": "n"})
    assert not has_changes(compute_steps(plan, present, prune=False))


def test_a_credential_spec_is_the_same_by_id_and_by_name() -> None:
    plan = requests(
        "services: {web: {image: x, credential_spec: {config: conf}}}\nconfigs: {conf: {file: ./conf}}"
    )
    spec = convert.bind_ids(plan.services[0], {}, {"shop_conf": "c1"})
    present = ExistingStack(
        {"shop_default": {}},
        {},
        {"shop_conf": {"Spec": plan.configs[0].body}},
        {"shop_web": {"Spec": spec}},
        {},
    )
    assert not has_changes(compute_steps(plan, present, prune=False))


def test_scaling_and_shoals_own_wishes_restart_nothing() -> None:
    found = compute_steps(
        requests(FILE.replace("replicas: 2", "replicas: 3").replace("1m", "2m")),
        deployed(requests()),
        prune=False,
    )
    (web,) = [step for step in found if step.action == "update"]
    GOLDEN.check("plan: no restart", next(format_plan([web])))
    assert [change.path for change in web.changes] == ["Mode.Replicated.Replicas", "Shoal.RestartBackoff"]


@pytest.mark.parametrize(
    ("image", "replicas", "told"),
    [
        ("nginx:1", 1, "~ service shop_web (stops 1 task)"),
        ("nginx:2", 1, "~ service shop_web (restarts 1 task, stops 1 task)"),
        ("nginx:2", 0, "~ service shop_web (stops 2 tasks)"),
    ],
)
def test_tasks_that_a_smaller_number_stops_are_told(image: str, replicas: int, told: str) -> None:
    asked = requests(FILE.replace("nginx:1", image).replace("replicas: 2", f"replicas: {replicas}"))
    (web,) = [
        step for step in compute_steps(asked, deployed(requests()), prune=False) if step.action == "update"
    ]
    assert next(format_plan([web])) == told


def test_a_service_without_tasks_has_none_to_restart_or_stop() -> None:
    file = FILE.replace("replicas: 2", "replicas: 0")
    present = deployed(requests(file))
    present.services["shop_web"]["ServiceStatus"] = {"DesiredTasks": 0}
    (web,) = [
        step
        for step in compute_steps(requests(file.replace("nginx:1", "nginx:2")), present, prune=False)
        if step.action == "update"
    ]
    GOLDEN.check("plan: no restart", next(format_plan([web])))


def test_what_is_pruned_says_how_many_tasks_stop() -> None:
    (gone, *_) = compute_steps(requests("services: {other: {image: x}}"), deployed(requests()), prune=True)
    assert next(format_plan([gone])) == "- service shop_db (stops 2 tasks)"


@pytest.mark.parametrize(("present", "asked", "told"), [(8, 2, False), (8, 0, True), (0, 2, True)])
def test_the_number_of_what_is_scaled_by_load_is_no_difference(present: int, asked: int, told: bool) -> None:
    def plan(replicas: int) -> convert.StackRequests:
        shoal = "{autoscale: {min: 2, max: 20, http: 80/x, per_task: 2}}"
        return requests(
            f"services: {{db: {{image: postgres, deploy: {{replicas: {replicas}}}, x-shoal: {shoal}}}}}"
        )

    there = deployed(plan(present))
    there.services["shop_db"]["Shoal"] = {
        "Autoscale": {"Min": 2, "Max": 20, "Test": ["HTTP", "80/x"], "PerTask": 2}
    }
    assert has_changes(compute_steps(plan(asked), there, prune=False)) is told


def test_a_wish_that_the_files_no_longer_have_is_taken_back() -> None:
    found = compute_steps(
        requests(FILE.replace("    x-shoal: {restart_backoff: 1m}\n", "")), deployed(requests()), prune=False
    )
    (web,) = [step for step in found if step.action == "update"]
    assert [str(change) for change in web.changes] == ["Shoal.RestartBackoff: 60000000000 -> (none)"]
    assert deployed_header({}, {}, {"RestartBackoff": 1}) == {}
    assert deployed_header({}, {}, {"PendingReason": "x"}) is None
    assert deployed_header({}, {"io.shoal.gpus": "1"}, {"DeviceRequests": []}) is None
    assert deployed_header({"rebalance": 1}, {}, None) == {"Rebalance": 1}
    assert extensions.REPLACE_ALL_HEADER in extensions.build_deploy_headers(
        {"rebalance": 1}, "web", {"io.shoal.gpus": "1"}, None
    )


def deployed_header(written: dict[str, Any], labels: dict[str, str], current: dict[str, Any] | None) -> Any:
    """What the header of a deploy says; None for no header."""
    headers = extensions.build_deploy_headers(written, "web", labels, current)
    return (
        json.loads(base64.b64decode(headers[extensions.EXTENSIONS_HEADER]))
        if extensions.EXTENSIONS_HEADER in headers
        else None
    )


def test_what_the_files_no_longer_name_goes_only_with_prune() -> None:
    text = FILE.replace("  db: {image: postgres}\n", "")
    assert actions(requests(text), deployed(requests()))["service shop_db"] == "keep"
    assert actions(requests(text), deployed(requests()), prune=True)["service shop_db"] == "remove"


def test_the_content_of_a_config_is_compared_and_not_shown() -> None:
    present = deployed(requests())
    present.configs["shop_conf"]["Spec"]["Data"] = "b3RoZXI="
    (conf,) = [step for step in compute_steps(requests(), present, prune=False) if step.action != "keep"]
    GOLDEN.check("plan: config content changes", list(format_plan([conf]))[1])


def test_what_the_daemon_will_refuse_is_said_beforehand() -> None:
    present = deployed(requests())
    present.configs["shop_conf"]["Spec"]["Data"] = "b3RoZXI="
    present.secrets["shop_key"]["Spec"]["Labels"] = {"a": "b"}
    found = [step for step in compute_steps(requests(), present, prune=False) if step.action != "keep"]
    assert [(step.name, step.action) for step in found] == [("shop_key", "update"), ("shop_conf", "refused")]
    assert found[0].action != REJECTED
    assert REJECTED in {step.action for step in found}
    told = list(format_plan(found))
    GOLDEN.check("plan: immutable config", told)


# -- rotation ------------------------------------------------------------------------------------------------
ROTATING = """
x-shoal: {rotate: true}
services:
  web: {image: nginx, secrets: [key], configs: [conf], WISH}
secrets: {key: {file: ./key}}
configs: {conf: {file: ./conf}, own: {file: ./conf, x-shoal: {rotate: false}}}
"""


@pytest.mark.parametrize(
    "wish",
    [
        "",
        "x-shoal: {files_in_place: SIGHUP}",
    ],
)
def test_new_data_shows_with_the_tasks_that_it_concerns(wish: str) -> None:
    plan = requests(ROTATING.replace("WISH", wish))
    assert [one.rotate for one in (*plan.secrets, *plan.configs)] == [True, True, False]
    present = deployed(plan)
    if wish:
        present.services["shop_web"]["Shoal"] = {"FilesInPlace": ["SIGNAL", "SIGHUP"]}
    assert not has_changes(compute_steps(plan, present, prune=False))
    present.configs["shop_conf"]["Spec"]["Data"] = "b3RoZXI="
    found = compute_steps(
        plan, present, prune=False, rotated={("config", "shop_conf"), ("secret", "shop_key")}
    )
    assert [(step.name, step.action) for step in found if step.action != "keep"] == [
        ("shop_key", "update"),
        ("shop_conf", "update"),
        ("shop_web", "update"),
    ]
    GOLDEN.check(
        f"plan: rotated config {wish!r}", [line for line in format_plan(found) if "service shop_web" in line]
    )


def test_only_true_and_false_say_whether_files_rotate() -> None:
    with pytest.raises(StackError, match=r"stack\.yml:2: x-shoal\.rotate: .*'yes'"):
        requests(ROTATING.replace("rotate: true", "rotate: 'yes'").replace("WISH", ""))
    with pytest.raises(StackError, match=r"configs\.own\.x-shoal\.rotates: .*rotate"):
        requests(ROTATING.replace("rotate: false", "rotates: false").replace("WISH", ""))
