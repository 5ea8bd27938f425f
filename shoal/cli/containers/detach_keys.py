"""Client-side detection of the detach key sequence (Ctrl-P, Ctrl-Q by default).

The engine also detects the sequence and closes the connection, but to the client that looks the same as a
process exit. The client must distinguish the two to know whether to wait for an exit code.
"""

DEFAULT_DETACH_KEYS = "ctrl-p,ctrl-q"
_CTRL_KEYS = "@abcdefghijklmnopqrstuvwxyz[\\]^_"
"""Keys that produce control codes 0 to 31 with Ctrl, indexed by code."""


def parse_key_sequence(text: str) -> bytes:
    """Convert a key sequence such as `ctrl-p,q` to bytes. Raises ValueError for an unknown key."""
    sequence = bytearray()
    for key in text.split(","):
        control = key.removeprefix("ctrl-") if key.startswith("ctrl-") else ""
        if control and len(control) == 1 and control in _CTRL_KEYS:
            sequence.append(_CTRL_KEYS.index(control))
        elif len(key) == 1 and key.isascii():
            sequence += key.encode()
        else:
            raise ValueError(f"unknown character: '{key}': expected comma-separated keys such as a or ctrl-a")
    return bytes(sequence)


class DetachKeyFilter:
    """Detects the detach sequence in terminal input and withholds it from the process."""

    def __init__(self, sequence: bytes) -> None:
        self._sequence = sequence
        self._pending = b""
        """Buffered partial match of the sequence."""
        self.detached = False

    def filter_input(self, data: bytes) -> bytes:
        """Return the input to forward to the process.

        A partial match is buffered, and is flushed if the next key does not continue the sequence.
        """
        output = b""
        for byte in data:
            self._pending += bytes([byte])
            # Flush bytes that can no longer start a match.
            while not self._sequence.startswith(self._pending):
                output, self._pending = output + self._pending[:1], self._pending[1:]
            if self._pending == self._sequence:
                self.detached = True
                break
        return output
