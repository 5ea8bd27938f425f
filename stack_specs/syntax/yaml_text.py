"""The text of a YAML file, for storing it and for hints. Parsers get the bytes."""

from yaml.reader import Reader


class _Reader(Reader):
    def check_printable(self, data: str) -> None:
        """Control characters are for the parser to reject."""


def decode_yaml(source: bytes) -> str:
    """Decode UTF-8 or UTF-16 as PyYAML does, and normalize CRLF line endings. Raises ReaderError."""
    text: str = _Reader(source).buffer
    return text.removeprefix("\ufeff").removesuffix("\0").replace("\r\n", "\n")
