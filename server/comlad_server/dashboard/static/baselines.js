'use strict';
// The run next to its baselines, with a row per method; see dashboard/_baselines.py.

function renderBaselines({ comparison }) {
  find('baselines').hidden = !comparison;
  const table = find('baseline-table');
  const contents = JSON.stringify(comparison);
  if (!comparison || table.dataset.contents === contents) return;
  table.dataset.contents = contents;

  const { metric, rows, note } = comparison;
  const headings = ['Method', metricName(metric), 'Payload per round', 'Saving'];
  const cells = headings.map((text) => element('th', { scope: 'col' }, text));
  const mostBytes = Math.max(...rows.map((row) => row.round_bytes ?? 0));
  table.replaceChildren(
    element('tr', {}, ...cells),
    ...rows.map((row) => baselineRow(row, metric, mostBytes)),
  );
  write(find('baselines-note'), note);
}

function baselineRow({ label: name, score, score_text: scoreText, round_bytes: size, saving }, metric, mostBytes) {
  return element(
    'tr',
    {},
    element('td', {}, name),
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
