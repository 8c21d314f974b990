'use strict';
// The honest update: the gradients of the subsets, local steps, and the cyclic code.
// The letters are those of the protocol: N subsets, P features, K classes and Q parameters.

const { dot, mean, range, readNumbers, readVector, sum } = require('./arrays');

// Each problem gives the gradient of f_k at x, and the weight w_k of subset k.
const PROBLEMS = {
  'linear-regression': linearRegression,
  'softmax-regression': softmaxRegression,
};

// Returns the uncompressed update of each participating device.
function honestUpdates(round, welcome, dataset) {
  const x = round.model === 'model_float32'
    ? readVector(Float32Array, round.model_float32)
    : readVector(Float64Array, round.model_float64);
  const problem = PROBLEMS[welcome.problem.kind](dataset, welcome.device_count, x.length);
  const steps = welcome.local_steps ?? { count: 1 };

  return subsetsOfTasks(round, welcome).map((subsets) => {
    const gradients = subsets.map((k) => sumOverSteps(problem, steps, x, k));
    return mean(gradients);
  });
}

function subsetsOfTasks(round, welcome) {
  const N = welcome.device_count;
  const { load } = JSON.parse(welcome.coding.parameters);
  const indexType = [Uint8Array, Uint16Array, Uint32Array].find((type) => N <= 256 ** type.BYTES_PER_ELEMENT);

  if (round.subsets.length) {
    const subsets = readNumbers(indexType, round.subsets);
    return round.tasks.map((_, i) => subsets.slice(i * load, (i + 1) * load));
  }
  const bytes = round.permutation.length ? round.permutation : welcome.permutation;
  const permutation = bytes.length ? readNumbers(indexType, bytes) : range(N);
  return round.tasks.map((task) => range(load).map((j) => permutation[(task + j) % N]));
}

// The sum of the gradients of f_k at x and after each local step but the last.
function sumOverSteps({ gradient, weight }, { count, learning_rate: rate }, x, k) {
  let last = gradient(x, k);
  let total = last;
  for (let step = 1; step < count; step++) {
    x = x.map((value, q) => value - (rate * last[q]) / weight(k));
    last = gradient(x, k);
    total = total.map((value, q) => value + last[q]);
  }
  return total;
}

function linearRegression({ features, targets, sizes }, N, Q) {
  function gradient(x, k) {
    const row = sizes ? sum(sizes.slice(0, k)) : k;
    const z = features.slice(row * Q, (row + 1) * Q);
    const residual = dot(z, x) - targets[row];
    return z.map((value) => residual * value);
  }
  return { gradient, weight: () => 1 };
}

function softmaxRegression({ features, labels, sizes, scales }, N, Q) {
  const P = features.length / labels.length;
  const K = Q / (P + 1);
  const scale = (k) => (scales ? scales[k] : N / labels.length);

  function gradient(x, k) {
    const firstRow = sum(sizes.slice(0, k));
    const total = Array(Q).fill(0);
    for (let row = firstRow; row < firstRow + sizes[k]; row++) {
      const z = [...features.slice(row * P, (row + 1) * P), 1];
      const scores = range(K).map((c) => z.reduce((score, value, p) => score + value * x[p * K + c], 0));
      const errors = softmax(scores);
      errors[labels[row]] -= 1;
      for (let q = 0; q < Q; q++) total[q] += z[Math.floor(q / K)] * errors[q % K];
    }
    return total.map((value) => scale(k) * value);
  }
  return { gradient, weight: (k) => scale(k) * sizes[k] };
}

function softmax(scores) {
  const largest = Math.max(...scores);
  const powers = scores.map((score) => Math.exp(score - largest));
  const total = sum(powers);
  return powers.map((power) => power / total);
}

module.exports = { PROBLEMS, honestUpdates };
