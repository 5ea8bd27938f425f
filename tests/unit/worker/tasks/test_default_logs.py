"""How the default log driver is set, which tasks get it, and what a failure reveals."""

import msgspec
import pytest

from node_agent.docker_api.resources.cluster.swarm import merge_cluster_spec
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal.client.flags.swarm import merge_swarm_flags
from shoal_common.api.cluster_spec import ClusterSpec, TaskDefaults
from shoal_common.api.services.default_logs import LOCAL_LOGS_WARNING, select_default_driver
from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from shoal_common.api.specs import ContainerSpec, LogDriver, TaskSpec
from worker.tasks.default_logs import add_fallback_warning, keep_fallback_warning

SPLUNK = LogDriver(name="splunk", options={"splunk-token": "token-5d1e", "mode": "blocking"})
SMALL = LogDriver(options={"max-size": "1m"})


def update(driver, flags):
    before = ClusterSpec(task_defaults=TaskDefaults(log_driver=driver))
    request = merge_swarm_flags(msgspec.to_builtins(before), Flags(flags))
    return merge_cluster_spec(request, before).task_defaults.log_driver


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (
            {"log-opt": ["mode=", "tag=a=b"]},
            LogDriver(name="splunk", options={"splunk-token": "token-5d1e", "tag": "a=b"}),
        ),
        ({"log-driver": "splunk"}, SPLUNK),
        ({"log-driver": "journald"}, LogDriver(name="journald")),
        ({"log-driver": ""}, None),
    ],
)
def test_flags_edit_replace_or_remove_the_setting(flags, expected):
    assert update(SPLUNK, flags) == expected


def test_options_need_a_driver_and_removing_none_stores_none():
    with pytest.raises(CliError, match="--log-driver"):
        update(None, {"log-opt": ["tag=a"]})
    assert update(None, {"log-driver": ""}) is None


def test_client_that_omits_the_setting_keeps_it():
    before = ClusterSpec(task_defaults=TaskDefaults(log_driver=SPLUNK))
    assert merge_cluster_spec({"TaskDefaults": {}}, before) == before


@pytest.mark.parametrize(
    ("default", "spec", "expected"),
    [
        (SPLUNK, TaskSpec(log_driver=SMALL), {**SPLUNK.options, "cache-disabled": "false"}),
        (LogDriver(name="gelf"), TaskSpec(), {"mode": "non-blocking", "cache-disabled": "false"}),
        (LogDriver(name="local", options={"max-size": "9m"}), TaskSpec(log_driver=SMALL), SMALL.options),
        (SPLUNK, TaskSpec(log_driver=LogDriver(name="none")), None),
        (SPLUNK, TaskSpec(container_spec=ContainerSpec(labels={START_ON_ATTACH: "true"})), None),
    ],
    ids=["own size", "remote", "file", "own driver", "terminal"],
)
def test_options_that_a_task_gets(default, spec, expected):
    driver = select_default_driver(default, spec)
    assert (driver and driver.options) == expected


def test_warning_hides_credentials_and_outlasts_another_warning():
    warning = add_fallback_warning("old volume", SPLUNK, "bad token-5d1e in blocking mode")
    expected = f"new volume; {LOCAL_LOGS_WARNING}bad <splunk-token> in blocking mode"
    assert keep_fallback_warning("new volume", warning) == expected
