'use strict';
// Checks compression.js against the protocol's test vectors. Run it with `node --test`.

const assert = require('node:assert/strict');
const { test } = require('node:test');
const vectors = require('../../proto/test_vectors.json');
const { COMPRESSORS, FLOAT_TYPES, compress, philox, riceCode, selectCoordinates } = require('./compression');

// This device also draws its own coordinates from a key. This key selects `drawn_coordinates`.
const OWN_KEY = '000102030405060708090a0b0c0d0e0f';

function isSupported({ compressors }) {
  const [{ dtype, chunk, parts = 1 }] = compressors;
  return compressors.length === 1 && Object.hasOwn(FLOAT_TYPES, dtype) && !chunk && parts === 1;
}

for (const kind of Object.keys(COMPRESSORS)) {
  test(kind, () => {
    const cases = vectors.compressors.filter(({ compressors }) => compressors[0].kind === kind);
    const supported = cases.filter(isSupported);
    assert.notEqual(supported.length, 0);

    for (const { compressors, input, mask_key: key = OWN_KEY, values, indices } of supported) {
      const component = { kind, parameters: JSON.stringify(compressors[0]) };
      const part = compress(component, new Float64Array(input), Buffer.from(key, 'hex'));
      assert.equal(part.values.toString('hex'), values);
      assert.equal(part.indices?.toString('hex') ?? '', indices);
    }
  });
}

for (const { name, length, coordinates, indices } of vectors.rice_codes) {
  test(`Rice code: ${name}`, () => {
    assert.equal(riceCode(coordinates, length).toString('hex'), indices);
  });
}

for (const { name, compressor, length, mask_key: key, coordinates } of vectors.masks) {
  if (compressor.kind !== 'random-sparsification' || compressor.parts !== 1) continue;
  test(`mask: ${name}`, () => {
    assert.deepEqual(selectCoordinates(Buffer.from(key, 'hex'), length, compressor.keep), coordinates);
  });
}

for (const { name, key, numbers } of vectors.philox) {
  test(`Philox: ${name}`, () => {
    const generator = philox(Buffer.from(key, 'hex'));
    for (const number of numbers) assert.equal(generator.next().value, BigInt(number));
  });
}
