"""A crash in native code leaves the thread stacks in the daemon's log."""

import signal
import subprocess
import sys

PROGRAM = """
import ctypes, resource
from node_agent.process.stderr_capture import capture_output

def call_library():
    ctypes.string_at(0)

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
with capture_output():
    call_library()
"""


def test_segmentation_fault_names_the_function():
    result = subprocess.run((sys.executable, "-c", PROGRAM), capture_output=True, text=True, check=False)
    assert result.returncode == -signal.SIGSEGV
    assert "call_library" in result.stderr
