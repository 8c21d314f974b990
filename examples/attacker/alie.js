'use strict';
// "A little is enough" (Baruch et al., NeurIPS 2019) as a comlad filter: sends the honest mean
// minus Z standard deviations. Usage: node alie.js Z, with statistics = true in [attack].

const fs = require('node:fs');

const STDIN = 0;
const STDOUT = 1;

/** Fill a typed array from the standard input; return false if the input has ended. */
function read(array) {
  for (let offset = 0; offset < array.byteLength; ) {
    const count = fs.readSync(STDIN, array, offset, array.byteLength - offset);
    if (count === 0) return false;
    offset += count;
  }
  return true;
}

function write(array) {
  for (let offset = 0; offset < array.byteLength; ) {
    offset += fs.writeSync(STDOUT, array, offset);
  }
}

function fail(message) {
  console.error(`alie.js: ${message}`);
  process.exit(1);
}

const z = Number(process.argv[2]);
if (!Number.isFinite(z)) fail('pass the number of standard deviations, as in: node alie.js 1.5');

// Typed arrays have the machine's byte order, which is little-endian on x86 and ARM.
const header = new Uint32Array(4); // round, device, length, statistics
while (read(header)) {
  const length = header[2];
  if (!header[3]) fail('this attack needs the honest mean; set attack.statistics = true');

  const update = new Float64Array(length);
  const mean = new Float64Array(length);
  const deviation = new Float64Array(length);
  if (![update, mean, deviation].every(read)) fail('the request is incomplete');

  const malicious = mean.map((value, i) => value - z * deviation[i]); // the attack

  write(header);
  write(malicious);
}
