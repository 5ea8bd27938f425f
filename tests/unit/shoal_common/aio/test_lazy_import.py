"""Optional modules load off the event loop, and a failure says what to do."""

import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from manager.web.certificates import dnspython
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.errors import Unavailable
from testkit.assertions import raises_code


async def test_missing_module_is_reported_and_loads_in_a_thread_once_installed(tmp_path, monkeypatch):
    with raises_code(Unavailable, "module_unavailable"):
        await load_modules("installed_later")
    (tmp_path / "installed_later.py").write_text("import threading\nTHREAD = threading.current_thread()")
    monkeypatch.syspath_prepend(tmp_path)
    await load_modules("installed_later")
    assert sys.modules.pop("installed_later").THREAD is not threading.current_thread()


async def test_missing_library_is_named_and_not_blamed_on_an_upgrade(tmp_path, monkeypatch):
    (tmp_path / "subsystem.py").write_text("import absent_library")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(Unavailable, match=r"absent_library.*Reinstall") as raised:
        await load_modules("subsystem")
    assert "upgrade" not in str(raised.value)


def test_load_dnspython_provides_every_module_that_the_manager_imports_lazily():
    """Needs a new interpreter, because other tests import these modules directly."""
    sources = "".join(map(Path.read_text, Path(dnspython.__file__).parents[1].rglob("*.py")))
    declared = set(re.findall(r"lazy import (dns\.\w+)", sources))
    assert declared
    script = f"import asyncio; from {dnspython.__name__} import *; asyncio.run(load_dnspython()); "
    subprocess.run(
        [sys.executable, "-c", f"{script}import sys; assert {declared} <= sys.modules.keys()"], check=True
    )
