"""Argument checks shared by both registry adapters. Arguments that etcd could not accept raise TypeError."""

from __future__ import annotations

from palm.ports.registry import Compare

TARGETS = ("version", "create", "mod", "lease", "value")
OPERATORS = ("=", "!=", ">", "<")


def key_bytes(key: str, what: str = "key") -> bytes:
    """Encode a key. Surrogate escapes are used because other programs may have written keys that are not valid
    UTF-8.
    """
    if not isinstance(key, str) or not key:
        raise TypeError(f"{what} must be a non-empty str, not {key!r}")
    try:
        return key.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise TypeError(f"{what} {key!r} cannot be encoded as UTF-8") from error


def value_bytes(value: bytes) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"value must be bytes, not {type(value).__name__}")
    return value


def whole(number: int, what: str) -> int:
    """Return the number, or raise TypeError if it is not a signed 64-bit integer."""
    if not isinstance(number, int) or isinstance(number, bool) or not -(2**63) <= number < 2**63:
        raise TypeError(f"{what} must be a 64-bit int, not {number!r}")
    return number


def check_guard(guard: Compare) -> None:
    if not isinstance(guard, Compare) or guard.target not in TARGETS or guard.operator not in OPERATORS:
        raise TypeError(
            f"a guard must be a Compare of {', '.join(TARGETS)} using {', '.join(OPERATORS)}, not {guard!r}"
        )
    if guard.target != "value":
        whole(guard.value, f"the operand for {guard.target}")  # type: ignore[arg-type]  # the call checks the type
    elif not isinstance(guard.value, bytes):
        raise TypeError(f"the operand for value must be bytes, not {guard.value!r}")
