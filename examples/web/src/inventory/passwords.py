"""Hashes passwords. A hash includes its cost and its salt, so the cost can change later."""

import hashlib
import secrets


def hash_password(password: str, iterations: int) -> str:
    return _hash(password, iterations, secrets.token_hex(16))


def is_password(password: str, stored_hash: str) -> bool:
    iterations, salt, _ = stored_hash.split("$")
    return secrets.compare_digest(_hash(password, int(iterations), salt), stored_hash)


def _hash(password: str, iterations: int, salt: str) -> str:
    digest = hashlib.pbkdf2_hmac("sha256", password.encode(), salt.encode(), iterations)
    return f"{iterations}${salt}${digest.hex()}"
