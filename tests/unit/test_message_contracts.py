"""Messages that other versions or the console parse, so that rewording one side breaks the other."""

import re
from pathlib import Path

import pytest

from manager.data.listing import _explain_not_sticky
from manager.queries.availability.serving import SHUTDOWN_MESSAGE
from manager.queries.availability.unconfirmed_tasks import AWAITING_RECONNECT_MESSAGE
from manager.queries.nodes.messages import Message
from shoal_common.api import reports, states
from shoal_common.api.ingress import web
from shoal_common.api.objects import Task
from shoal_common.api.services import exit_reasons
from shoal_common.api.specs import Mount
from shoal_common.api.storage import volumes
from stack_specs.errors import StackError
from tests.unit.stack_specs.compose.compose_projects import project

CONSOLE = Path(__file__).parents[2] / "shoal/console/page/js"

# These are literals, not a golden file, so that regenerating golden files cannot change them.
PROTOCOL_STRINGS = [
    (exit_reasons.HOST_SHUTDOWN, "task: its host was shut down"),
    (
        exit_reasons.NODE_DISCONNECTED,
        "task: its node lost the connection to the managers, and its service has --on-disconnect stop",
    ),
    (exit_reasons.MAIN_TASK_EXITED, "task: the task beside which it ran has ended"),
    (exit_reasons.UNHEALTHY, "unhealthy container"),
    (exit_reasons.START_FAILED, "starting container failed: "),
    (exit_reasons.PROCESS_EXITED, "task: its process has ended"),
    (exit_reasons.WAITING_FOR_SERVICE, "waiting for service "),
    (exit_reasons.NO_SUCH_IMAGE, "No such image: "),
    (exit_reasons.PULL_DENIED, "Registry denied access: "),
    (exit_reasons.PULL_RATE_LIMITED, "Registry rate limit reached: "),
    (exit_reasons.PROMOTION_COUNTDOWN, ", promoted in "),
    (volumes.TASK_RECORD_LOST, "task: the node has neither a record nor a container of this task"),
    (volumes.TASK_ENDED_BEFORE_RECOVERY, "task: it had ended before the swarm was recovered from older data"),
    (volumes.CANCELED_BY_USER, "a user ended it"),
    (states.NODE_LEFT_MESSAGE, "node left the swarm"),
    (SHUTDOWN_MESSAGE, "the host was shut down"),
    (AWAITING_RECONNECT_MESSAGE, "has not come back since the swarm was recovered"),
    (reports.MANAGER_FAILURE_PREFIX, "it cannot run as a manager"),
    (
        reports.LOST_ADDRESS_PREFIX,
        "other nodes cannot reach the tasks here: this host no longer has the address ",
    ),
    (reports.PORT_CONFLICT, "port {port} of service {service} is not served here: {program} has it"),
    (reports.DISK_PROBLEM, "the disk of {path} is "),
    (reports.LOOP_FAILURE, "the leader's {name} fails, so {impact}: {reason}"),
    (reports.UNREACHABLE_MANAGERS_PREFIX, "this leader does not reach the managers at "),
    (web.INGRESS_UNAVAILABLE_PREFIX, "no host name is served here: "),
    (web.HAPROXY_INSTALL_COMMAND, "apt-get install haproxy"),
    (web.HAPROXY_TOO_OLD, "is too old: Shoal needs"),
]


@pytest.mark.parametrize(("actual", "released"), PROTOCOL_STRINGS)
def test_stored_and_cross_version_strings_do_not_change(actual, released):
    assert actual == released


@pytest.mark.parametrize("kind", Message)
def test_message_is_recognized_as_its_own_kind_with_all_fields(kind):
    fields = {name: f"a (long)\n{name}" for name in re.findall(r"{(\w+)}", kind.value)}
    text = kind.value.format(**fields)
    assert [other for other in Message if other.match(text)] == [kind]
    assert kind.match(text).groupdict() == fields


def test_managers_match_the_messages_of_nodes_in_one_module():
    manager = Path(__file__).parents[2] / "manager"
    names = "|".join(kind.name for kind in Message)
    matching = re.compile(rf"startswith\(\(?({names})|\b({names})\w* (not )?in |description\.problems")
    found = {path.name for path in manager.rglob("*.py") if matching.search(path.read_text())}
    # The check of nodes also reports the messages that have no code.
    assert found == {"messages.py", "nodes.py"}


def console_matcher(path, pattern):
    """Return the string that a console module matches on."""
    [matcher] = re.findall(pattern, (CONSOLE / path).read_text())
    return matcher


@pytest.mark.parametrize("path", ["pages/volumes.js", "volumes/acts.js"])
def test_console_recognizes_unpinned_volumes(path):
    note = _explain_not_sticky(Mount(type="volume", source="data"), Task(id="t1", service_id="s1", slot=1))
    assert console_matcher(path, r'[Nn]ote === "([^"]+)"') == note


def test_console_masks_secrets_in_variables_and_labels():
    """The diff decides from an entry's display name whether its value may be a secret."""
    path = "service/differences.js"
    sensitive = console_matcher(path, r"looksSecret\(/(.+?)/\.test")
    variable = console_matcher(path, r'ContainerSpec\.Env",\s+"([^"]+)"')
    labels = console_matcher(path, r'\{ Labels: "([^"]+)", "[\w.]+Labels": "([^"]+)"')
    for name in (variable, *labels):
        assert re.match(sensitive, f"{name} DB_PASSWORD")


def test_console_recognizes_the_missing_variable_hint():
    with pytest.raises(StackError) as caught:
        project("services:\n  web:\n    image: ${TAG:?}\n")
    assert re.search(
        console_matcher("run/repository.js", r"refusal\.replace\(\s+/(.+)/s,"), str(caught.value)
    )
