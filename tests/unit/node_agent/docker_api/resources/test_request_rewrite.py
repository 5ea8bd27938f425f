"""A request body is converted without rewriting only if rewriting would not change it."""

from random import Random

import msgspec
import pytest

from node_agent.docker_api.resources.requests import needs_rewrite, normalize_field_names, strip_nulls
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.specs import NetworkSpec, ServiceSpec
from testkit.samples.populated_objects import filled

ODD_VALUES = (None, [None], 2**63, -(2**63) - 1, '{"', ',"name":', "\\", {"name": 1})
ODD_SPELLINGS = (str.lower, str.upper, str.title, lambda key: key.replace("k", "\N{KELVIN SIGN}"))


def mutate(value, rng, rate):
    if rng.random() < rate:
        return rng.choice(ODD_VALUES)
    if isinstance(value, dict):
        return {
            rng.choice(ODD_SPELLINGS)(key) if rng.random() < rate else key: mutate(item, rng, rate)
            for key, item in value.items()
            if rng.random() < 0.7
        }
    return [mutate(item, rng, rate) for item in value] if isinstance(value, list) else value


@pytest.mark.parametrize("target_type", [ServiceSpec, NetworkSpec, ClusterSpec])
def test_skipped_rewrite_would_change_nothing(target_type):
    complete, skipped = strip_nulls(msgspec.json.decode(msgspec.json.encode(filled(target_type)))), 0
    for seed in range(500):
        rng = Random(seed)
        raw = mutate(complete, rng, rng.choice((0.01, 0.1)))
        if not needs_rewrite(raw, target_type):
            skipped += 1
            assert normalize_field_names(strip_nulls(raw), target_type) == raw, f"seed {seed}"
    assert 50 < skipped < 450
