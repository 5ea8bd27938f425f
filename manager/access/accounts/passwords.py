"""Password hashing and strength checks. Pure.

Passwords are stored as salted scrypt hashes. The cost parameters follow OWASP's recommendations and take
about a third of a second of CPU time per attempt.

There are no composition rules, because `Password1!` would satisfy them. Instead, a password needs enough
characters that cannot be predicted from the preceding one. `qwertyuiop12` has only one.
"""

import base64
import hashlib
import hmac
import re
import unicodedata
from collections.abc import Iterable

from shoal_common.api.errors import InvalidArgument

MIN_PASSWORD_LENGTH, MAX_PASSWORD_LENGTH = 12, 500
ScryptCost = tuple[int, int, int]
DEFAULT_SCRYPT_COST: ScryptCost = (15, 8, 3)
"""scrypt parameters log2(N), r and p.

They use 32 MiB, which libc returns to the OS immediately. It would cache a smaller block for each thread.
"""
_MAX_SCRYPT_MEMORY = 64 << 20
"""OpenSSL memory limit per hash, in bytes. Stored hashes may have a higher cost than the default."""
_MIN_UNPREDICTABLE_CHARS = 6
_KEYBOARD_ROWS = ("1234567890-=", "qwertyuiop[]", "asdfghjkl;'", "zxcvbnm,./")
_KEY_POSITIONS = {
    key: (row, column) for row, keys in enumerate(_KEYBOARD_ROWS) for column, key in enumerate(keys)
}
_YEAR = re.compile(r"(19|20)\d\d")
_COMMON_WORDS = frozenset(
    """
    abcdef admin administrator angel apple avrillavigne baby batman changeme christopher computer cookie
    correcthorsebatterystaple cosmopolitan counterstrike devilmaycry domain dragon edwardcullen fallen_angel
    fallenangel familiya family finalfantasy fktrcfylh football friend gfhjkm ghbdtn ghjcnj greenlantern
    hannahmontana hello ichliebedich ihatethisgame iloveyou ingodwetrust internacional international
    internazionale iseedeadpeople jamesbond jesuslovesme justinbieber kartoffelpuffer leavemealone letmein
    linkedin love manchesterunited massimiliano master michaeljackson minecraft minnesota moderncombat monkey
    monster morganstanley mortalkombat needforspeed neworleans nightcrawler onedirection ontheoutside passwort
    password peanutbutter playstation princess professional project punksnotdead qwertz residentevil root
    sanfrancisco sebastian secret seniseviyorum shadow shoal sonnenschein sonyericsson starwars stratocaster
    summer sunshine superman supernatural swarm systemofadown telechargement test thecakeisalie ticketmaster
    transformers vladimirovna warhammer websolutions weihnachtsbaum welcome whosyourdaddy winter
    """.split()  # noqa: SIM905 - a list literal would take one line per word
)
"""Words common in leaked passwords. Each counts as a single character."""


# -- hashing -------------------------------------------------------------------------------------------------
def hash_password(password: str, salt: bytes, cost: ScryptCost = DEFAULT_SCRYPT_COST) -> str:
    """Return the encoded hash, including the salt and cost parameters."""
    return _encode_hash(cost, salt, _scrypt(password, salt, *cost))


def verify_password(password: str, stored_hash: str, cost: ScryptCost = DEFAULT_SCRYPT_COST) -> bool:
    """Return True if the password matches the stored hash.

    If `stored_hash` is empty, a dummy hash is computed with `cost` so that the timing is the same.
    """
    _, log_n, r, p, salt, digest = (stored_hash or _encode_hash(cost, bytes(16), bytes(32))).split("$")
    computed = _scrypt(password, base64.b64decode(salt), int(log_n), int(r), int(p))
    return hmac.compare_digest(computed, base64.b64decode(digest)) and bool(stored_hash)


def _scrypt(password: str, salt: bytes, log_n: int, r: int, p: int) -> bytes:
    # Keyboards can produce different encodings of the same character, such as é.
    text = unicodedata.normalize("NFKC", password).encode("utf-8", "surrogatepass")
    return hashlib.scrypt(text, salt=salt, n=1 << log_n, r=r, p=p, maxmem=_MAX_SCRYPT_MEMORY, dklen=32)


def _encode_hash(cost: ScryptCost, salt: bytes, digest: bytes) -> str:
    values = (base64.b64encode(value).decode() for value in (salt, digest))
    return "$".join(("scrypt", *map(str, cost), *values))


# -- strength checks -----------------------------------------------------------------------------------------
def check_password_strength(password: str, names: Iterable[str]) -> None:
    """Raise InvalidArgument if the password is too short, too long or easy to guess.

    `names` lists user-specific words, such as the user name.
    """
    if len(password) < MIN_PASSWORD_LENGTH:
        raise InvalidArgument(
            f"password must be at least {MIN_PASSWORD_LENGTH} characters long. Try a passphrase of several "
            "words",
            code="password_too_short",
            limit=MIN_PASSWORD_LENGTH,
        )
    if len(password) > MAX_PASSWORD_LENGTH:
        raise InvalidArgument(
            f"password must be at most {MAX_PASSWORD_LENGTH} characters long",
            code="password_too_long",
            limit=MAX_PASSWORD_LENGTH,
        )
    if _count_unpredictable_chars(password, names) < _MIN_UNPREDICTABLE_CHARS:
        raise InvalidArgument(
            "password is too easy to guess: it contains common words, names or keyboard patterns. Use "
            "several unrelated words",
            code="weak_password",
        )


def _count_unpredictable_chars(password: str, names: Iterable[str]) -> int:
    """Count the distinct characters that cannot be predicted from the preceding one."""
    # Collapse each year or word into one placeholder character, so that repeating it adds nothing.
    text = _YEAR.sub("\ue000", password.casefold())
    # Replace longer words first, because they may contain shorter ones.
    words = sorted(
        {*_COMMON_WORDS, *(name.casefold() for name in names if len(name) > 2)}, key=len, reverse=True
    )
    for number, word in enumerate(words, 1):
        text = text.replace(word, chr(0xE000 + number))
    unpredictable = set()
    previous = ""
    for character in text:
        if not _is_predictable(previous, character):
            unpredictable.add(character)
        previous = character
    return len(unpredictable)


def _is_predictable(previous: str, character: str) -> bool:
    """Return True if `character` repeats `previous`, follows it alphabetically or is an adjacent key."""
    if not previous:
        return False
    if ord(character) - ord(previous) in (0, 1):
        return True
    if previous not in _KEY_POSITIONS or character not in _KEY_POSITIONS:
        return False
    (row, column), (other_row, other_column) = _KEY_POSITIONS[previous], _KEY_POSITIONS[character]
    return abs(row - other_row) <= 1 and abs(column - other_column) <= 1
