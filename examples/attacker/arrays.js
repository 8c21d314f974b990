'use strict';
// Operations on arrays of numbers.

const range = (length) => Array.from({ length }, (_, i) => i);

const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);

// Decodes bytes as elements of a typed array, such as Float32Array. The copy aligns the bytes.
// Typed arrays use the CPU's byte order, which must be little-endian, as on x86-64 and ARM.
const readNumbers = (type, bytes) => Array.from(new type(new Uint8Array(bytes).buffer), Number);

// Like readNumbers, for floats. Long vectors are several times faster in a Float64Array.
const readVector = (type, bytes) => new Float64Array(new type(new Uint8Array(bytes).buffer));

const writeNumbers = (type, numbers) => Buffer.from(new type(numbers).buffer);

function dot(a, b) {
  let total = 0;
  for (let q = 0; q < a.length; q++) total += a[q] * b[q];
  return total;
}

// The coordinate-wise mean of vectors.
function mean(vectors) {
  const result = new Float64Array(vectors[0].length);
  for (let q = 0; q < result.length; q++) {
    for (const vector of vectors) result[q] += vector[q];
    result[q] /= vectors.length;
  }
  return result;
}

module.exports = { dot, mean, range, readNumbers, readVector, sum, writeNumbers };
