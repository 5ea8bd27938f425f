"""An import reads exactly the values that an export wrote."""

from unittest.mock import MagicMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.client.errors import CliError
from shoal.deploy.project.env_import import format_export, is_export, parse_import
from shoal_common.api.stacks.variables import MAX_STORED_BYTES, find_value_error, make_file_key

PIECES = (*"\\\"'$#={}` \t\r\n\x85\ufeffa0n", "export ", " #", "${A}", "# shoal-value A YQ==\n")
TEXTS = st.text() | st.lists(st.sampled_from(PIECES)).map("".join)
NAMES = st.from_regex(r"[\w.\[\]-]{1,20}", fullmatch=True) | st.just("export")
ENTRIES = st.tuples(NAMES, TEXTS.map(str.encode)) | st.tuples(TEXTS.map(make_file_key), st.binary())
VALUES = st.lists(ENTRIES.filter(lambda entry: not find_value_error(*entry)), min_size=1, max_size=6).map(
    dict
)
SAMPLE = {"KEY": "two\nlines ü".encode(), "./a b/tls.key": b"\0\xff", "./empty": b""}


def read(data):
    context = MagicMock()
    assert is_export(data)
    values = parse_import(context, "file", data)
    context.warn.assert_not_called()
    return values


@settings(max_examples=200)
@given(VALUES)
def test_any_values_survive_an_export(values):
    text = format_export("shop", values)
    assert text.replace("\n", "").isprintable()
    assert read(text.encode()) == values


@pytest.mark.parametrize(
    "values", [{"./a": b"\xff" * MAX_STORED_BYTES}, {"A": b"$\n" * (MAX_STORED_BYTES // 2)}]
)
def test_largest_values_survive_an_export(values):
    assert read(format_export("shop", values).encode()) == values


def test_export_that_windows_has_saved_is_read():
    assert read(format_export("shop", SAMPLE).replace("\n", "\r\n").encode("utf-8-sig")) == SAMPLE


def test_damaged_file_is_rejected_by_its_line():
    with pytest.raises(CliError, match="line 3"):
        read(format_export("shop", SAMPLE).replace("AP8=", "AP8").encode())
