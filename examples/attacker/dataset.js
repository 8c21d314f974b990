'use strict';
// The arrays of a Dataset message, as dataset.proto defines them.

const { inflateSync } = require('node:zlib');
const { range, readNumbers } = require('./arrays');

const ELEMENT_TYPES = {
  ELEMENT_TYPE_FLOAT64: Float64Array,
  ELEMENT_TYPE_FLOAT32: Float32Array,
  ELEMENT_TYPE_INT64: BigInt64Array,
  ELEMENT_TYPE_UINT8: Uint8Array,
};

// Returns an object that maps the name of each array to its numbers, in row-major order.
function decodeDataset({ arrays }) {
  const dataset = {};
  for (const array of arrays) {
    const type = ELEMENT_TYPES[array.element_type];
    const count = array.shape.reduce((product, length) => product * Number(length), 1);
    dataset[array.name] = array.packed
      ? unpack(array.packed, type, count, dataset)
      : expandRuns(readNumbers(type, array.data), array.run_lengths);
  }

  dataset.features = new Float64Array(dataset.features);
  const features = arrays.find(({ name }) => name === 'features');
  if (features.element_type === 'ELEMENT_TYPE_UINT8') {
    dataset.features = dataset.features.map((value) => value / 255);
  }
  return dataset;
}

function expandRuns(values, lengths) {
  return lengths.length ? values.flatMap((value, i) => Array(lengths[i]).fill(value)) : values;
}

// Decodes PackedElements. `earlier` maps the names of the preceding arrays to their numbers.
function unpack({ columns, source, shift, is_copied: isCopied }, type, count, earlier) {
  const decoded = columns.map((column) => unpackColumn(column, type, count));
  const mask = source ? inflateSync(isCopied, { maxOutputLength: count }) : [];
  let k = 0;
  return range(count).map((i) => {
    if ((mask[i >> 3] >> (i % 8)) & 1) return earlier[source][(i + shift) % count];
    const value = decoded[k % columns.length][Math.floor(k / columns.length)];
    k += 1;
    return value;
  });
}

function unpackColumn({ table, offset, planes }, type, maxCount) {
  const bytes = planes.map((plane) => inflateSync(plane, { maxOutputLength: maxCount }));
  const values = readNumbers(type, table);
  return Array.from(bytes[0], (_, i) => {
    const code = bytes.reduceRight((high, plane) => (high << 8n) + BigInt(plane[i]), 0n);
    if (values.length) return values[code];
    const bitPattern = BigInt64Array.of(code + BigInt(offset));
    return Number(new type(bitPattern.buffer)[0]);
  });
}

module.exports = { decodeDataset };
