"""Every regular expression in the source takes linear time, so that no text keeps an event loop busy.

To fix a pattern, leave only one way to match a text: make a repetition possessive (`a++`), or let a search
start only where a run does (`(?<!\\s)\\s+`). Match a pattern that a user wrote with `compile_user_pattern`.
"""

import re
from unittest.mock import MagicMock

import pytest

from manager.access.teams import services as team_services
from manager.queries.nodes.messages import Message
from node_agent.docker_api.http import routing
from node_agent.docker_api.passthrough import engine_compat
from node_agent.docker_api.teams import denial_hints
from shoal.client.builder import dockerignore
from shoal.deploy.git import lost_settings
from stack_specs.compose import model
from testkit.backtracking import find_slow_text
from testkit.inventory.daemon_routes import daemon_routes
from testkit.inventory.patterns import find_module_sites, find_sites


def list_source_patterns():
    sources = ("db{{.Task.Slot}}", "{{.Node.ID}}{{.Task.Slot}}", "{{.Node.ID}}.{{.Task.Slot}}", "db{{.X}}")
    return [rf"{team_services._build_source_pattern(source)}(\.\d+)?" for source in sources]


def list_compat_paths():
    rules = (*engine_compat.OLD_ENGINE_RULES, *engine_compat.OLD_CLIENT_RULES, *engine_compat.PODMAN_RULES)
    return [rule.path for rule in rules]


BUILT_PATTERNS = {
    "manager/access/teams/admission.py:redact_message": lambda: [
        r"(?:\bnetwork )?(?<![\w.-])('?)name\1(?![\w.-])"
    ],
    "manager/access/teams/services.py:_find_foreign_volumes": lambda: [
        *list_source_patterns(),
        r"name\.[^_]+_.*",
    ],
    "manager/access/teams/services.py:_may_be_same_volume": list_source_patterns,
    "manager/queries/nodes/messages.py:Message": lambda: [message.match.__self__ for message in Message],
    "node_agent/docker_api/http/routing.py:_compile_pattern": lambda: [
        routing._compile_pattern(route.pattern) for route in daemon_routes(MagicMock(), MagicMock())
    ],
    "node_agent/docker_api/passthrough/engine_compat.py:CompatRule": list_compat_paths,
    "node_agent/docker_api/teams/denial_hints.py:denial_hint": lambda: [
        pattern for pattern, _ in (*denial_hints._COMMON_HINTS, *denial_hints._DEPLOYER_HINTS)
    ],
    "shoal/client/builder/dockerignore.py:_compile": lambda: [
        dockerignore._parse_rule(line).regex for line in ("**/*.log", "docs/**", "*/tmp?", "[a-z]*.py")
    ],
    "shoal/deploy/git/lost_settings.py:_iter_lost_environment": lambda: [
        lost_settings._match_key("name") + r"([^,\n]*)"
    ],
    "shoal/deploy/git/lost_settings.py:_is_written": lambda: [lost_settings._match_key("name") + "value,"],
    "shoal/deploy/project/removal.py:_expand_slots": lambda: [r"name\d+"],
    "stack_specs/compose/value_types.py:string_matching": lambda: [
        model._PULL_POLICIES,
        "[a-zA-Z0-9][a-zA-Z0-9_.-]+",
    ],
}
"""Patterns for the sites that depend on a parameter, which the inventory can't evaluate."""
KNOWN_METHODS = {
    "manager/access/teams/services.py:_find_foreign_volumes": {"fullmatch"},
    "node_agent/docker_api/http/routing.py:_compile_pattern": {"fullmatch"},
    "shoal/client/builder/dockerignore.py:_compile": {"match"},
}
"""For patterns that are passed on. The default is to try every method."""


@pytest.mark.slow
def test_every_pattern_takes_linear_time():
    sites = [*find_sites()]
    assert len(sites) > 500
    assert {site.name for site in sites if not site.patterns} == BUILT_PATTERNS.keys()
    uses = {
        (pattern, method): site.name
        for site in sites
        for pattern in site.patterns or map(re.compile, BUILT_PATTERNS[site.name]())
        for method in KNOWN_METHODS.get(site.name, site.methods)
    }
    slow = [
        f"{name}: {method} of {pattern.pattern!r} on {text}"
        for (pattern, method), name in uses.items()
        if (text := find_slow_text(pattern, method))
    ]
    assert not slow, "\n".join(slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "method", "repaired"),
    [
        (r"(mysql|postgres)(-?[\d.]+|-ha)*", "fullmatch", r"(mysql|postgres)(-?[\d.]++|-ha)*"),
        (r"\s+#", "search", r"(?<!\s)\s+#"),
        (rb"\d+\.?\d*", "fullmatch", rb"\d+(\.\d*)?"),
        (r"unable to open the config file: .*404", "findall", r"^unable to open the config file: .*404"),
    ],
)
def test_exponential_and_quadratic_patterns_are_found(pattern, method, repaired):
    assert find_slow_text(re.compile(pattern), method)
    assert not find_slow_text(re.compile(repaired), method)


def test_inventory_finds_each_way_to_write_a_pattern():
    source = """
_WORD = "[a-z]+"
_NAME = re.compile(f"{_WORD}!", re.IGNORECASE)
_TABLE = [*map(re.compile, ["a"])]
def inline(text):
    for pattern in ("b", "c"):
        re.sub(pattern + re.escape(text), "", _NAME.match(text)[0])
def unknown(pattern):
    return re.compile(pattern).search
"""
    sites = find_module_sites("module.py", source, {"re": re, "_WORD": "[a-z]+"})
    assert [(site.scope, site.patterns, site.methods) for site in sites] == [
        ("_NAME", (re.compile("[a-z]+!", re.IGNORECASE),), {"match"}),
        ("_TABLE", (), {"findall", "fullmatch"}),
        ("inline", (re.compile("bname"), re.compile("cname")), {"findall"}),
        ("unknown", (), {"search"}),
    ]
