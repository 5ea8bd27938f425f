"""The public interfaces that the previous release offered, and those that this one has removed on purpose."""

from pathlib import Path

(_RECORD,) = Path(__file__).parent.glob("*/offered.txt")
RECORDED = set(_RECORD.read_text().splitlines())
REMOVED = {
    *(line for line in RECORDED if line.startswith("shoald aside")),
    "shoal service create --update-no-reserve",
    "shoal service update --update-no-reserve",
}
"""Each has an upgrade step in the changelog."""
