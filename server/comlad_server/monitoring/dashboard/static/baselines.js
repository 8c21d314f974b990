'use strict';
// The run next to its baselines, with a row per method; see dashboard/baselines.py.

/** A row has the colour of its curve, if `drawn` contains its run. */
function renderBaselines({ id, comparison }, drawn) {
  find('baselines').hidden = !comparison;
  const table = find('baseline-table');
  const contents = JSON.stringify([comparison, drawn]);
  if (!comparison || table.dataset.contents === contents) return;
  table.dataset.contents = contents;

  const { metric, rows, note } = comparison;
  const headings = ['Method', metricName(metric), 'Payload per round', 'Saving'];
  const cells = headings.map((text) => element('th', { scope: 'col' }, text));
  const mostBytes = Math.max(...rows.map((row) => row.round_bytes ?? 0));
  const styleOf = (row) => drawn.find((run) => run.id === idOfRow(id, row))?.style;
  table.replaceChildren(
    element('tr', {}, ...cells),
    ...rows.map((row) => baselineRow(row, styleOf(row), metric, mostBytes)),
  );
  write(find('baselines-note'), note);
}

/** The id of a row's run. An id is a path, and the row's path starts from the run with the table. */
function idOfRow(id, { path }) {
  const parts = id.split('/');
  for (const part of path.split('/')) {
    if (part === '..') parts.pop();
    else if (part !== '.') parts.push(part);
  }
  return parts.join('/');
}

function baselineRow(row, style, metric, mostBytes) {
  const { label: name, score, score_text: scoreText, round_bytes: size, saving } = row;
  const sample = style ? lineSample(style) : shape('svg', { class: 'sample' });
  return element(
    'tr',
    { style: style ? `--bar: var(${style.colour})` : '' },
    element('td', {}, element('div', {}, sample, name)),
    barCell(scoreText, isShare(metric) ? score : null),
    barCell(hasValue(size) ? `${count(Math.round(size))} B` : '–', size / mostBytes),
    element('td', {}, hasValue(saving) ? savingText(saving) : '–'),
  );
}

function barCell(text, share) {
  const bar = element('i');
  bar.style.width = `${65 * Math.min(share || 0, 1)}%`;
  return element('td', { className: 'with-bar' }, element('span', {}, text), bar);
}
