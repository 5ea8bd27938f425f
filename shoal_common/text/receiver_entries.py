"""The entries of the cluster's list of alert receivers, as clients read and edit them."""

MASK_PREFIX = "redacted-"
"""Begins the text that stands for a credential. See `shoal_common.api.setting_credentials`."""
REMOVE_RECEIVERS_LABEL = "io.shoal.notify-rm"
"""In an update, the URLs of the receivers to remove, which the client sees masked. It is never stored."""


def split_receiver_entry(entry: str) -> tuple[str, str]:
    """Split `[EVENT,...=]ADDRESS` after the equals sign. The address identifies the receiver."""
    events, equals, address = entry.partition("=")
    # Event names contain no colon, so one before the `=` indicates a URL such as `https://HOST/?key=value`.
    return (events + equals, address) if equals and ":" not in events else ("", entry)
