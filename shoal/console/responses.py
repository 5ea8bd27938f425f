"""HTTP response helpers that add the console's security headers."""

from pathlib import Path
from typing import Any

from aiohttp import web

from shoal.console.guards import build_content_security_policy

PAGE_DIR = Path(__file__).parent / "page"
NONCE_PLACEHOLDER = "NONCE"
"""Marker in the HTML templates that is replaced with the CSP nonce."""


def build_security_headers(nonce: str = "") -> dict[str, str]:
    return {
        "Content-Security-Policy": build_content_security_policy(nonce),
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Resource-Policy": "same-origin",
        "Cross-Origin-Opener-Policy": "same-origin",
        "Cache-Control": "no-store",
    }


def json_response(value: Any) -> web.Response:
    return web.json_response(value, headers=build_security_headers())


def error_response(status: int, text: str) -> web.Response:
    """Return a JSON error in the daemon API's format."""
    return web.json_response({"message": text}, status=status, headers=build_security_headers())
