'use strict';
// The connection to the server: mutual TLS, joining, large messages, and reconnecting.

const { createHash } = require('node:crypto');
const { readFileSync } = require('node:fs');
const { join } = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const grpc = require('@grpc/grpc-js');
const { loadSync } = require('@grpc/proto-loader');

const PROTOCOL = 6;
// The name in the server's certificate, regardless of the server's address.
const SERVER_NAME = 'comlad-server';
const CHUNK_BYTES = 2 ** 20;
// The server can send this much per round trip. The default of 64 KiB is too small for distant links.
const WINDOW_BYTES = 2 ** 24;
const FIRST_DELAY_S = 0.2;
const MAX_DELAY_S = 4;
const TEMPORARY = ['UNAVAILABLE', 'CANCELLED', 'INTERNAL', 'ALREADY_EXISTS'].map((name) => grpc.status[name]);

const definition = loadSync(['comlad/v1/training.proto', 'comlad/v1/dataset.proto'], {
  includeDirs: [join(__dirname, '..', '..', 'proto')],
  keepCase: true,
  longs: String, // a Number would round the 64-bit offsets of packed arrays
  enums: String,
  oneofs: true,
  defaults: true,
});
const { TrainingService } = grpc.loadPackageDefinition(definition).comlad.v1;

// Calls `train` with a new Stream until it returns. Throws if the server refuses the device, or if
// it stays unreachable for `timeout` seconds.
async function stayConnected(environment, timeout, train) {
  const { COMLAD_SERVER: address, COMLAD_DEVICE: ids, COMLAD_KEYS: keys } = environment;
  if (!address) throw new Error('the server is unknown; set COMLAD_SERVER to HOST:PORT');
  if (!ids && !keys) throw new Error('the device ID is unknown; set COMLAD_DEVICE or COMLAD_KEYS');
  const deviceIds = ids ? parseIds(ids) : []; // an empty list means all IDs of the certificate

  let delay = FIRST_DELAY_S;
  let lastConnected = performance.now();
  for (;;) {
    const stream = new Stream(address, keys, deviceIds);
    try {
      return await train(stream);
    } catch (error) {
      if (!TEMPORARY.includes(error.code)) throw error;
      if (stream.hasJoined) {
        delay = FIRST_DELAY_S;
        lastConnected = performance.now();
      }
      // gRPC also reports a failed TLS handshake as UNAVAILABLE, so always show the reason.
      const details = error.details.replace(/\s*Resolution note:\s*$/, '');
      const reason = `no connection to ${address} (${details})`;
      if (performance.now() - lastConnected >= 1000 * timeout) {
        throw new Error(`${reason}; check COMLAD_SERVER and COMLAD_KEYS, or raise --connect-timeout`);
      }
      if (delay === FIRST_DELAY_S) console.error(`device.js: ${reason}; trying again`);
    } finally {
      stream.close();
    }
    await sleep(1000 * delay);
    delay = Math.min(2 * delay, MAX_DELAY_S);
  }
}

// A Train stream on a new connection, which has sent Join.
class Stream {
  hasJoined = false;
  #client;
  #call;

  constructor(address, keys, deviceIds) {
    const options = {
      'grpc.keepalive_time_ms': 20_000, // detects a server that has vanished without closing
      'grpc.keepalive_timeout_ms': 120_000,
      'grpc.use_local_subchannel_pool': 1, // do not inherit the backoff of an earlier connection
      'grpc-node.flow_control_window': WINDOW_BYTES,
    };
    if (keys) options['grpc.ssl_target_name_override'] = SERVER_NAME;
    const credentials = keys ? readCredentials(keys) : grpc.credentials.createInsecure();

    this.#client = new TrainingService(address, credentials, options);
    this.#call = this.#client.Train();
    // `messages` reports errors. This listener ignores the cancellation that `close` causes.
    this.#call.on('error', () => {});
    this.send({ join: { device_ids: deviceIds, protocol: PROTOCOL } });
  }

  // Yields each TrainResponse, after joining its chunks.
  async *messages() {
    let chunks = [];
    for await (const message of this.#call) {
      this.hasJoined = true;
      if (message.event !== 'chunk') {
        yield message;
        continue;
      }
      const { offset, data, last } = message.chunk;
      if (Number(offset) === 0) chunks = [];
      chunks.push(data);
      if (last) yield definition['comlad.v1.TrainResponse'].deserialize(Buffer.concat(chunks));
    }
  }

  // Downloads the Dataset that Welcome describes.
  async fetchDataset({ dataset_sha256: sha256, token }) {
    const chunks = [];
    for await (const { chunk } of this.#client.FetchDataset({ sha256, token })) chunks.push(chunk);
    const data = Buffer.concat(chunks);
    if (!createHash('sha256').update(data).digest().equals(sha256)) {
      throw new Error('the dataset does not have the SHA-256 that the server announced');
    }
    return definition['comlad.v1.Dataset'].deserialize(data);
  }

  send(request) {
    this.#call.write(request);
  }

  // Sends a Reply, in chunks if it is large.
  sendReply(reply) {
    const bytes = definition['comlad.v1.TrainRequest'].serialize({ reply });
    if (bytes.length <= CHUNK_BYTES) {
      this.send({ reply });
      return;
    }
    for (let offset = 0; offset < bytes.length; offset += CHUNK_BYTES) {
      const data = bytes.subarray(offset, offset + CHUNK_BYTES);
      const last = offset + data.length === bytes.length;
      this.send({ chunk: { plan_id: reply.plan_id, offset, data, last } });
    }
  }

  // Half-closes the stream.
  end() {
    this.#call.end();
  }

  close() {
    this.#call.cancel();
    this.#client.close();
  }
}

function readCredentials(directory) {
  const read = (name) => {
    try {
      return readFileSync(join(directory, name));
    } catch (error) {
      const fix = "set COMLAD_KEYS to the device's own directory, such as keys/device-3";
      throw new Error(`cannot read ${join(directory, name)} (${error.code}); ${fix}`);
    }
  };
  return grpc.credentials.createSsl(read('ca.pem'), read('key.pem'), read('cert.pem'));
}

// Expands a list such as "0-2,7".
function parseIds(text) {
  return text.split(',').flatMap((item) => {
    const [, first, last = first] = item.match(/^(\d+)(?:-(\d+))?$/) ?? [];
    const count = last - first + 1; // NaN if the item does not match
    if (count >= 1) return Array.from({ length: count }, (_, i) => Number(first) + i);
    throw new Error(`COMLAD_DEVICE must list device IDs such as 0-2,7, but is "${text}"`);
  });
}

module.exports = { stayConnected };
