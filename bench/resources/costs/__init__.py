"""The measurements of `bench.resources.speed`, one module for each subject.

A module has `ROWS`, `ROUNDS`, and a function `measure(directory)` that returns one value for each row's key. The
function runs `ROUNDS` times in each of the two source trees, every time in a new process and with an empty directory.
A new module is copied into the older tree, so it can import only what both trees have.
"""

from typing import NamedTuple


class Row(NamedTuple):
    order: int
    """The position in the table."""
    key: str
    title: str
    unit: str
    goal: str
    """A limit for the value, such as "<= 38", or for its ratio to the older version, such as "ratio <= 1.1"."""
