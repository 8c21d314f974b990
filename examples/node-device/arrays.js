'use strict';
// Operations on arrays of numbers.

const range = (length) => Array.from({ length }, (_, i) => i);

const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);

// Decodes bytes as elements of a typed array, such as Float32Array. The copy aligns the bytes.
// Typed arrays use the CPU's byte order, which must be little-endian, as on x86-64 and ARM.
const readNumbers = (type, bytes) => Array.from(new type(new Uint8Array(bytes).buffer), Number);

const writeNumbers = (type, numbers) => Buffer.from(type.from(numbers).buffer);

module.exports = { range, readNumbers, sum, writeNumbers };
