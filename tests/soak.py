"""Parameters of which `make check` runs some, and `make soak` the rest."""

import pytest


def soak_except(values, quick):
    """Return the parameters of a test with one argument. Those that are not in `quick` are marked `soak`."""
    assert set(quick) <= set(values)
    return [value if value in quick else pytest.param(value, marks=pytest.mark.soak) for value in values]


def seeds(total, *, quick):
    return soak_except(range(total), range(quick))
