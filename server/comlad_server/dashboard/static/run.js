'use strict';
// The head of the page, with the progress of a run and its totals, and its settings.

const STATES = {
  waiting: '○ Waiting for devices',
  training: '● Training',
  finished: '✓ Finished',
  stopped: '■ Stopped',
  failed: '✕ Failed',
};
const isOver = (state) => ['finished', 'stopped', 'failed'].includes(state);

const kinds = (part) => [part].flat().map((each) => each?.kind).filter(Boolean);
const compressors = (experiment) =>
  kinds(experiment.compressor).filter((kind) => kind !== 'identity');

/** The parts of the experiment that matter most, in a line. */
function describe(experiment) {
  const { problem = {}, coding = {}, aggregator = {}, attack } = experiment;
  const data = typeof problem.data === 'string' ? ` on ${problem.data}` : '';
  return [
    `${problem.kind}${data}`,
    `rule: ${[...kinds(aggregator.before), ...kinds(aggregator)].join(' + ')}`,
    coding.load > 1 && `load ${coding.load}`,
    kinds(experiment.estimator).filter((kind) => kind !== 'plain').join(),
    compressors(experiment).join(' + '),
    attack?.kind && `attack: ${attack.kind}`,
  ].filter(Boolean).join(' · ');
}

/** The speed that a running server has measured last, or else that of the whole run. */
const roundsPerSecond = (status) =>
  (isOver(status.state) ? null : status.rounds_per_second) ?? status.closed_rounds / status.seconds;

function renderRun({ experiment, status }) {
  const { state, rounds, closed_rounds: closed } = status;
  const progress = isOver(state) ? STATES[state] : percent(closed / rounds, 0);
  document.title = `${progress} ${experiment.name}`;
  write(find('name'), experiment.name);
  write(find('parts'), describe(experiment));
  write(find('state'), STATES[state] ?? state);
  find('state').className = state;
  find('progress').value = closed / rounds;
  const left = state === 'training' && (rounds - closed) / roundsPerSecond(status);
  const rest = left && Number.isFinite(left) ? `, about ${duration(Math.ceil(left))} left` : '';
  write(find('closed'), `round ${count(closed)} of ${count(rounds)}${rest}`);
  write(find('reason'), status.reason);
  find('reason').hidden = !status.reason;
  const unlike = describeUnlike(status.devices);
  write(find('unlike'), unlike);
  find('unlike').hidden = !unlike;
  write(find('audits'), describeAudits(status));
  find('audits').hidden = !experiment.audit;
  write(find('privacy'), experiment.privacy ? describePrivacy(experiment) : '');
  find('privacy').hidden = !experiment.privacy;

  renderTotals(status);
  const tables = Object.entries(experiment).map(([name, table]) => toml(name, table));
  tables.sort((one, other) => one.startsWith('\n') - other.startsWith('\n')); // single keys first
  write(find('experiment'), tables.join('\n'));
}

/** A sentence for each of the first builds that compute other last bits than the server. */
function describeUnlike(devices) {
  const builds = [...new Set(devices.map(({ unlike }) => unlike).filter(Boolean))];
  const sentences = builds.slice(0, 5).map((build) => {
    const ids = devices.filter(({ unlike }) => unlike === build).map(({ device }) => device);
    const shown = ids.slice(0, 10).join(', ') + (ids.length > 10 ? ` and ${ids.length - 10} more` : '');
    const who = ids.length > 1 ? `Devices ${shown} compute` : `Device ${shown} computes`;
    return `${who} other last bits: ${build}.`;
  });
  return sentences.join(' ') + (builds.length > 5 ? ' So do further builds.' : '');
}

/** The number of audits, and a sentence for each of the first devices that they have excluded. */
function describeAudits({ audited, devices }) {
  const out = devices.filter(({ caught }) => caught);
  const sentences = out.slice(0, 5).map(({ device, caught }) => `Device ${device} was ${caught}.`);
  return [`${plural(audited, 'audit')}, ${plural(out.length, 'device')} out.`, ...sentences].join('\n');
}

/** The promise of a run with noise. */
function describePrivacy({ privacy: { epsilon, delta, mode }, rounds }) {
  const promise = `ε = ${epsilon}, δ = ${delta} for each record in ${plural(rounds, 'round')}`;
  return mode === 'protected'
    ? `Privacy as planned: ${promise}. The report and the devices' ledgers add repeated rounds.`
    : `Privacy SIMULATED (${promise}): the noise follows from the seed and protects nobody.`;
}

function renderTotals(status) {
  const { devices, state } = status;
  const connected = devices.filter((device) => device.connected).length;
  const speed = roundsPerSecond(status);
  const texts = {
    'Training time': duration(status.seconds),
    Speed: speed && Number.isFinite(speed) ? `${number(speed, 3)} rounds/s` : '–',
    Devices: isOver(state) || devices[0].connected === null
      ? count(devices.length) : `${count(connected)} of ${count(devices.length)} connected`,
    'Devices sent': bytes(status.bytes.up.message),
    'Devices received': bytes(status.bytes.down.message),
    'Missing replies': count(status.faults.missing),
    'Rejected replies': count(status.faults.rejected),
    'Stray replies': count(status.faults.stray),
  };
  const list = find('totals');
  if (!list.children.length) {
    list.append(...Object.keys(texts).map((name) =>
      element('div', {}, element('dt', { textContent: name }), element('dd'))));
  }
  Object.values(texts).forEach((text, i) => write(list.children[i].lastChild, text));
}

/** A top-level key of experiment.toml; tables inside tables on one line. */
function toml(name, value) {
  const inline = (each) => {
    if (Array.isArray(each)) return `[${each.map(inline).join(', ')}]`;
    if (each === null || typeof each !== 'object') return JSON.stringify(each);
    return `{ ${Object.entries(each).map(([key, of]) => `${key} = ${inline(of)}`).join(', ')} }`;
  };
  if (typeof value !== 'object' || Array.isArray(value)) return `${name} = ${inline(value)}`;
  const keys = Object.entries(value).map(([key, of]) => `${key} = ${inline(of)}`);
  return [`\n[${name}]`, ...keys].join('\n');
}
