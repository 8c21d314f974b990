'use strict';
// The compressors identity, top-k and random-sparsification.

const { createHash } = require('node:crypto');
const { range, writeNumbers } = require('./arrays');

const FLOAT_TYPES = { float32: Float32Array, float64: Float64Array };
const KEY_BYTES = 16;

// Each compressor maps a vector, its parameters and a mask key to the fields of a DevicePart.
const COMPRESSORS = {
  identity: (vector) => ({ values: vector }),
  'top-k': topK,
  'random-sparsification': randomSparsification,
};

// Returns the bytes of DevicePart.values and DevicePart.indices.
function compress(compressor, vector, key) {
  const parameters = JSON.parse(compressor.parameters);
  const { values, indices } = COMPRESSORS[compressor.kind](vector, parameters, key);
  return {
    values: writeNumbers(FLOAT_TYPES[parameters.dtype], values),
    indices: indices && riceCode(indices, vector.length),
  };
}

function topK(vector, { keep }) {
  // The sort is stable, so ties go to the lowest index.
  const bySize = range(vector.length).sort((p, q) => Math.abs(vector[q]) - Math.abs(vector[p]));
  const indices = bySize.slice(0, keep).sort((p, q) => p - q);
  return { values: indices.map((q) => vector[q]), indices };
}

function randomSparsification(vector, { keep, index, scaled }, key) {
  const indices = selectCoordinates(key, vector.length, keep);
  const scale = scaled ? vector.length / keep : 1;
  const values = indices.map((q) => vector[q] * scale);
  // With the other settings, the server has chosen the key, so it knows the indices.
  return index === 'auto' ? { values, indices } : { values };
}

// The key that selects the coordinates of a participant in this round.
function maskKey(round, participant, deviceKey) {
  if (round.common_mask_key.length) return round.common_mask_key;
  if (round.mask_keys.length) {
    return round.mask_keys.subarray(KEY_BYTES * participant, KEY_BYTES * (participant + 1));
  }
  // With index = "auto", any random choice is valid. This one makes the run reproducible.
  const digest = createHash('sha256').update(deviceKey).update(String(round.round)).digest();
  return digest.subarray(0, KEY_BYTES);
}

// Returns `keep` ascending coordinates; see "Server-selected coordinates" in the protocol.
function selectCoordinates(key, length, keep) {
  const numbers = philox(key);
  const drawn = new Set();
  while (drawn.size < Math.min(keep, length - keep)) {
    drawn.add(Number((numbers.next().value * BigInt(length)) >> 64n));
  }
  const keepsDrawn = 2 * keep <= length;
  return range(length).filter((q) => drawn.has(q) === keepsDrawn);
}

// Yields the 64-bit numbers of Philox4x64-10.
function* philox(key) {
  const low = (number) => BigInt.asUintN(64, number);
  for (let counter = 1n; ; counter++) {
    let [c0, c1, c2, c3] = [counter, 0n, 0n, 0n];
    let [k0, k1] = [key.readBigUInt64LE(0), key.readBigUInt64LE(8)];
    for (let i = 0; i < 10; i++) {
      const p = c0 * 0xd2e7470ee14c6c93n;
      const q = c2 * 0xca5a826395121157n;
      [c0, c1, c2, c3] = [(q >> 64n) ^ c1 ^ k0, low(q), (p >> 64n) ^ c3 ^ k1, low(p)];
      [k0, k1] = [low(k0 + 0x9e3779b97f4a7c15n), low(k1 + 0xbb67ae8584caa73bn)];
    }
    yield* [c0, c1, c2, c3];
  }
}

// Encodes ascending indices; see "Indices" in the protocol.
function riceCode(indices, length) {
  const k = indices.length;
  let width = 0;
  while (27 * k * 2 ** (width + 1) <= 13 * (2 * length - k)) width++;

  const gaps = indices.map((index, j) => index - (indices[j - 1] ?? -1) - 1);
  const lowBits = gaps.flatMap((gap) => range(width).map((place) => (gap >>> place) & 1));
  const unaryBits = gaps.flatMap((gap) => [...Array(gap >>> width).fill(0), 1]);
  const bits = lowBits.concat(unaryBits);

  const code = Buffer.alloc(Math.ceil(bits.length / 8));
  for (const [position, bit] of bits.entries()) code[position >> 3] |= bit << (position % 8);
  return code;
}

module.exports = { COMPRESSORS, FLOAT_TYPES, compress, maskKey, philox, riceCode, selectCoordinates };
