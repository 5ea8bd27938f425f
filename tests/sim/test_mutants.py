"""Each injected bug violates the invariant that is meant for it.

The default seeds must find it, unless it is so rare that `scripts/` has a script for it.
"""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.sim.mutants import MUTANTS, inject
from tests.sim.run import find_violation, get_invariant
from tests.sim.script import Script, generate_script

MAX_SEEDS = 5000


def find_first_seed(name):
    """Return the first seed that fails with the mutant and passes without it."""
    mutant = MUTANTS[name]
    for seed in range(MAX_SEEDS):
        script = generate_script(seed)
        if not all(re.search(pattern, str(script)) for pattern in mutant.needs.split()):
            continue
        with inject(name):
            invariant = get_invariant(find_violation(script))
        if invariant in mutant.invariants.split() and find_violation(script) is None:
            return seed
    return None


@pytest.mark.nightly
@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_detected(name):
    path = Path(__file__).with_name("scripts") / f"{name}.txt"
    if not path.exists():
        assert find_first_seed(name) is not None
        return
    script = Script.parse(path.read_text())
    assert find_violation(script) is None
    with inject(name):
        timings = (script._replace(settings=replace(script.settings, seed=seed)) for seed in range(1, 20))
        assert any(
            get_invariant(find_violation(item)) in MUTANTS[name].invariants.split() for item in timings
        )
