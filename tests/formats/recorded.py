"""The public interfaces that the previous release offered, and those that this one has removed on purpose."""

from pathlib import Path

(_RECORD,) = Path(__file__).parent.glob("*/offered.txt")
RECORDED = set(_RECORD.read_text().splitlines())
REMOVED: set[str] = set()
"""Each has an upgrade step in the changelog."""
