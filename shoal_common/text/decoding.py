"""Decodes the text files that users write.

The exceptions are YAML and Dockerfiles, whose readers have rules of their own, and values that the cluster
already stores.
"""


class NotUtf8(ValueError):
    """A file is not UTF-8 text. The caller adds its name. The message never has any of its content."""

    def __init__(self, line: int) -> None:
        super().__init__(f"line {line}: not UTF-8 text; save the file as UTF-8")


def decode_text(data: bytes) -> str:
    """Return the text without its byte order mark. Raises NotUtf8."""
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(error.object.count(b"\n", 0, error.start) + 1) from None
    # UTF-16 without a byte order mark is valid UTF-8, but no text file has a NUL.
    if "\0" in text:
        raise NotUtf8(text.count("\n", 0, text.index("\0")) + 1)
    return text
