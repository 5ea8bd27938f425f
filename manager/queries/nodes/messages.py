"""Turns the messages of nodes into codes. Pure.

Nodes of all versions report their problems and their tasks' errors as text. Managers match that text only
here, except that `Task` derives its own health and `end_cause`.
"""

import enum
import re

from shoal_common.api import reports
from shoal_common.api.ingress import web
from shoal_common.api.objects import Node
from shoal_common.api.services import exit_reasons


class Message(enum.Enum):
    """A kind of message. Its value is the template that the message begins with."""

    MANAGER_FAILURE = reports.MANAGER_FAILURE_PREFIX
    UNREACHABLE_MANAGERS = reports.UNREACHABLE_MANAGERS_PREFIX + "{addresses}"
    LOOP_FAILURE = reports.LOOP_FAILURE
    LOST_ADDRESS = reports.LOST_ADDRESS_PREFIX
    PORT_CONFLICT = reports.PORT_CONFLICT
    IPV6_CLOSED = reports.IPV6_CLOSED_PREFIX
    DISK_PROBLEM = reports.DISK_PROBLEM
    INGRESS_UNAVAILABLE = web.INGRESS_UNAVAILABLE_PREFIX + "{reason}"
    HAPROXY_MISSING = "{context}" + web.HAPROXY_INSTALL_COMMAND
    HAPROXY_TOO_OLD = "{context}" + web.HAPROXY_TOO_OLD
    PROCESS_EXITED = exit_reasons.PROCESS_EXITED
    UNHEALTHY = exit_reasons.UNHEALTHY
    OUT_OF_MEMORY = "{context}" + exit_reasons.OUT_OF_MEMORY
    NO_SUCH_IMAGE = exit_reasons.NO_SUCH_IMAGE
    PULL_DENIED = exit_reasons.PULL_DENIED
    PULL_RATE_LIMITED = exit_reasons.PULL_RATE_LIMITED

    def __init__(self, template: str) -> None:
        # A field ends where the text after it first occurs.
        pattern = re.escape(template) + r"\Z" * template.endswith("}")
        pattern = re.sub(r"\\{(\w+)\\}((?:(?!\\{).)*)", r"(?>(?P<\1>.*?)\2)", pattern)
        self.match = re.compile(pattern, re.DOTALL).match

    def find_all(self, node: Node) -> list[re.Match[str]]:
        """Return the node's problems of this kind, with the template's fields as groups."""
        return [*filter(None, map(self.match, node.description.problems))]
