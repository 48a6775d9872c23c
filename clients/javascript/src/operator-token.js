// Derives the operator token from the cluster secret, which must never be sent.
//
// The derivation uses BLAKE3, which the standard library lacks. Its inputs here fit in one block.

export const SECRET_PREFIX = "mangrove-secret-";
const IV = [0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19];
const PERMUTATION = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8];
const COLUMNS = [0, 1, 2, 3].map((i) => [i, 4 + i, 8 + i, 12 + i]);
const DIAGONALS = [0, 1, 2, 3].map((i) => [i, 4 + ((i + 1) % 4), 8 + ((i + 2) % 4), 12 + ((i + 3) % 4)]);
const ONLY_BLOCK = 11;
const DERIVE_KEY_CONTEXT = 32;
const DERIVE_KEY_MATERIAL = 64;

/**
 * Returns the token for the first secret in a file, unless that secret is damaged.
 * @param {string} text
 */
export function operatorToken(text) {
  const encoded = new RegExp(`^${SECRET_PREFIX}([\\w-]{48})`, "m").exec(text)?.[1] ?? "";
  const payload = atob(encoded.replaceAll("-", "+").replaceAll("_", "/"));
  const secret = payload.slice(0, 32);
  if (deriveKey("mangrove 2026 secret checksum v1", secret).slice(0, 4) !== payload.slice(32)) return undefined;
  const key = btoa(deriveKey("mangrove 2026 operator's access token v1", secret));
  return `mangrove-token-operator.${key.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "")}`;
}

/**
 * Each character of the arguments and of the result is one byte.
 * @param {string} purpose
 * @param {string} material
 */
function deriveKey(purpose, material) {
  const words = hashBlock(hashBlock(IV, purpose, DERIVE_KEY_CONTEXT), material, DERIVE_KEY_MATERIAL);
  return String.fromCharCode(...words.flatMap((word) => [0, 8, 16, 24].map((bits) => (word >>> bits) & 0xff)));
}

/**
 * @param {number[]} key
 * @param {string} block
 * @param {number} flags
 */
function hashBlock(key, block, flags) {
  let words = new Array(16).fill(0);
  for (let i = 0; i < block.length; i++) words[i >> 2] |= block.charCodeAt(i) << (8 * (i % 4));
  const state = Uint32Array.of(...key, ...IV.slice(0, 4), 0, 0, block.length, ONLY_BLOCK | flags);
  /** @type {(sumAt: number, termAt: number, rotatedAt: number, word: number, bits: number) => void} */
  const mix = (sumAt, termAt, rotatedAt, word, bits) => {
    state[sumAt] += state[termAt] + word;
    const mixed = state[rotatedAt] ^ state[sumAt];
    state[rotatedAt] = (mixed >>> bits) | (mixed << (32 - bits));
  };
  for (let round = 0; round < 7; round++) {
    for (const [index, [a, b, c, d]] of [...COLUMNS, ...DIAGONALS].entries()) {
      mix(a, b, d, words[2 * index], 16);
      mix(c, d, b, 0, 12);
      mix(a, b, d, words[2 * index + 1], 8);
      mix(c, d, b, 0, 7);
    }
    words = PERMUTATION.map((index) => words[index]);
  }
  return key.map((_, index) => state[index] ^ state[index + 8]);
}
