"""Lines are searched beside this process; a pattern that takes for ever, or is none, costs an error and
nothing else.
"""

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.line_search import open_line_search, validate_pattern
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code


async def test_each_batch_has_its_matches() -> None:
    async with open_line_search("err(or)?|^$", SystemClock()) as search:
        assert await search.find_matches([b"an error", b"fine", b"", b"\xff\0 err"]) == [0, 2, 3]
        assert await search.find_matches([b"fine"]) == []
        assert await search.find_matches([b"x" * 600_000 + b"err", b"fine"] * 4) == [0, 2, 4, 6]


@pytest.mark.parametrize("pattern", ["(", "a\nb", "x" * 5000, "\0"])
async def test_what_is_no_pattern_is_refused(pattern: str) -> None:
    with raises_code(InvalidArgument, "invalid_pattern"):
        await validate_pattern(pattern, SystemClock())


@pytest.mark.parametrize("pattern", ["error|fatal", "-v", "für", "[[:digit:]]+ ms"])
async def test_a_pattern_may_look_like_a_flag(pattern: str) -> None:
    await validate_pattern(pattern, SystemClock())


async def test_a_pattern_that_takes_for_ever_is_ended() -> None:
    numbers = " ".join(map(str, range(500))).encode()
    async with open_line_search(r"^(.+)(.+)(.+)\1\2\3$", SystemClock(), timeout=0.2) as search:
        with raises_code(InvalidArgument, "pattern_too_slow", limit=0.2):
            await search.find_matches([numbers])
