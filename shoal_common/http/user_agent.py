"""Human-readable browser names from User-Agent headers, for session lists."""

import re

_BROWSERS = (
    ("Edg", "Edge"),
    ("OPR", "Opera"),
    ("SamsungBrowser", "Samsung Internet"),
    ("Firefox", "Firefox"),
    ("FxiOS", "Firefox"),
    ("CriOS", "Chrome"),
    ("Chrome", "Chrome"),
    ("Safari", "Safari"),
)
"""(User-Agent token, name). Order matters: for compatibility, most browsers also send the later tokens."""
_SYSTEMS = (
    ("Android", "Android"),
    ("iPhone", "iPhone"),
    ("iPad", "iPad"),
    ("Windows", "Windows"),
    ("Mac OS X", "macOS"),
    ("CrOS", "ChromeOS"),
    ("Linux", "Linux"),
)


def describe_user_agent(user_agent: str) -> str:
    """Return a label such as `Firefox on Linux`. Non-browser values are sanitized and returned."""
    if not user_agent.startswith("Mozilla/"):
        # The header is untrusted, and is displayed in terminals and web pages.
        return re.sub(r"[^ -~]", "", user_agent)[:60] or "Unknown browser"
    browser = next((name for token, name in _BROWSERS if token in user_agent), "Unknown browser")
    system = next((name for token, name in _SYSTEMS if token in user_agent), "")
    return f"{browser} on {system}" if system else browser
