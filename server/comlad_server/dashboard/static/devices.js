'use strict';
// The table of sites. Rows are reused when the order changes, so that the table stays fast with
// a thousand devices.

const FEW_ROWS = 50;
const FEW_COLUMNS = 10; // more than these do not fit, and are split into two sets
let showsAll = false;
let showsByzantine = false;

const CONCERNS = {
  large: '△ large updates',
  small: '△ tiny updates',
  loss: '△ high initial loss',
  opposed: '△ disagrees',
  worse: '△ loss rose',
  ignored: '△ almost ignored',
};

/** A device's status as text, and its severity for sorting. */
function condition(device, isRunOver) {
  if (device.site.is_retired) return ['– retired', 0];
  if (device.caught) return ['✕ out', 5];
  if (!isRunOver && device.connected === false) return ['○ not connected', 3];
  if (!isRunOver && device.late) return ['◐ late', 2];
  if (device.rejected && !device.accepted) return ['✕ rejected', 4];
  if (device.missing && !device.accepted) return ['○ never replied', 3];
  const isConnected = !isRunOver && device.connected;
  if (device.site.has_left && !isConnected) return ['○ dropped out', 3];
  if (device.site.concern) return [CONCERNS[device.site.concern], 2];
  if (isConnected) return ['● connected', 0];
  if (device.accepted) return ['✓ replied', 0];
  return device.claimed.metrics ? ['✓ evaluated', 0] : ['– no reply', 1]; // such as with rounds = 0
}

function describeFailure({ reason, round }) {
  return `${reason} ${hasValue(round) ? `in round ${count(round)}` : 'after the last round'}`;
}

function faults({ missing, rejected, stray, reason, caught, site }) {
  if (caught) return caught;
  const replies = (value) => (value === 1 ? 'reply' : 'replies');
  return [
    missing && `${count(missing)} ${replies(missing)} missing`,
    rejected && `${count(rejected)} ${replies(rejected)} rejected`,
    stray && `${count(stray)} stray ${replies(stray)}`,
    reason && reason !== site.failure?.text && `last: ${reason}`,
  ].filter(Boolean).join('; ');
}

// Columns for the devices' own metrics; `nameSiteColumns` assigns a metric to each.
const SITE_COLUMNS = Array.from({ length: 4 }, () => ({
  hint: 'The latest value that the device reported; the server cannot verify it',
  value({ claimed: { metrics = {} } }) {
    return Object.hasOwn(metrics, this.metric) ? metrics[this.metric] : undefined;
  },
  text(value) { return metricText(this.metric, value); },
  isNumber: true,
}));

/** Show the metrics that most devices report, so that attackers cannot displace them. */
function nameSiteColumns(devices) {
  const counts = new Map();
  for (const name of devices.flatMap(({ claimed }) => Object.keys(claimed.metrics ?? {}))) {
    counts.set(name, (counts.get(name) ?? 0) + 1);
  }
  const names = [...counts.keys()].sort((one, other) => counts.get(other) - counts.get(one));
  SITE_COLUMNS.forEach((column, i) => {
    column.metric = names[i] ?? '';
    write(column.heading.firstChild, `Claimed ${column.metric.slice(0, 24).replaceAll('_', ' ')}`);
  });
}

/**
 * A column sorts by `value`, and displays `text` of that value. It is hidden if no device has a
 * value.
 */
const DEVICE = { name: 'Device', value: (device) => device.device, text: String };
const NAME = {
  name: 'Name', value: ({ site }) => site.name || null, text: (value) => value ?? '', className: 'name',
};
const STATE = { name: 'State', value: (device) => device.severity };
const FAILURE = {
  name: 'Latest failure',
  hint: 'A site states the reason itself if its script has failed',
  value: ({ site }) => site.failure && describeFailure(site.failure),
  text: (value) => value ?? '',
};
const DISTANCE = {
  name: 'Distance', value: (device) => device.distance, text: (value) => number(value, 3),
};
const countOrDash = (value) => (hasValue(value) ? count(value) : '–');
const ratio = (value) => (hasValue(value) ? `${value >= 0.1 && value < 9.95 ? value.toFixed(1) : number(value, 2)}×` : '–');
// These columns belong to both sets.
const UPDATES = [
  {
    name: 'Influence',
    hint: "The share of the aggregates that came from this site's updates",
    value: ({ site }) => site.influence,
    text: (value) => (hasValue(value) ? percent(value) : '–'),
    isNumber: true,
    isLowUnusual: true,
  },
  {
    name: 'Relative norm',
    hint: 'The norm of its latest updates, as a multiple of the median',
    value: ({ site }) => site.norm,
    text: ratio,
    isNumber: true,
  },
];
const CONTRIBUTIONS = [
  {
    name: 'Rounds counted',
    hint: 'The rounds whose step used an update from this site, without rolled-back rounds',
    value: ({ site }) => site.counted,
    text: count,
    isNumber: true,
    isLowUnusual: true,
  },
  {
    name: 'Last counted',
    hint: 'The last round that used an update from this site',
    value: ({ site }) => site.last_counted,
    text: countOrDash,
    isNumber: true,
    isLowUnusual: true,
  },
  {
    name: 'Claimed samples',
    hint: 'The number of training samples that the site reported',
    value: ({ site }) => site.samples,
    text: countOrDash,
    isNumber: true,
  },
  {
    name: 'Weight',
    hint: 'The share of the total weight, after any cap',
    value: ({ site }) => site.weight,
    text: (value) => (hasValue(value) ? percent(value, 0) : '–'),
    isNumber: true,
  },
  ...UPDATES,
  {
    name: 'Relative distance',
    hint: 'The distance of its latest updates from the aggregate, as a multiple of the median',
    value: ({ site }) => site.distance,
    text: ratio,
    isNumber: true,
  },
  {
    name: 'Version',
    hint: 'The version of the script, as the site reported it',
    value: ({ site }) => site.version || null,
    text: (value) => value ?? '–',
    className: 'version',
  },
  FAILURE,
];
const MEASUREMENTS = [
  DISTANCE,
  { name: 'Reply time', value: (device) => device.seconds, text: milliseconds, isNumber: true },
  {
    name: 'Computing',
    hint: 'The share of its time that the site spends computing, as it reported it',
    value: (device) => device.utilization,
    text: (value) => (hasValue(value) ? percent(value, 0) : '–'),
    isNumber: true,
  },
  {
    name: 'Share counted',
    hint: 'The share of the rounds whose step used an update from this device',
    value: (device) => device.counted,
    text: (value) => percent(value, 0),
    isNumber: true,
    isLowUnusual: true,
  },
  {
    name: 'Staleness',
    hint: 'The age in rounds of the update that the last step used',
    value: (device) => device.staleness,
    text: number,
    isNumber: true,
  },
  {
    name: 'Mean staleness',
    hint: 'The mean age in rounds of the updates that counted',
    value: (device) => device.mean_staleness,
    text: (value) => (hasValue(value) ? value.toFixed(1) : '–'),
    isNumber: true,
  },
  ...SITE_COLUMNS,
  { name: 'Sent', value: (device) => device.bytes.up.message, text: bytes, isNumber: true },
  { name: 'Received', value: (device) => device.bytes.down.message, text: bytes, isNumber: true },
];
const COLUMNS = [DEVICE, NAME, STATE, ...CONTRIBUTIONS, ...MEASUREMENTS];
const cellOf = (row, column) => row.children[COLUMNS.indexOf(column)];
const order = { column: undefined, isDescending: false };

for (const column of COLUMNS) {
  const button = element('button', { type: 'button', textContent: column.name });
  if (column.hint) button.title = column.hint;
  column.heading = element('th', { scope: 'col' }, button);
  column.heading.classList.toggle('number', Boolean(column.isNumber));
  button.onclick = () => {
    // The first click puts the most unusual devices first.
    const startsHigh = column !== DEVICE && !column.isLowUnusual;
    order.isDescending = order.column === column ? !order.isDescending : startsHigh;
    order.column = column;
    render();
  };
}
find('headings').append(...COLUMNS.map((column) => column.heading));
for (const input of document.querySelectorAll('[name=columns]')) input.onchange = () => render();

/** The columns that have a value. If they are too many, only the selected set. */
function shownColumns(devices) {
  const columns = COLUMNS.filter((column) =>
    devices.some((device) => hasValue(column.value(device))));
  const isSplit = columns.length > FEW_COLUMNS;
  find('column-sets').hidden = !isSplit;
  if (!isSplit) return columns;

  const [contributions, measurements] = document.querySelectorAll('[name=columns]');
  if (!contributions.checked && !measurements.checked) {
    const areSites = devices.some(({ site }) => site.name || site.version);
    (areSites ? contributions : measurements).checked = true;
  }
  const omitted = contributions.checked ? MEASUREMENTS : CONTRIBUTIONS;
  return columns.filter((column) => UPDATES.includes(column) || !omitted.includes(column));
}

function sorted(devices) {
  const { column, isDescending } = order;
  const isText = devices.some((device) => typeof column.value(device) === 'string');
  const value = (device) => column.value(device) ?? (isText ? '' : -1);
  const compare = (one, other) => (isText ? one.localeCompare(other) : one - other);
  const sign = isDescending ? -1 : 1;
  return [...devices].sort((one, other) =>
    sign * compare(value(one), value(other)) || one.device - other.device);
}

function renderDevices({ experiment, status, byzantine }) {
  const { devices } = status;
  for (const device of devices) {
    const [text, severity] = condition(device, isOver(status.state));
    // Break ties by the number of faults.
    device.severity = severity + 1 - 1 / (1 + device.rejected + device.missing + device.stray);
    device.condition = text;
  }
  nameSiteColumns(devices);
  const columns = shownColumns(devices);
  if (!order.column) {
    const hasDistances = devices.some((device) => hasValue(device.distance));
    order.isDescending = devices.length > FEW_ROWS && hasDistances;
    order.column = order.isDescending ? DISTANCE : DEVICE;
  }
  for (const column of COLUMNS) {
    column.heading.hidden = !columns.includes(column);
    const direction = order.isDescending ? 'descending' : 'ascending';
    column.heading.ariaSort = order.column === column ? direction : 'none';
  }

  const marked = new Set(showsByzantine ? byzantine : []);
  const limit = farthest(devices);
  const rows = sorted(devices).slice(0, showsAll ? Infinity : FEW_ROWS);
  const body = find('rows');
  while (body.children.length > rows.length) body.lastChild.remove();
  while (body.children.length < rows.length) body.append(newRow());
  rows.forEach((device, i) => fill(body.children[i], device, columns, marked, limit));
  find('all').hidden = devices.length <= FEW_ROWS;
  write(find('all'), `Show ${showsAll ? FEW_ROWS : `all ${count(devices.length)}`} devices`);

  find('distances').hidden = !limit;
  if (limit) drawDistances(devices, marked, limit);
  write(find('measured'), byzantine
    ? 'averaged over the last 10 measured rounds'
    : 'in the last measured round, because the Byzantine devices change every round');
  find('compressed').hidden = !compressors(experiment).length;
  renderButton(devices.length, byzantine);
  write(find('table-note'), tableNote(status));
}

/** A note on the bytes that belong to no single device. */
function tableNote({ devices, bytes: { up, down } }) {
  const shared = (direction, total) => devices.reduce(
    (rest, device) => rest - device.bytes[direction].message, total);
  const [sent, received] = [shared('up', up.message), shared('down', down.message)];
  if (!sent && !received) return '';
  return `Devices in one process share a connection: ${bytes(received)} received `
    + `and ${bytes(sent)} sent jointly are not included in any row.`;
}

function newRow() {
  const row = element('tr', {}, ...COLUMNS.map((column) =>
    element('td', { className: column.isNumber ? 'number' : column.className ?? '' }, element('span'))));
  cellOf(row, DEVICE).append(element('span', { className: 'mark' }));
  cellOf(row, STATE).append(element('small'));
  cellOf(row, FAILURE).append(element('small', { className: 'error' }));
  cellOf(row, DISTANCE).append(element('i'));
  cellOf(row, DISTANCE).className = 'distance';
  return row;
}

function fill(row, device, columns, marked, limit) {
  const isMarked = marked.has(device.device);
  row.className = isMarked ? 'byzantine' : '';
  COLUMNS.forEach((column, i) => {
    const cell = row.children[i];
    cell.hidden = !columns.includes(column);
    if (cell.hidden) return;
    const text = column === STATE ? device.condition : column.text(column.value(device));
    write(cell.firstChild, text);
  });
  write(cellOf(row, DEVICE).lastChild, isMarked ? '◆ Byzantine' : '');
  write(cellOf(row, STATE).lastChild, faults(device));
  write(cellOf(row, FAILURE).lastChild, device.site.failure?.text ?? '');
  const share = limit ? Math.min(device.distance ?? 0, limit) / limit : 0;
  cellOf(row, DISTANCE).lastChild.style.width = `${60 * share}%`;
}

function renderButton(devices, byzantine) {
  write(find('byzantine'), `${showsByzantine ? 'Hide' : 'Show'} configured Byzantine devices`);
  find('byzantine').ariaPressed = showsByzantine;
  const note = byzantine
    ? `◆ ${count(byzantine.length)} of ${plural(devices, 'device')}`
    : 'The Byzantine devices are redrawn every round.';
  write(find('byzantine-note'), showsByzantine ? note : '');
}

find('byzantine').onclick = () => { showsByzantine = !showsByzantine; render(); };
find('all').onclick = () => { showsAll = !showsAll; render(); };
