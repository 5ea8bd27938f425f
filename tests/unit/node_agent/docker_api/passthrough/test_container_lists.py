"""`docker ps --filter network=` finds what is on a network of the cluster, and `is-task` the containers of
tasks.
"""

import json
from urllib.parse import parse_qs, urlencode

import pytest

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.passthrough.container_lists import ContainerQuery, translate_container_query
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code

TASK, OTHER = {"Labels": {"shoal.cluster": "c1"}}, {"Labels": None}


def asked(
    filters: dict[str, list[str]], **others: str
) -> tuple[ContainerQuery, dict[str, object], dict[str, list[str]]]:
    """What is asked, its filters, and its other parameters."""
    names = {"web": "shoal-0123456789ab", "netid": "shoal-0123456789ab"}
    given = translate_container_query(
        Query(urlencode({**others, "filters": json.dumps(filters)})), names.get, {}
    )
    sent = parse_qs(given.text or "")
    return given, json.loads(sent.pop("filters", ["{}"])[0]), sent


@pytest.mark.parametrize("name", ["web", "netid"])
def test_a_network_of_the_cluster_is_asked_for_by_its_bridge_and_others_by_their_names(name: str) -> None:
    _, filters, others = asked({"network": [name, "bridge"], "label": ["a=b"]}, all="1", size="1")
    assert filters == {"label": {"a=b": True}, "network": {"shoal-0123456789ab": True, "bridge": True}}
    assert others == {"all": ["1"], "size": ["1"]}


def test_containers_of_tasks_are_known_by_our_label() -> None:
    given, filters, _ = asked({"is-task": ["true"]})
    assert filters == {"label": {"shoal.cluster": True}}
    assert (given.includes(TASK), given.includes(OTHER)) == (True, False)
    given, filters, _ = asked({"is-task": ["false"], "status": ["exited"]})
    assert filters == {"status": {"exited": True}}
    assert (given.includes(TASK), given.includes(OTHER)) == (False, True)


def test_other_filters_go_as_they_came() -> None:
    given, _, _ = asked({"label": ["a"]})
    assert given == ContainerQuery(None)
    assert given.includes(TASK)
    assert given.includes(OTHER)


def test_a_truth_that_is_none_is_refused() -> None:
    with raises_code(InvalidArgument, "invalid_filter", filter="is-task"):
        asked({"is-task": ["perhaps"]})
