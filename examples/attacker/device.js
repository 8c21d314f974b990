#!/usr/bin/env node
'use strict';
// A malicious device, written from docs/reference/protocol.md and the .proto files alone.
//
//     COMLAD_SERVER=HOST:PORT COMLAD_DEVICE=IDS [COMLAD_KEYS=DIR] node device.js [OPTIONS]
//
//     --factor=-2            Multiply the honest update by this number. With 1, the device is honest.
//     --truncate             Omit the last byte of the values, so that the server rejects the reply.
//     --connect-timeout=60   Give up after this many seconds without a connection.
//
// connection.js talks to the server, dataset.js decodes the data, training.js computes the honest
// update, and compression.js encodes it. support.js refuses experiments that need anything else.

const { parseArgs } = require('node:util');
const { compress, maskKey } = require('./compression');
const { stayConnected } = require('./connection');
const { decodeDataset } = require('./dataset');
const { checkRound, checkWelcome } = require('./support');
const { honestUpdates } = require('./training');

// Replace this function with your own attack. It changes the update before compression.
function attack(update, options) {
  return update.map((value) => options.factor * value);
}

// Replace this function to send other malformed messages. It changes the encoded DevicePart.
function tamper(part, options) {
  return options.truncate ? { ...part, values: part.values.subarray(0, -1) } : part;
}

// Follows one Train stream. Returns when the run has finished, and throws if the stream breaks.
async function train(stream, options) {
  let welcome;
  let dataset;
  for await (const message of stream.messages()) {
    switch (message.event) {
      case 'welcome':
        welcome = message.welcome;
        checkWelcome(welcome);
        dataset = decodeDataset(await stream.fetchDataset(welcome));
        stream.send({ ready: {} });
        break;
      case 'round':
        checkRound(message.round);
        stream.sendReply(replyTo(message.round, welcome, dataset, options));
        break;
      case 'rejection':
        console.error(`device.js: rejected in round ${message.rejection.round}: ${message.rejection.reason}`);
        break;
      case 'checkpoints': // only a device with an estimator state needs them
        break;
      case 'finished':
        stream.end();
        break;
      default:
        throw new Error(`unexpected message from the server: ${message.event}`);
    }
  }
}

function replyTo(round, welcome, dataset, options) {
  const [compressor] = welcome.compressors;
  // If only some devices participate, the per-slot fields of Round have one entry per participant.
  const parts = honestUpdates(round, welcome, dataset).map((update, participant) => {
    const slot = round.slots[participant] ?? participant;
    const key = maskKey(round, participant, welcome.device_keys[slot]);
    const part = { slot, ...compress(compressor, attack(update, options), key) };
    return tamper(part, options);
  });
  return { round: round.round, plan_id: round.plan_id, parts };
}

function readOptions() {
  const { values } = parseArgs({
    options: {
      factor: { type: 'string', default: '-2' },
      truncate: { type: 'boolean', default: false },
      'connect-timeout': { type: 'string', default: '60' },
    },
  });
  const number = (name) => {
    const value = Number(values[name]);
    if (values[name] && !Number.isNaN(value)) return value;
    throw new Error(`--${name} must be a number, but is "${values[name]}"`);
  };
  return { factor: number('factor'), truncate: values.truncate, timeout: number('connect-timeout') };
}

async function main() {
  const options = readOptions();
  await stayConnected(process.env, options.timeout, (stream) => train(stream, options));
}

main().catch((error) => {
  console.error(`device.js: ${error.message}`);
  process.exit(1);
});
