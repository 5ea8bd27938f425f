"""Registry names and error messages, including the aliases of Docker Hub. Pure.

Engines pass on a registry's response only as text, so this module is the one place that interprets it.
"""

import re

HUB, HUB_HOST = "docker.io", "registry-1.docker.io"
"""Docker Hub's domain in image references, and its API host."""
_LEGACY_HUB = "index.docker.io"
HUB_LOGIN_KEY = f"https://{_LEGACY_HUB}/v1/"
"""The key for Docker Hub in credential stores. For historical reasons, it is the v1 API URL."""
HUB_NAMES = (HUB, HUB_HOST, _LEGACY_HUB)
"""The servers whose login Docker's clients store under that key."""
_HUB_ALIASES = (*HUB_NAMES, "registry.hub.docker.com", "hub.docker.com")

_ACCESS_DENIED = (
    r"unauthorized|access denied|authoriz\w{1,20} failed|no basic auth|authentication required"
    r"|incorrect username or password|(?<!permission )denied(:|$)|403 forbidden|token has expired"
)
_RATE_LIMITED = r"too ?many ?requests|rate limit|(status|status code|HTTP):? 429\b"


def split_domain(image: str) -> tuple[str, str]:
    """Return an image's registry and the remainder, with Docker's defaults for Docker Hub."""
    domain, slash, remainder = image.partition("/")
    # Repository names are lowercase, so a component with uppercase letters must be a registry.
    if not (slash and (domain == "localhost" or "." in domain or ":" in domain or domain != domain.lower())):
        domain, remainder = HUB, image
    if domain not in (HUB, _LEGACY_HUB):
        return domain, remainder
    return HUB, remainder if "/" in remainder else f"library/{remainder}"


def normalize_registry(address: str) -> str:
    """Return one name for all the hostnames and URLs of a registry."""
    host = address.lower().split("://", 1)[-1].partition("/")[0].removesuffix(":443")
    return HUB if host in _HUB_ALIASES else host


def is_access_denied(error: str) -> bool:
    return re.search(_ACCESS_DENIED, error, re.IGNORECASE) is not None


def is_rate_limited(error: str) -> bool:
    return re.search(_RATE_LIMITED, error, re.IGNORECASE) is not None


def summarize_html(error: str) -> str:
    """Replace a web page that an error quotes with its title. A proxy may answer in a registry's place."""
    start = re.search(
        r"""(\bb)?["']?(\s|\\[rn]){0,9}<(!doctype html|html|head|body)[\s>]""", error, re.IGNORECASE
    )
    if start is None:
        return error
    title = re.search(r"<(?:title|h1)>([^<]{1,100})<", error, re.IGNORECASE)
    cause = re.sub(r"invalid character '<' looking for beginning of value:", "", error[: start.start()])
    page = f'a web page titled "{" ".join(title[1].split())}"' if title else "a web page"
    return f"{cause.strip()} the server answered with {page}".lstrip()
