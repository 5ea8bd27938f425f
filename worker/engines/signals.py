"""Parsing of signal names in the formats that Docker accepts."""

import signal

from worker.interfaces import EngineError


def parse_signal(name: str) -> int:
    """Parse `SIGTERM`, `TERM`, `15`, `SIGRTMIN+3` or `SIGRTMAX-3` to a number. Raises EngineError."""
    short_name, number = name.upper().removeprefix("SIG"), 0
    base, offset = short_name[:5], short_name[6:]
    if (
        base in ("RTMIN", "RTMAX")
        and short_name[5:6] == {"RTMIN": "+", "RTMAX": "-"}[base]
        and _is_short_number(offset)
    ):
        number = signal.SIGRTMIN + int(offset) if base == "RTMIN" else signal.SIGRTMAX - int(offset)
        # Reject offsets that fall below the real-time range.
        number = number if number >= signal.SIGRTMIN else 0
    elif isinstance(named_signal := getattr(signal, f"SIG{short_name}", None), signal.Signals):
        number = named_signal
    elif _is_short_number(short_name):
        number = int(short_name)
    if not 0 < number <= signal.SIGRTMAX:
        raise EngineError(f"invalid signal: {name}", code="invalid_signal", signal=name)
    return number


def _is_short_number(text: str) -> bool:
    """Return True if `text` is a number of at most two digits."""
    return text.isdecimal() and len(text) <= 2


def parse_stop_signal(requested: str, default: str) -> int:
    """Return the number of the `requested` stop signal, or of the container's `default`.

    Falls back to SIGTERM if `default` is invalid, as it is in some images. Raises EngineError if `requested`
    is invalid.
    """
    try:
        return parse_signal(requested or default)
    except EngineError:
        if requested not in ("", default):
            raise
        return signal.SIGTERM
