"""`--grep -i` finds what `grep -i` finds, although the API has no option for it."""

import subprocess

import pytest

from shoal.client.util.grep_patterns import make_case_insensitive

LINES = "Timeout\nTIMED out\nünder\nÜNDER\nx-Y\nX]\n7b\nw\nW.\nß"


@pytest.mark.parametrize(
    "pattern",
    ["time(out|d)", r"\bw\.", "[a-f0-9]{2}", "[^x]Y", "[]x]$", "[x-]y", "[[:upper:]]{7}", "ünder", "ß", "W$"],
)
def test_a_pattern_finds_both_cases(pattern: str) -> None:
    assert found("-E", make_case_insensitive(pattern)) == found("-iE", pattern)


def found(*arguments: str) -> list[str]:
    done = subprocess.run(
        ("grep", *arguments),
        input=LINES.encode(),
        capture_output=True,
        env={"PATH": "/usr/bin:/bin", "LC_ALL": "C.UTF-8"},
        check=False,
    )
    assert done.returncode < 2
    return done.stdout.decode().splitlines()
