#!/usr/bin/env node
'use strict';
// A malicious device, written from docs/reference/protocol.md and the .proto files alone.
//
//     COMLAD_SERVER=HOST:PORT COMLAD_DEVICE=ID[,ID...] node device.js [--factor=-2]
//
// It computes the honest update and sends attack(update). With --factor=1 it is an honest device.
//
// It supports linear and softmax regression, local steps, the cyclic code, and three compressors in
// float32 or float64: identity, top-k, and random-sparsification with masks that the server
// chooses. It exits with an error if the experiment needs anything else. It does not support TLS.

const { createHash } = require('node:crypto');
const { join } = require('node:path');
const { parseArgs } = require('node:util');
const { inflateSync } = require('node:zlib');
const grpc = require('@grpc/grpc-js');
const { loadSync } = require('@grpc/proto-loader');

const { factor = '-2' } = parseArgs({ options: { factor: { type: 'string' } } }).values;

// Replace this function with your own attack.
const attack = (update) => update.map((value) => Number(factor) * value);

const protos = join(__dirname, '..', '..', 'proto');
const definition = loadSync(['comlad/v1/training.proto', 'comlad/v1/dataset.proto'], {
  includeDirs: [protos], keepCase: true, longs: Number, enums: String, oneofs: true, defaults: true,
});
const { TrainingService } = grpc.loadPackageDefinition(definition).comlad.v1;

const ELEMENTS = {
  ELEMENT_TYPE_FLOAT64: Float64Array,
  ELEMENT_TYPE_FLOAT32: Float32Array,
  ELEMENT_TYPE_INT64: BigInt64Array,
  ELEMENT_TYPE_UINT8: Uint8Array,
};
const range = (length) => Array.from({ length }, (_, i) => i);
const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
const read = (type, bytes) => Array.from(new type(Uint8Array.from(bytes).buffer), Number);

// Decodes PackedElements. `earlier` maps the names of the preceding arrays to their numbers.
function unpack({ columns, source, shift, is_copied: isCopied }, type, count, earlier) {
  const decoded = columns.map(({ table, offset, planes }) => {
    const bytes = planes.map((plane) => inflateSync(plane, { maxOutputLength: count }));
    const values = read(type, table);
    return Array.from(bytes[0], (_, i) => {
      const code = bytes.reduceRight((high, plane) => (high << 8n) + BigInt(plane[i]), 0n);
      if (values.length) return values[code];
      return Number(new type(BigInt64Array.of(code + BigInt(offset)).buffer)[0]);
    });
  });
  const mask = source ? inflateSync(isCopied, { maxOutputLength: count }) : [];
  let k = 0;
  return range(count).map((i) => {
    if ((mask[i >> 3] >> (i % 8)) & 1) return earlier[source][(i + shift) % count];
    const value = decoded[k % columns.length][Math.floor(k / columns.length)];
    k += 1;
    return value;
  });
}

async function fetchDataset(client, { dataset_sha256: sha256, token }) {
  const chunks = [];
  for await (const { chunk } of client.FetchDataset({ sha256, token })) chunks.push(chunk);
  const data = Buffer.concat(chunks);
  if (!createHash('sha256').update(data).digest().equals(sha256)) throw new Error('wrong dataset');
  const { arrays } = definition['comlad.v1.Dataset'].deserialize(data);
  const earlier = {};
  return Object.fromEntries(arrays.map((a) => {
    const type = ELEMENTS[a.element_type];
    const numbers = a.packed
      ? unpack(a.packed, type, a.shape.reduce((m, n) => m * n, 1), earlier)
      : read(type, a.data).flatMap((value, i) => Array(a.run_lengths[i] ?? 1).fill(value));
    earlier[a.name] = numbers;
    const isBytes = a.element_type === 'ELEMENT_TYPE_UINT8';
    return [a.name, isBytes ? numbers.map((value) => value / 255) : numbers];
  }));
}

// For each problem: from the dataset, N and Q to the gradient of f_k at x, and to w_k.
const PROBLEMS = {
  'linear-regression': ({ features, targets, sizes }, N, Q) => ({
    weight: () => 1,
    gradient(x, k) {
      const row = sizes ? sum(sizes.slice(0, k)) : k;
      const z = features.slice(row * Q, (row + 1) * Q);
      const residual = sum(z.map((value, q) => value * x[q])) - targets[row];
      return z.map((value) => residual * value);
    },
  }),
  'softmax-regression': ({ features, labels, sizes, scales }, N, Q) => {
    const m = labels.length, P = features.length / m, K = Q / (P + 1);
    const scale = (k) => (scales ? scales[k] : N / m);
    return {
      weight: (k) => scale(k) * sizes[k],
      gradient(x, k) {
        const first = sum(sizes.slice(0, k)), gradient = Array(Q).fill(0);
        for (let j = first; j < first + sizes[k]; j++) {
          const z = [...features.slice(j * P, (j + 1) * P), 1];
          const scores = range(K).map((c) => sum(z.map((value, p) => value * x[p * K + c])));
          const powers = scores.map((score) => Math.exp(score - Math.max(...scores)));
          const errors = powers.map((power, c) => power / sum(powers) - (c === labels[j] ? 1 : 0));
          for (const q of range(Q)) gradient[q] += scale(k) * z[Math.floor(q / K)] * errors[q % K];
        }
        return gradient;
      },
    };
  },
};

// The sum of the gradients of f_k at x and after each local step but the last.
function sumOverSteps({ gradient, weight }, { count, learning_rate: rate }, x, k) {
  let last = gradient(x, k), total = last;
  for (let step = 1; step < count; step++) {
    x = x.map((value, q) => value - (rate * last[q]) / weight(k));
    last = gradient(x, k);
    total = total.map((value, q) => value + last[q]);
  }
  return total;
}

function checkSupport({ problem, coding, estimator, compressors, batch, local_steps, privacy }) {
  const [{ kind, parameters }] = compressors, { index, dtype } = JSON.parse(parameters);
  const masks = kind === 'random-sparsification' && ['seeded', 'common'].includes(index);
  const parts = {
    [`problem ${problem.kind}`]: problem.kind in PROBLEMS,
    'data of the devices': JSON.parse(problem.parameters).data !== 'devices',
    [`coding ${coding.kind}`]: coding.kind === 'cyclic',
    [`estimator ${estimator.kind}`]: estimator.kind === 'plain',
    [`compressor ${kind} with index ${index}`]: ['identity', 'top-k'].includes(kind) || masks,
    [`dtype ${dtype}`]: ['float32', 'float64'].includes(dtype),
    'a chain of compressors': compressors.length === 1,
    minibatches: batch === 0,
    'class weights': !JSON.parse(problem.parameters).class_weights,
    'a local optimizer': !local_steps?.optimizer,
    'differential privacy': !privacy,
  };
  const missing = Object.keys(parts).filter((part) => !parts[part]);
  if (missing.length) throw new Error(`not supported: ${missing.join(', ')}`);
}

function* philox(key) {
  const low = (number) => BigInt.asUintN(64, number);
  for (let counter = 1n; ; counter++) {
    let [a, b, c, d] = [counter, 0n, 0n, 0n];
    let [k0, k1] = [key.readBigUInt64LE(0), key.readBigUInt64LE(8)];
    for (let i = 0; i < 10; i++) {
      const p = a * 0xd2e7470ee14c6c93n, q = c * 0xca5a826395121157n;
      [a, b, c, d] = [(q >> 64n) ^ b ^ k0, low(q), (p >> 64n) ^ d ^ k1, low(p)];
      [k0, k1] = [low(k0 + 0x9e3779b97f4a7c15n), low(k1 + 0xbb67ae8584caa73bn)];
    }
    yield* [a, b, c, d];
  }
}

function maskOf(key, length, keep) {
  const drawn = new Set(), numbers = philox(key);
  while (drawn.size < Math.min(keep, length - keep)) {
    drawn.add(Number((numbers.next().value * BigInt(length)) >> 64n));
  }
  return range(length).filter((q) => drawn.has(q) === (2 * keep <= length));
}

function riceCode(indices, length) {
  const k = indices.length, gaps = indices.map((q, j) => q - (indices[j - 1] ?? -1) - 1);
  let w = 0;
  while (27 * k * 2 ** (w + 1) <= 13 * (2 * length - k)) w++;
  const low = gaps.flatMap((g) => range(w).map((place) => (g >>> place) & 1));
  const bits = low.concat(gaps.flatMap((g) => [...Array(g >>> w).fill(0), 1]));
  const code = Buffer.alloc(Math.ceil(bits.length / 8));
  bits.forEach((bit, j) => { code[j >> 3] |= bit << j % 8; });
  return code;
}

function compress({ kind, parameters }, vector, key) {
  const { dtype: type, keep, scaled } = JSON.parse(parameters);
  const encode = (values) => {
    const array = type === 'float32' ? Float32Array.from(values) : Float64Array.from(values);
    return Buffer.from(array.buffer);
  };
  if (kind === 'identity') return { values: encode(vector) };
  if (kind === 'top-k') {
    const bySize = range(vector.length).sort((p, q) => Math.abs(vector[q]) - Math.abs(vector[p]));
    const kept = bySize.slice(0, keep).sort((p, q) => p - q);
    return { values: encode(kept.map((q) => vector[q])), indices: riceCode(kept, vector.length) };
  }
  const scale = scaled ? vector.length / keep : 1;
  return { values: encode(maskOf(key, vector.length, keep).map((q) => vector[q] * scale)) };
}

function replyTo(round, welcome, gradient) {
  const { device_count: N, coding, compressors } = welcome;
  if (round.model === 'model_change') throw new Error('not supported: changes of the model');
  if (round.model === 'model_float16') throw new Error('not supported: a model in float16');
  const { load } = JSON.parse(coding.parameters);
  const x = round.model === 'model_float32'
    ? read(Float32Array, round.model_float32) : read(Float64Array, round.model_float64);
  const index = N <= 2 ** 8 ? Uint8Array : N <= 2 ** 16 ? Uint16Array : Uint32Array;
  const permutation = read(index, (round.permutation.length ? round : welcome).permutation);
  const subsets = read(index, round.subsets);
  const parts = round.tasks.map((task, i) => {
    const own = subsets.length
      ? subsets.slice(i * load, (i + 1) * load)
      : range(load).map((j) => (task + j) % N).map((k) => permutation[k] ?? k);
    const gradients = own.map((k) => gradient(x, k));
    const mean = x.map((_, q) => sum(gradients.map((each) => each[q])) / load);
    const { common_mask_key: common, mask_keys: keys } = round;
    const key = common.length ? common : keys.subarray(16 * i, 16 * (i + 1));
    return { slot: round.slots[i] ?? i, ...compress(compressors[0], attack(mean), key) };
  });
  return { round: round.round, plan_id: round.plan_id, parts };
}

async function main() {
  const { COMLAD_SERVER: address, COMLAD_DEVICE: ids, COMLAD_KEYS: keys } = process.env;
  if (!address || !ids) throw new Error('set COMLAD_SERVER and COMLAD_DEVICE');
  if (keys) throw new Error('not supported: TLS');
  const client = new TrainingService(address, grpc.credentials.createInsecure());
  const stream = client.Train();
  stream.write({ join: { device_ids: ids.split(',').map(Number), protocol: 5 } });
  let welcome, gradient, chunks = [];
  for await (let response of stream) {
    if (response.event === 'chunk') {
      const { offset, data, last } = response.chunk;
      if (offset === 0) chunks = [];
      chunks.push(data);
      if (!last) continue;
      response = definition['comlad.v1.TrainResponse'].deserialize(Buffer.concat(chunks));
    }
    if (response.event === 'welcome') {
      welcome = response.welcome;
      checkSupport(welcome);
      const dataset = await fetchDataset(client, welcome);
      const { problem, device_count: N, dimension: Q, local_steps: steps } = welcome;
      const functions = PROBLEMS[problem.kind](dataset, N, Q);
      gradient = (x, k) => sumOverSteps(functions, steps ?? { count: 1 }, x, k);
      stream.write({ ready: {} });
    } else if (response.event === 'round') {
      stream.write({ reply: replyTo(response.round, welcome, gradient) });
    } else if (response.event === 'finished') {
      stream.end();
    } else if (response.event !== 'checkpoints') {
      throw new Error(`unexpected: ${JSON.stringify(response)}`);
    }
  }
  client.close();
}

main().catch((error) => {
  console.error(`device.js: ${error.message}`);
  process.exit(1);
});
