"""Compact and indented JSON output, matching the Docker CLI.

Terminal control characters are written as JSON escapes, which leaves the decoded values unchanged.
"""

import json
from typing import Any

from shoal_common.text.escape import escape_control_chars


def format_compact_json(value: Any) -> str:
    """Serialize to single-line JSON without spaces, for --format json."""
    return escape_control_chars(json.dumps(value, separators=(",", ":"), ensure_ascii=False))


def format_indented_json(value: Any) -> str:
    """Serialize to JSON with four-space indentation, for `inspect`."""
    return escape_control_chars(json.dumps(value, indent=4, ensure_ascii=False), keep="\n")
