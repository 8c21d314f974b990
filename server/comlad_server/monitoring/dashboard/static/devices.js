'use strict';
// The table of devices. The server sends its columns, which records/device_columns.py lists. Rows
// are reused when the order changes, so that the table stays fast with a thousand devices.

const FEW_ROWS = 50;
const FEW_COLUMNS = 10; // more than these do not fit, and are split into two sets
let showsAll = false;
let showsByzantine = true;

/** The `text` of a value, the `className` of its cell, and the `absent` text of a missing value. */
const numeric = (text) => ({ text, className: 'number' });
const FORMATS = {
  id: { text: String },
  label: { text: String, className: 'name', absent: '' },
  text: { text: String, absent: '' },
  error: { text: String, absent: '', detailClassName: 'error' },
  code: { text: String, className: 'version' },
  count: numeric((value) => count(value)),
  number: numeric((value) => number(value)),
  decimal: numeric((value) => value.toFixed(1)),
  percent: numeric((value) => percent(value)),
  whole_percent: numeric((value) => percent(value, 0)),
  ratio: numeric((value) => `${value >= 0.1 && value < 9.95 ? value.toFixed(1) : number(value, 2)}×`),
  milliseconds: numeric((value) => milliseconds(value)),
  bytes: numeric((value) => bytes(value)),
  metric: numeric((value, column) => metricText(column.metric, value)),
  bar: { text: (value) => number(value, 3), className: 'distance' },
};

// A device can name a metric so that its heading equals that of another column.
const keyOf = (column) => `${column.heading}\n${column.metric}`;
const order = { key: undefined, isDescending: false };
let layout = ''; // identifies the columns that the table's elements were made for

for (const input of document.querySelectorAll('[name=columns]')) input.onchange = () => render();

function newHeading(column) {
  const button = element('button', { type: 'button', textContent: column.heading });
  if (column.hint) button.title = column.hint;
  button.onclick = () => {
    // The first click puts the most unusual devices first.
    order.isDescending = order.key === keyOf(column) ? !order.isDescending : !column.is_low_unusual;
    order.key = keyOf(column);
    render();
  };
  const heading = element('th', { scope: 'col' }, button);
  heading.classList.toggle('number', FORMATS[column.format].className === 'number');
  return heading;
}

/** All columns, or only the selected set if they are too many. */
function shownColumns({ columns, first_set: firstSet }) {
  const isSplit = columns.length > FEW_COLUMNS;
  find('column-sets').hidden = !isSplit;
  if (!isSplit) return columns;

  const selected = document.querySelector('[name=columns]:checked')
    ?? document.querySelector(`[name=columns][value=${firstSet}]`);
  selected.checked = true;
  return columns.filter((column) => !column.set || column.set === selected.value);
}

/** The device ids in the order of a column. */
function sorted(column) {
  const values = column.sort_keys ?? column.values;
  const isText = values.some((value) => typeof value === 'string');
  const value = (device) => values[device] ?? (isText ? '' : -1);
  const compare = (one, other) => (isText ? one.localeCompare(other) : one - other);
  const sign = order.isDescending ? -1 : 1;
  return [...values.keys()].sort((one, other) =>
    sign * compare(value(one), value(other)) || one - other);
}

function renderHeadings(columns, shown) {
  const newLayout = JSON.stringify(columns.map(keyOf));
  if (newLayout !== layout) {
    layout = newLayout;
    find('headings').replaceChildren(...columns.map(newHeading));
    find('rows').replaceChildren();
  }
  const direction = order.isDescending ? 'descending' : 'ascending';
  columns.forEach((column, i) => {
    const heading = find('headings').children[i];
    heading.hidden = !shown.includes(column);
    heading.ariaSort = order.key === keyOf(column) ? direction : 'none';
  });
}

function renderDevices({ experiment, status, byzantine, device_table: table }) {
  const { devices } = status;
  const { columns } = table;
  const shown = shownColumns(table);
  if (!columns.some((column) => keyOf(column) === order.key)) {
    // If only some rows fit, start with the longest bars.
    const withBars = devices.length > FEW_ROWS && columns.find(({ format }) => format === 'bar');
    order.isDescending = Boolean(withBars);
    order.key = keyOf(withBars || columns[0]);
  }
  renderHeadings(columns, shown);

  const marked = new Set(showsByzantine ? byzantine : []);
  const limit = farthest(devices);
  const sortedBy = columns.find((column) => keyOf(column) === order.key);
  const rows = sorted(sortedBy).slice(0, showsAll ? Infinity : FEW_ROWS);
  const body = find('rows');
  while (body.children.length > rows.length) body.lastChild.remove();
  while (body.children.length < rows.length) body.append(element('tr', {}, ...columns.map(newCell)));
  rows.forEach((device, i) => {
    const row = body.children[i];
    row.className = marked.has(device) ? 'byzantine' : '';
    columns.forEach((column, j) => {
      const cell = row.children[j];
      cell.hidden = !shown.includes(column);
      if (!cell.hidden) fill(cell, column, device, marked, limit);
    });
  });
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

function newCell(column) {
  const { className = '', detailClassName = '' } = FORMATS[column.format];
  const cell = element('td', { className }, element('span'));
  if (column.details) cell.append(element('small', { className: detailClassName }));
  if (column.format === 'id') cell.append(element('span', { className: 'mark' }));
  if (column.format === 'bar') cell.append(element('i'));
  return cell;
}

function fill(cell, column, device, marked, limit) {
  const { text, absent = '–' } = FORMATS[column.format];
  const value = column.values[device];
  write(cell.firstChild, hasValue(value) ? text(value, column) : absent);
  if (column.details) write(cell.children[1], column.details[device]);
  if (column.format === 'id') write(cell.lastChild, marked.has(device) ? '◆ Byzantine' : '');
  if (column.format === 'bar') {
    const share = limit ? Math.min(value ?? 0, limit) / limit : 0;
    cell.lastChild.style.width = `${60 * share}%`;
  }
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
