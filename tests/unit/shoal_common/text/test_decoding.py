"""One module decides which encodings the text that users write may have."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[4]
PACKAGES = ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker")
EXCEPTIONS = {
    "shoal/cli/project_directory.py": "YAML",
    "shoal/deploy/project/build_flags.py": "Dockerfiles",
    "shoal_common/api/ingress/dns_key.py": "stored values",
    "shoal_common/api/ingress/eab_key.py": "stored values",
    "stack_specs/compose/dotenv.py": "stored values",
    "shoal/client/connection/ssh_relay.py": "runs on another host, without Shoal's modules",
}


def test_no_other_module_handles_byte_order_marks():
    found = {
        str(path.relative_to(ROOT))
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if re.search(r'"utf.?(8.sig|16)|\bBOM_UTF', path.read_text())
    }
    assert found - EXCEPTIONS.keys() == {"shoal_common/text/decoding.py"}
