"""Derives the operator token from the cluster secret, which must never be sent.

The derivation uses BLAKE3, which the standard library lacks. Its inputs here fit in one block.
"""

import base64
import re
import struct

SECRET_PREFIX = "mangrove-secret-"
IV = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
PERMUTATION = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
COLUMNS = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
DIAGONALS = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
ONLY_BLOCK, DERIVE_KEY_CONTEXT, DERIVE_KEY_MATERIAL = 11, 32, 64
WORD_MASK = 0xFFFFFFFF


def operator_token(text: str) -> str | None:
    """Returns the token for the first secret in a file, or None if that secret is damaged."""
    match = re.search(rf"^\s*{SECRET_PREFIX}([\w-]{{48}})", text, re.MULTILINE | re.ASCII)
    payload = base64.urlsafe_b64decode(match[1]) if match else b""
    secret, checksum = payload[:32], payload[32:]
    if derive_key("mangrove 2026 secret checksum v1", secret)[:4] != checksum:
        return None
    key = derive_key("mangrove 2026 operator's access token v1", secret)
    return "mangrove-token-operator." + base64.urlsafe_b64encode(key).decode().rstrip("=")


def derive_key(purpose: str, material: bytes) -> bytes:
    purpose_key = hash_block(IV, purpose.encode(), DERIVE_KEY_CONTEXT)
    return struct.pack("<8I", *hash_block(purpose_key, material, DERIVE_KEY_MATERIAL))


def hash_block(key: tuple[int, ...], block: bytes, flags: int) -> tuple[int, ...]:
    words = struct.unpack("<16I", block.ljust(64, b"\0"))
    state = [*key, *IV[:4], 0, 0, len(block), ONLY_BLOCK | flags]

    def mix(sum_at: int, term_at: int, rotated_at: int, word: int, bits: int) -> None:
        state[sum_at] = (state[sum_at] + state[term_at] + word) & WORD_MASK
        mixed = state[rotated_at] ^ state[sum_at]
        state[rotated_at] = (mixed >> bits | mixed << (32 - bits)) & WORD_MASK

    for _ in range(7):
        for index, (a, b, c, d) in enumerate(COLUMNS + DIAGONALS):
            mix(a, b, d, words[2 * index], 16)
            mix(c, d, b, 0, 12)
            mix(a, b, d, words[2 * index + 1], 8)
            mix(c, d, b, 0, 7)
        words = tuple(words[index] for index in PERMUTATION)
    return tuple(state[index] ^ state[index + 8] for index in range(8))
