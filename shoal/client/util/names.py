"""Sorts and shortens names and IDs."""


def natural_sort_key(name: str) -> list[tuple[int, int, str]]:
    """Return a sort key that orders web.2 before web.10.

    Each numeric or text part is tagged with its type, because Python cannot compare int with str.
    """
    parts, number, word = [], "", ""
    for character in name:
        if character.isdecimal():  # isdigit also accepts ², which int() rejects
            if word:
                parts.append((1, 0, word))
            number, word = number + character, ""
        else:
            if number:
                parts.append((0, int(number), ""))
            number, word = "", word + character
    if number:
        parts.append((0, int(number), ""))
    if word:
        parts.append((1, 0, word))
    return parts


def short_id(full_id: str) -> str:
    """Return the 12-character short ID, without any prefix such as sha256:."""
    if ":" in full_id:
        full_id = full_id.partition(":")[2]
    return full_id[:12]
