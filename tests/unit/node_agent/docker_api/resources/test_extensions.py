"""Any client can ask for what Shoal adds, by labels; ours by a header, which wins."""

import base64

import msgspec
import pytest
from msgspec.structs import replace

from node_agent.docker_api.resources.extensions import resolve_extensions
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.objects import Service
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Dependency, Device, DeviceRequest, Extensions, Readiness
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import SECOND, ServiceSpec
from testkit.assertions import raises_code


def labelled(**labels: str) -> ServiceSpec:
    return ServiceSpec(
        labels={
            f"io.shoal.{name.replace('__', '.').replace('_', '-')}": value for name, value in labels.items()
        }
    )


@pytest.mark.parametrize(
    ("labels", "extensions"),
    [
        ({"drain_timeout": "500ms"}, Extensions(drain_timeout=SECOND // 2)),
        ({"drain_timeout": "1m30s"}, Extensions(drain_timeout=90 * SECOND)),
        ({"restart_backoff": "1h"}, Extensions(restart_backoff=3600 * SECOND)),
        ({"restart_backoff": "off"}, Extensions(restart_backoff=0)),
        (
            {"depends_on": "db, migrate:service_completed_successfully"},
            Extensions(
                depends_on=(
                    Dependency(service="db"),
                    Dependency(service="migrate", condition="service_completed_successfully"),
                )
            ),
        ),
        (
            {"depends_on": '{"db": {"condition": "service_healthy"}}'},
            Extensions(depends_on=(Dependency(service="db", condition="service_healthy"),)),
        ),
        (
            {"devices": "/dev/kvm,/dev/a:/dev/b:r,/dev/c:rw"},
            Extensions(
                devices=(
                    Device(path_on_host="/dev/kvm", path_in_container="/dev/kvm", cgroup_permissions="rwm"),
                    Device(path_on_host="/dev/a", path_in_container="/dev/b", cgroup_permissions="r"),
                    Device(path_on_host="/dev/c", path_in_container="/dev/c", cgroup_permissions="rw"),
                )
            ),
        ),
        (
            {"devices": "/dev/kvm,nvidia.com/gpu=all"},
            Extensions(
                devices=(
                    Device(path_on_host="/dev/kvm", path_in_container="/dev/kvm", cgroup_permissions="rwm"),
                ),
                device_requests=(DeviceRequest(driver="cdi", device_ids=("nvidia.com/gpu=all",)),),
            ),
        ),
        ({"depends_on": '["db"]'}, Extensions(depends_on=(Dependency(service="db"),))),
        (
            {"depends_on": '{"db": "service_healthy"}'},
            Extensions(depends_on=(Dependency(service="db", condition="service_healthy"),)),
        ),
        ({"gpus": "0"}, Extensions()),
        ({"gpus": "all"}, Extensions(device_requests=(DeviceRequest(count=-1, capabilities=(("gpu",),)),))),
        (
            {"gpus": "device=u1;u2"},
            Extensions(device_requests=(DeviceRequest(device_ids=("u1", "u2"), capabilities=(("gpu",),)),)),
        ),
        (
            {"publish_on": "8080=10.0.0.1, 53/udp=10.0.0.2"},
            Extensions(publish_on={"8080/tcp": "10.0.0.1", "53/udp": "10.0.0.2"}),
        ),
        (
            {"update_canary": "25%", "update_promote_after": "10m"},
            Extensions(update_canary="25%", update_promote_after=600 * SECOND),
        ),
        (
            {"autoscale": 'min=2,max=20,cpu=70%,"command=echo 1,5",per-task=2.5,up-after=10s'},
            Extensions(
                autoscale=Autoscale(
                    min=2, max=20, cpu=70, test=("CMD-SHELL", "echo 1,5"), per_task=2.5, up_after=10 * SECOND
                )
            ),
        ),
        ({"autoscale": "min=2, max=20, cpu=70 %"}, Extensions(autoscale=Autoscale(min=2, max=20, cpu=70))),
        ({"volume_move_cmd": "sync"}, Extensions(volume_move_cmd=("CMD-SHELL", "sync"))),
        ({"volume_move_cmd": ["sync", "-f"]}, Extensions(volume_move_cmd=("CMD", "sync", "-f"))),
        (
            {"files_in_place": "HUP", "update_canary": "25 %"},
            Extensions(files_in_place=("SIGNAL", "SIGHUP"), update_canary="25%"),
        ),
        (
            {"endpoint_prefer_local": "True", "restart_backoff": "Off"},
            Extensions(endpoint_prefer_local=True, restart_backoff=0),
        ),
        ({"rebalance": "2", "on_disconnect": "stop"}, Extensions(rebalance=2, on_disconnect="stop")),
        (
            {"endpoint_affinity": "client-ip", "endpoint_prefer_local": "true"},
            Extensions(endpoint_affinity="client-ip", endpoint_prefer_local=True),
        ),
        (
            {"readiness__cmd": "test -f /ok", "readiness__interval": "2s", "readiness__retries": "3"},
            Extensions(
                readiness=Readiness(test=("CMD-SHELL", "test -f /ok"), interval=2 * SECOND, retries=3)
            ),
        ),
        ({"readiness__http": ":80/ok"}, Extensions(readiness=Readiness(test=("HTTP", ":80/ok")))),
        ({"readiness__tcp": "80"}, Extensions(readiness=Readiness(test=("TCP", "80")))),
        ({"schedule": "@daily"}, Extensions(schedule=Schedule(expression="@daily"))),
        (
            {
                "schedule": "0 3 * * *",
                "schedule__timezone": "Asia/Tokyo",
                "schedule__overlap": "queue",
                "schedule__deadline": "1h",
                "schedule__keep": "9",
            },
            Extensions(
                schedule=Schedule(
                    expression="0 3 * * *",
                    timezone="Asia/Tokyo",
                    overlap="queue",
                    deadline=3600 * SECOND,
                    keep=9,
                )
            ),
        ),
    ],
)
def test_labels_ask_for_extensions(labels: dict[str, str], extensions: Extensions) -> None:
    assert resolve_extensions(None, labelled(**labels)) == extensions


@pytest.mark.parametrize(
    "labels",
    [
        {"drain_timeout": "soon"},
        {"rebalance": "many"},
        {"schedule__timezone": "UTC"},
        {"schedule": "@daily", "schedule__keep": "all"},
        {"schedule": "@daily", "schedule__keep": "0"},
        {"schedule": "@daily", "schedule__deadline": "0s"},
        {"readiness__interval": "1s"},
        {"readiness__tcp": "1", "readiness__cmd": "a"},
        {"gpus": "some"},
        {"depends_on": "{"},
        {"depends_on": '{"db": 1}'},
        {"depends_on": "[1]"},
        {"files_in_place": "SIGHPU"},
        {"publish_on": "10.0.0.1:8080"},
        {"readiness__cmd": ""},
        {"depends_on": '{"db": ["service_healthy"]}'},
        {"depends_on": '{"db": ' * 5000},
        {"rebalance": "9" * 25},
        {"gpus": "9" * 25},
        {"readiness__tcp": "80", "readiness__retries": "9" * 25},
        {"autoscale": f"max=3,cpu={'9' * 25}%"},
        {"endpoint_prefer_local": "yes"},
        {"autoscale": "max=3,cpu"},
        {"autoscale": "max=3,cpu=much"},
        {"autoscale": f"max={'9' * 5000}"},
        {"autoscale": 'max=3,"command=x'},
        {"autoscale": "max=3,command=x,http=80/x"},
        {"autoscale": "max=3,command=x,per-task=nan"},
    ],
)
def test_a_label_that_cannot_be_read_is_named(labels: dict[str, str]) -> None:
    with raises_code(InvalidArgument, "invalid_value") as caught:
        resolve_extensions(None, labelled(**labels))
    assert caught.value.details["field"].startswith("io.shoal.")


def test_a_part_of_a_schedule_is_named() -> None:
    with raises_code(InvalidArgument, "invalid_value", field="io.shoal.schedule.keep"):
        resolve_extensions(None, labelled(schedule="@daily", schedule__keep="five"))


def known(extensions: Extensions, **labels: str) -> Service:
    return Service(id="s", spec=labelled(**labels), extensions=extensions)


def sent(extensions: Extensions) -> str:
    return base64.b64encode(msgspec.json.encode(extensions)).decode()


def test_a_client_that_posts_the_labels_back_takes_no_other_wish_away() -> None:
    has = Extensions(rebalance=1, drain_timeout=7 * SECOND, run=RunOptions(privileged=True))
    before = known(has, rebalance="2", shm_size="1g")
    assert resolve_extensions(None, labelled(rebalance="2", shm_size="1g"), previous=before) is None
    assert resolve_extensions(None, labelled(rebalance="3", shm_size="1g"), previous=before) == replace(
        has, rebalance=3
    )
    assert resolve_extensions(None, labelled(rebalance="2", shm_size="1k"), previous=before) == replace(
        has, run=RunOptions(privileged=True, shm_size=1024)
    )


def test_a_label_that_goes_takes_its_wish_along() -> None:
    before = known(
        Extensions(rebalance=2, drain_timeout=SECOND, schedule=Schedule(expression="@daily")),
        rebalance="2",
        schedule="@daily",
    )
    assert resolve_extensions(None, ServiceSpec(), previous=before) == Extensions(drain_timeout=SECOND)


def test_a_label_that_goes_leaves_what_another_said_since() -> None:
    has = Extensions(readiness=Readiness(test=("CMD", "true")), run=RunOptions(privileged=True))
    before = known(has, readiness__tcp="80", privileged="false")
    assert resolve_extensions(None, labelled(privileged="false"), previous=before) == has
    assert resolve_extensions(None, ServiceSpec(), previous=before) == has
    assert resolve_extensions(None, labelled(privileged="False"), previous=before) == replace(
        has, run=None
    ), "an option that is set again counts"


def test_options_and_ports_of_a_new_service_come_from_flags_and_labels_alike() -> None:
    flags = Extensions(run=RunOptions(shm_size=9, privileged=True), publish_on={"80/tcp": "10.0.0.1"})
    found = resolve_extensions(
        sent(flags), labelled(cpu_shares="5", shm_size="1k", publish_on="81=10.0.0.2,80=10.0.0.3")
    )
    run = RunOptions(shm_size=9, privileged=True, cpu_shares=5)
    assert found == Extensions(run=run, publish_on={"80/tcp": "10.0.0.1", "81/tcp": "10.0.0.2"})


def test_a_flag_and_a_label_of_one_update_are_both_heard() -> None:
    has = Extensions(rebalance=1)
    spec = labelled(drain_timeout="5s", rebalance="9")
    found = resolve_extensions(sent(Extensions(rebalance=2)), spec, previous=known(has))
    assert found == Extensions(rebalance=2, drain_timeout=5 * SECOND), "of the same, the flag's"
    assert (
        resolve_extensions(sent(Extensions()), labelled(rebalance="1"), previous=known(has, rebalance="1"))
        == Extensions()
    ), "--no-..."


def test_a_stack_file_says_all_that_a_service_shall_have() -> None:
    before = known(Extensions(rebalance=1, drain_timeout=SECOND), rebalance="2")
    assert resolve_extensions(None, labelled(rebalance="2"), previous=before, replace_all=True) == Extensions(
        rebalance=2
    )
    both = resolve_extensions(
        sent(Extensions(drain_timeout=9)), labelled(rebalance="2"), previous=before, replace_all=True
    )
    assert both == Extensions(rebalance=2, drain_timeout=9)


def test_an_address_holds_for_a_port_that_is_published_later_and_no_other_is_lost() -> None:
    before = known(Extensions(publish_on={"81/tcp": "10.0.0.1"}), publish_on="80=10.0.0.2")
    found = resolve_extensions(None, labelled(publish_on="80=10.0.0.2"), previous=before)
    assert found == Extensions(publish_on={"81/tcp": "10.0.0.1", "80/tcp": "10.0.0.2"})


def test_other_labels_say_nothing_and_the_header_wins() -> None:
    assert resolve_extensions(None, ServiceSpec(labels={"a": "b"})) is None
    header = base64.b64encode(b'{"Rebalance": 1, "Unknown": 2}').decode()
    assert resolve_extensions(header, labelled(rebalance="5")) == Extensions(rebalance=1)


@pytest.mark.parametrize(
    "header", ["!", base64.b64encode(b'{"Rebalance": 9999999999999999999999999}').decode()]
)
def test_a_header_that_cannot_be_read_is_refused(header: str) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="X-Shoal-Extensions"):
        resolve_extensions(header, ServiceSpec())
