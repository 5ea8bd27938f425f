"""Checks that the built manual loads nothing from other hosts, and that searches find the right pages.

    .venv/bin/python packaging/docs/check_site.py DIRECTORY

Searches run the site's own search worker and index, on the Node.js that Playwright bundles.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from playwright._impl._driver import compute_driver_executable

FIRST_RESULTS = {
    "SSO": "guides/teams.html",
    "RBAC": "guides/teams.html",
    "GitOps": "guides/gitops.html",
    "ingress": "guides/https.html",
    "sidecar": "reference/service-options.html",
    "split-brain": "guides/repair-managers.html",
    "volume failover": "guides/replicate-volumes.html",
    "dns failover": "guides/dns.html",
}
REMOTE_RESOURCE = re.compile(r'(?:<link [^>]*href|<\w+ [^>]*src)="((?:https?:)?//[^"]+)')


def check_resources(site: Path) -> Iterator[str]:
    for page in sorted(site.rglob("*.html")):
        for url in REMOTE_RESOURCE.findall(page.read_text()):
            yield f"{page} loads {url}. Add the file to docs/ instead"


def check_search(site: Path) -> Iterator[str]:
    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    script, index = Path(__file__).with_name("search.mjs"), site / "search" / "search_index.json"
    results = json.loads(
        subprocess.check_output((compute_driver_executable()[0], script, worker, index, *FIRST_RESULTS))
    )
    for query, expected in FIRST_RESULTS.items():
        if results[query][:1] != [expected]:
            found = ", ".join(results[query][:3]) or "nothing"
            yield f'A search for "{query}" must rank {expected} first, but finds {found}. Check the headings'


def main() -> int:
    site = Path(sys.argv[1])
    errors = [*check_resources(site), *check_search(site)]
    sys.stderr.writelines(f"{error}\n" for error in errors)
    return int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
