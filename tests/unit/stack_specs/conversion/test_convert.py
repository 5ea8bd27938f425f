"""A stack becomes requests, in the order in which they are made."""

import base64
import json

import pytest
import yaml

from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from stack_specs.conversion.convert import build_stack_requests
from stack_specs.errors import StackError
from stack_specs.writing.render import render_stack
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.stack_files import container, loaded, planned, reader, stack_of

GOLDEN = GoldenTable("stack_file_messages")


def refusal(text: str, **files: str) -> str:
    with pytest.raises(StackError) as caught:
        planned(text, **files)
    return str(caught.value)


def test_only_networks_in_use_are_made() -> None:
    requests = planned("services: {a: {image: x, networks: [n]}, b: {image: y}}\nnetworks: {n: , unused: }")
    assert [network.name for network in requests.networks] == ["shop_n", "shop_default"]


def test_a_network_of_one_host_is_rejected_before_anything_is_created() -> None:
    message = refusal(stack_of("networks: [n]", "networks: {n: {driver: bridge}}"))
    assert "The network shop_n cannot be used with services" in message
    assert "driver: overlay" in message


def test_a_network_s_body() -> None:
    settings = (
        "driver_opts: {encrypted: ''}, attachable: true, internal: true, enable_ipv6: true, labels: [a=b], "
        "ipam: {config: [{subnet: 10.1.0.0/16}, {}]}"
    )
    (network,) = planned(stack_of("networks: [n]", f"networks: {{n: {{name: real, {settings}}}}}")).networks
    assert network.body == {
        "Name": "real",
        "Driver": "overlay",
        "Scope": "",
        "Internal": True,
        "Attachable": True,
        "Ingress": False,
        "ConfigOnly": False,
        "Labels": {"a": "b", "com.docker.stack.namespace": "shop"},
        "EnableIPv6": True,
        "Options": {"encrypted": ""},
        "IPAM": {"Driver": "", "Config": [{"Subnet": "10.1.0.0/16"}, {}]},
    }


def test_external_networks_are_only_listed_and_local_ones_not_even_that() -> None:
    rest = (
        "networks: {a: {external: true, name: front}, b: {external: true, name: front}, host: {external: "
        "true}}"
    )
    requests = planned(stack_of("networks: [a, b, host]", rest))
    assert requests.external_networks == ("front",)
    assert requests.networks == ()


def test_every_secret_and_config_is_made_used_or_not() -> None:
    requests = planned(
        "secrets: {a: {file: ./f, labels: [x]}, b: {external: true}, c: {driver: vault, driver_opts: {p: "
        "q}, name: real}}\n"
        "configs: {d: {file: ./f, template_driver: golang}}",
        f=b"\x00\xff",
    )
    data = base64.b64encode(b"\x00\xff").decode()
    assert [(secret.name, secret.body) for secret in requests.secrets] == [
        (
            "shop_a",
            {"Name": "shop_a", "Labels": {"x": "", "com.docker.stack.namespace": "shop"}, "Data": data},
        ),
        (
            "real",
            {
                "Name": "real",
                "Labels": {"com.docker.stack.namespace": "shop"},
                "Driver": {"Name": "vault", "Options": {"p": "q"}},
            },
        ),
    ]
    assert [(config.name, config.body) for config in requests.configs] == [
        (
            "shop_d",
            {
                "Name": "shop_d",
                "Labels": {"com.docker.stack.namespace": "shop"},
                "Templating": {"Name": "golang"},
                "Data": data,
            },
        )
    ]


@pytest.mark.parametrize(
    "text",
    [
        "secrets:\n  a:\n    file: ./nope",
        "configs:\n  a:\n    name: x",
        "services:\n  web:\n    build: .",
        "services:\n  web:\n    image: FOO",
    ],
)
def test_what_cannot_be_deployed_is_refused_with_its_line(text: str) -> None:
    GOLDEN.check(f"convert: {text!r}", refusal(text))


@pytest.mark.parametrize("name", ["", " ", "''", '" "'])
def test_a_stack_needs_a_name(name: str) -> None:
    with pytest.raises(StackError, match="invalid stack name"):
        build_stack_requests(loaded("services: {}"), name=name, read=reader({}))


def test_shoal_s_own_keys_are_kept_beside_the_body() -> None:
    text = """
    x-shoal: {readiness: {http: /ready, retries: 2}, annotations: {since: 2001-01-01}, pre_stop: [sleep, 2.5, ~]}
    """
    (service,) = planned(stack_of(text)).services
    assert service.extensions == {
        "readiness": {"http": "/ready", "retries": 2},
        "annotations": {"since": "2001-01-01T00:00:00Z"},
        "pre_stop": ["sleep", 2.5, None],
    }
    assert service.body == planned(stack_of("")).services[0].body


def test_conditions_of_a_dependency_are_shoal_s_own() -> None:
    (service,) = planned(
        stack_of("depends_on: [db]\nx-shoal: {depends_on: {db: {condition: service_healthy}}}")
    ).services
    assert service.extensions == {"depends_on": {"db": {"condition": "service_healthy"}}}


@pytest.mark.parametrize(
    ("written", "condition"),
    [("service_healthy", "service_healthy"), ("{condition: }", "service_started"), ("", "service_started")],
)
def test_a_condition_can_stand_for_itself(written: str, condition: str) -> None:
    (service,) = planned(stack_of(f"x-shoal: {{depends_on: {{db: {written}}}}}")).services
    assert service.extensions == {"depends_on": {"db": {"condition": condition}}}


@pytest.mark.parametrize(
    "text",
    [
        "x-shoal: [rebalance=1]",
        "x-shoal: rebalance=1",
        "x-Shoal: {rebalance: 1}",
        "x_shoal: {rebalance: 1}",
        "autoscale: {max: 3, cpu: 70%}",
    ],
)
def test_a_wish_that_nobody_would_hear_is_refused(text: str) -> None:
    GOLDEN.check(f"misplaced extension: {text}", refusal(stack_of(text)))


def test_a_wish_for_the_whole_file_is_told_that_it_is_for_services() -> None:
    (warning,) = planned(stack_of("", "x-shoal: {rebalance: 1, rotate: true}")).warnings
    GOLDEN.check("top-level x-shoal", warning)
    assert planned("x-shoal: &all {rebalance: 1}\n" + stack_of("x-shoal: *all")).warnings == ()


def test_misspelled_top_level_option_is_named_in_a_warning():
    (warning,) = planned(stack_of("", "x-shoal: {rotat: true}")).warnings
    assert "ignoring rotat in" in warning


def services(*lines: str) -> str:
    return "services:\n" + "".join(
        f"  {line.partition(' ')[0]}: {{image: i, {line.partition(' ')[2]}}}\n" for line in lines
    )


def test_dependencies_have_the_names_of_the_swarm_and_come_first() -> None:
    planned_services = planned(
        services("web depends_on: [db, gone]", "db depends_on: [disk]", "disk")
    ).services
    assert [one.name for one in planned_services] == ["shop_disk", "shop_db", "shop_web"]
    assert planned_services[2].extensions == {"depends_on": {"shop_db": {"condition": "service_started"}}}


def test_dependencies_accept_the_conditions_of_compose() -> None:
    web = (
        "web depends_on: {db: {condition: service_healthy, restart: true}, cache: , "
        "migrate: {condition: service_completed_successfully}, gone: {required: false}}"
    )
    db, _, migrate, web = planned(services(web, "db", "cache", "migrate")).services
    assert web.extensions["depends_on"] == {
        "shop_db": {"condition": "service_healthy"},
        "shop_cache": {"condition": "service_started"},
        "shop_migrate": {"condition": "service_completed_successfully"},
    }
    assert web.body["Labels"][RESTARTS_AFTER_LABEL] == "db"
    assert (migrate.body["Mode"], migrate.awaited_by) == ({"ReplicatedJob": {}}, ("web",))
    assert (db.body["Mode"], db.awaited_by) == ({"Replicated": {}}, ())


@pytest.mark.parametrize(
    "dependencies",
    [["db", "cache"], {"cache": None, "db": {"condition": "service_healthy", "required": False}}],
)
def test_stack_config_keeps_the_syntax_of_dependencies(dependencies) -> None:
    text = render_stack(loaded(services(f"web depends_on: {json.dumps(dependencies)}", "db", "cache")))
    assert yaml.safe_load(text)["services"]["web"]["depends_on"] == dependencies


def test_services_without_dependencies_stay_in_their_order() -> None:
    assert [one.stack_name for one in planned(services("z", "a", "m")).services] == [
        one.name for one in loaded(services("z", "a", "m")).services
    ]


def test_a_service_of_another_stack_is_waited_for_by_its_own_name() -> None:
    (service,) = planned(stack_of("x-shoal: {depends_on: [other_db]}")).services
    assert service.extensions == {"depends_on": {"other_db": {"condition": "service_started"}}}


@pytest.mark.parametrize(
    "text",
    [
        services("a depends_on: [b]", "b depends_on: [c]", "c depends_on: [a]"),
        services("a depends_on: [a]"),
        stack_of("x-shoal: {depends_on: {db: {condition: ready}}}"),
        stack_of("x-shoal: {depends_on: 'db:ready'}"),
        services("web depends_on: {db: {condition: ready}}", "db"),
        services("web depends_on: {db: {conditon: service_healthy}}", "db"),
        services("web depends_on: {bd: {condition: service_healthy}}", "db"),
    ],
)
def test_a_start_order_that_cannot_be_kept_is_refused(text: str) -> None:
    GOLDEN.check(f"dependencies: {text!r}", refusal(text))


def test_a_service_says_where_it_is_written() -> None:
    (service,) = planned(stack_of("")).services
    assert (service.file, service.line, service.image, service.stack_name) == (
        "stack1.yml",
        2,
        "nginx",
        "web",
    )


def test_what_a_stack_does_without_is_said_in_docker_s_words() -> None:
    requests = planned(stack_of("restart: always\nbuild: .\ncontainer_name: x\nexpose: [80]"))
    assert requests.warnings == (
        "Ignoring unsupported options: build, restart\n",
        (
            "Ignoring deprecated options:\n\n"
            "container_name: Setting the container name is not supported.\n\n"
            "expose: Exposing ports is unnecessary - services on the same network can access each other's "
            "containers on any port.\n"
        ),
    )


def test_a_cluster_volume_is_told_not_to_exist() -> None:
    requests = planned(stack_of("volumes: ['data:/d']", "volumes: {data: {x-cluster-spec: {group: a}}}"))
    GOLDEN.check("cluster volume", requests.warnings)


def test_keys_that_docker_accepts_and_drops_are_sent() -> None:
    requests = planned(stack_of("oom_score_adj: 5\ntmpfs: /run"))
    assert requests.warnings == ()
    sent = container("oom_score_adj: 5\ntmpfs: /run")
    assert (sent["OomScoreAdj"], sent["Mounts"]) == (5, [{"Type": "tmpfs", "Target": "/run"}])


def test_a_chain_of_any_length_is_put_in_order() -> None:
    links = [f"  s{link}: {{image: x, depends_on: [s{link + 1}]}}" for link in range(2000)]
    names = [
        request.name for request in planned("\n".join(["services:", *links, "  s2000: {image: x}"])).services
    ]
    assert (names[0], names[-1], len(names)) == ("shop_s2000", "shop_s0", 2001)


def test_a_network_that_goes_by_two_keys_is_made_once() -> None:
    """Files that are laid over one another come to this; a second request would be refused, after the first
    had made the network.
    """
    requests = planned(
        stack_of("networks: [default, app]", "networks: {default: {name: app}, app: {name: app}}")
    )
    assert [network.name for network in requests.networks] == ["app"]


# -- the options of `docker run` -----------------------------------------------------------------------------
def test_a_key_that_services_have_under_x_shoal_is_ignored_as_in_docker_and_says_how_to_have_it() -> None:
    requests = planned(stack_of("privileged: true\nshm_size: 1g\nrestart: always"))
    ignored, hint = requests.warnings
    assert ignored == "Ignoring unsupported options: privileged, restart, shm_size\n"
    GOLDEN.check("options supported under x-shoal", hint)
    assert requests.services[0].extensions == {}
    both = planned(stack_of("privileged: true\nx-shoal: {privileged: true}"))
    assert (both.warnings, both.services[0].extensions) == ((), {"privileged": True})


def test_memory_and_swap_together_become_the_swap_alone() -> None:
    limited = "deploy: {resources: {limits: {memory: 64M}}}\nx-shoal: {memswap_limit: %s}"
    for written, swap in (("96m", 32 << 20), ("-1", -1)):
        assert planned(stack_of(limited % written)).services[0].extensions == {"memory_swap": swap}
    for lines in (limited % "1m", limited % "much", "x-shoal: {memswap_limit: 1g}"):
        shown = refusal(stack_of(lines))
        assert "services.web.x-shoal.memswap_limit: " in shown
        GOLDEN.check(f"swap: {lines!r}", shown)


def test_a_companion_names_a_service_of_its_stack_and_has_no_network_of_its_own() -> None:
    file = """
    services:
      vpn: {image: vpn}
      fetch: {image: a, x-shoal: {companion_of: vpn}}
      debug: {image: a, x-shoal: {companion_of: "vpn:pid"}}
    """
    services = {service.stack_name: service for service in planned(file).services}
    assert services["fetch"].extensions == {"companion_of": "shop_vpn"}
    assert services["fetch"].body["TaskTemplate"]["Networks"] == []
    assert services["debug"].extensions == {"companion_of": "shop_vpn:pid"}
    assert services["debug"].body["TaskTemplate"]["Networks"]
