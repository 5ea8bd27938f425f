"""Names that are valid in Compose are admitted, but only inside a project's namespace."""

import json

import pytest

from manager.controlapi.admission import check_secret_or_config_name
from shoal_common.api.stacks.compose_names import is_extended_service_name
from stack_specs.errors import StackError
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm


@pytest.mark.parametrize("key", ["wazuh.indexer", "php8.1", "web_", "x" * 100])
def test_service_name_needs_the_project_prefix(key):
    (request,) = on_swarm(f"services: {{{key}: {{image: x}}}}").requests.services
    assert is_extended_service_name(request.name, "shop")
    assert not is_extended_service_name(key, "shop")


@pytest.mark.parametrize("name", ["shop_web.pre-start", "shop_a/b", "shop_a.b\n", "shop_" + "x" * 200])
def test_unsafe_service_name_is_rejected(name):
    assert not is_extended_service_name(name, "shop")


@pytest.mark.parametrize("key", ["web.1", "web.pre-start", "x" * 200])
def test_unusable_key_is_located(key):
    with pytest.raises(StackError) as raised:
        on_swarm(f"services:\n  web: {{image: x}}\n  {key}: {{image: x}}")
    assert (raised.value.path, raised.value.line) == (("services", key), 3)


def test_config_names_are_valid_and_distinct():
    configs = {key: {"content": "x"} for key in ("x" * 70 + "a", "x" * 70 + "b", "a_", "a")}
    text = json.dumps({"services": {"web": {"image": "x", "configs": [*configs]}}, "configs": configs})
    names = {request.name for request in on_swarm(text).requests.configs}
    assert len(names) == len(configs)
    assert "shop_a" in names
    for name in names:
        check_secret_or_config_name(name)
