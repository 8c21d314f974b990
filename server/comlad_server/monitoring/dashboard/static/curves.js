'use strict';
// Metrics of one or several runs over rounds, bytes or seconds.

// dashboard.css defines the colours. The dashes help readers who cannot tell them apart.
const COLOUR_COUNT = 8;
const DASHES = [[], [9, 3], [3, 2], [10, 3, 2, 3], [6, 2], [14, 3], [2, 3]];
const AXES = {
  rounds: { label: 'round', unit: 1 },
  up_message_bytes: { label: 'message bytes up, in MB', unit: 1e6 },
  seconds: { label: 'seconds', unit: 1 },
};
// uPlot's default increments end at 1e16, which the loss of a diverging run exceeds.
const increments = (smallest) => Array.from({ length: 308 - smallest }, (_, i) =>
  [1, 2, 5].map((digit) => Number(`${digit}e${smallest + i}`))).flat();
const INCREMENTS = increments(-16);
const NO_METRICS = ['rounds', 'seconds', 'accepted', 'missing', 'rejected', 'stray'];
// Starts the name of the column with the number of devices behind a site metric.
const REPORTERS = 'devices_behind_';

const SHARES = { min: { pad: 0.1, hard: 0 }, max: { pad: 0.1, hard: 1 } }; // no accuracy of 120 %

const darkness = matchMedia('(prefers-color-scheme: dark)');

/** The line of the run at this position in the table of methods. `colour` is a CSS variable. */
const lineStyle = (position) => ({
  colour: `--curve-${position % COLOUR_COUNT}`,
  dash: DASHES[position % DASHES.length],
  width: position ? 1.75 : 2.5,
});

/** A short piece of a line, which stands before its name. */
function lineSample({ colour, dash, width }) {
  const line = shape('line', { x2: 26, y1: 5, y2: 5, 'stroke-width': width + 1, 'stroke-dasharray': dash });
  line.style.stroke = `var(${colour})`;
  return shape('svg', { class: 'sample', 'aria-hidden': true }, line);
}

/** The ticks of an axis as text, with enough digits to distinguish them. */
function tickTexts(ticks, metric) {
  const [first, second] = ticks.filter(hasValue);
  const largest = Math.max(...ticks.map(Math.abs));
  const digits = hasValue(second)
    ? Math.ceil(Math.log10(largest / Math.abs(second - first))) + 1 : 3;
  const text = (tick) => (isShare(metric) ? percent(tick, 0) : number(tick, digits));
  return ticks.map((tick) => (hasValue(tick) ? text(tick) : null));
}

/** A plot of one selectable metric, with the names and the latest values of its curves below it. */
class Figure {
  /**
   * @param preferred the end of a metric's name
   * @param otherwise the place of another metric, if there is none with this name
   */
  constructor(preferred, otherwise) {
    this.preferred = preferred;
    this.otherwise = otherwise;
    this.choice = element('select', { ariaLabel: 'Metric' });
    this.choice.onchange = () => { this.preferred = this.choice.value; render(); };
    this.pointer = element('span');
    this.legend = element('ul', { className: 'legend' });
    this.place = element('div', { className: 'plot' });
    this.place.setAttribute('role', 'img');
    const caption = element('figcaption', {}, this.choice, this.pointer);
    this.root = element('figure', {}, caption, this.place, this.legend);
    this.look = '';
    new ResizeObserver(() => this.plot?.setSize(this.size())).observe(this.place);
  }

  size() {
    return { width: this.place.clientWidth, height: this.place.clientHeight };
  }

  /**
   * Draw the curves of some runs.
   *
   * @param drawn the {id, name, style} of each run
   * @param names of all metrics
   * @param axis a key of AXES
   */
  render(drawn, names, axis) {
    const ids = drawn.map((run) => run.id);
    this.metric = names.find((name) => name === this.preferred)
      ?? names.find((name) => name.endsWith(this.preferred)) ?? names[this.otherwise];
    this.tables = ids.map((id) => {
      const view = views.get(id);
      const curve = this.metric in view.site_curve ? view.site_curve : view.curve;
      return [(curve[axis] ?? []).map((x) => x / AXES[axis].unit), curve[this.metric] ?? []];
    });
    this.views = ids.map((id) => views.get(id));
    const { curve, experiment } = views.get(ids[0]) ?? {};
    // If the devices keep the training data, the server's loss is already that of its test samples.
    const isTrainingLoss = this.metric === 'loss' && experiment?.problem?.data !== 'devices';
    const heldOut = ids.length === 1 && isTrainingLoss && curve.held_out_loss;
    if (heldOut) this.tables.push([this.tables[0][0], heldOut]);
    this.lines = heldOut ? trainingAndHeldOut(drawn[0]) : drawn;
    this.root.hidden = !this.tables.some(([xs]) => xs.length);
    if (this.root.hidden) return;
    if ([...this.choice.options].map((option) => option.value).join() !== names.join()) {
      this.choice.replaceChildren(...names.map((name) => new Option(metricName(name), name)));
    }
    this.choice.value = this.metric;

    const smallest = Math.min(...this.tables.flatMap(([, ys]) => ys).filter(hasValue));
    const isLogarithmic = find('logarithmic').checked && !isShare(this.metric) && smallest > 0;
    const look = JSON.stringify([this.lines, this.metric, axis, isLogarithmic, darkness.matches]);
    const data = uPlot.join(this.tables);
    if (look === this.look) {
      this.plot.setData(data);
    } else {
      this.plot?.destroy();
      this.plot = new uPlot(this.options(axis, isLogarithmic), data, this.place);
      this.legend.replaceChildren(...this.lines.map((line, i) => this.legendEntry(line, i)));
      this.look = look;
    }
    this.read();
    this.place.ariaLabel = `${metricName(this.metric)} over ${AXES[axis].label}`;
  }

  /** The name and the value of curve i. Pointing at them fades the other curves. */
  legendEntry({ name, style }, i) {
    const value = element('output', { ariaLive: 'off' }); // it changes every second
    const entry = element('li', {}, lineSample(style), element('span', {}, name), value);
    entry.onpointerenter = () => this.plot.setSeries(i + 1, { focus: true });
    entry.onpointerleave = () => this.plot.setSeries(null, { focus: true });
    return entry;
  }

  options(axis, isLogarithmic) {
    const font = `12px ${FONT}`;
    const line = { stroke: theme('--line'), width: 1 };
    const lines = { stroke: theme('--soft'), font, labelFont: font, grid: line, ticks: line };
    const width = (texts) => 20 + 7 * Math.max(4, ...texts.map((text) => text?.length ?? 0));
    return {
      ...this.size(),
      padding: [8, 12, 0, 0],
      legend: { show: false },
      focus: { alpha: 0.15 },
      cursor: { sync: { key: 'runs' }, drag: { x: false }, y: false, points: { size: 7 } },
      scales: { x: { time: false }, y: isLogarithmic ? { distr: 3 } : { range: this.metric === SUCCESS ? [0, 1] : isShare(this.metric) ? SHARES : null } },
      axes: [
        {
          ...lines,
          label: AXES[axis].label,
          labelSize: 20,
          size: 30,
          ...(axis === 'rounds' && { incrs: increments(0) }),
        },
        {
          ...lines,
          incrs: INCREMENTS,
          size: (_, texts) => width(texts ?? []),
          values: (_, ticks) => tickTexts(ticks, this.metric),
        },
      ],
      series: [{}, ...this.lines.map(({ style }) => ({
        stroke: theme(style.colour),
        dash: style.dash.map((length) => length * devicePixelRatio),
        width: style.width,
      }))],
      hooks: { setCursor: [() => this.read()] },
    };
  }

  /** The devices that the value of run i at x covers; empty unless it is a site metric. */
  coverage(i, x) {
    const { site_curve: curve = {}, status } = this.views[i] ?? {};
    const counts = curve[`${REPORTERS}${this.metric}`];
    const latest = status?.coverage[this.metric];
    if (!counts) return '';
    const [xs] = this.tables[i];
    const row = counts.findLastIndex((value, k) => hasValue(value) && xs[k] <= x);
    if (row < 0) return '';
    if (!latest) return ` (${plural(counts[row], 'device')})`;

    const total = Math.max(latest.of, counts[row]);
    const devices = `${count(counts[row])} of ${plural(total, 'device')}`;
    const isLatest = row === counts.length - 1 && counts[row] === latest.sites;
    const hasShare = isLatest && latest.sites < latest.of && hasValue(latest.samples);
    const noun = latest.without_count ? 'known samples' : 'samples';
    return ` (${devices}${hasShare ? ` with ${percent(latest.samples, 0)} of the ${noun}` : ''})`;
  }

  /** Write the values under the pointer, or otherwise the latest ones. */
  read() {
    const index = this.plot?.cursor.idx;
    const isPointed = hasValue(index);
    const values = this.tables.map(([, ys], i) => {
      if (!isPointed) return ys.at(-1);
      // Runs are not measured at the same x: take the value before it.
      return this.plot.data[i + 1].slice(0, index + 1).findLast((y) => y !== undefined);
    });
    const x = isPointed ? this.plot.data[0][index] : Infinity;
    this.legend.querySelectorAll('output').forEach((output, i) => {
      write(output, `${metricText(this.metric, values[i])}${this.coverage(i, x)}`);
    });
    write(this.pointer, isPointed ? `at ${number(x)}` : '');
  }
}

/** The two lines of a run's losses, which share its colour. */
function trainingAndHeldOut({ id, name, style }) {
  return [
    { id, name: `${name}, training`, style },
    { id, name: `${name}, held-out`, style: { ...lineStyle(1), colour: style.colour } },
  ];
}

const SUCCESS = 'attack_success_rate';
const figures = [new Figure('loss', 0), new Figure('accuracy', 1), new Figure(SUCCESS, 2)];
find('figures').append(...figures.map((figure) => figure.root));

/** Draw the curves of these runs, starting with the selected one. */
function renderCurves(drawn) {
  const { curve, site_curve: reported } = views.get(drawn[0].id);
  const names = Object.keys({ ...curve, ...reported }).filter((name) =>
    name.startsWith('site_')
    || (!NO_METRICS.includes(name) && !name.endsWith('_bytes') && !name.startsWith(REPORTERS)));
  names.sort((one, other) => (one === 'update_norm') - (other === 'update_norm'));
  const axis = document.querySelector('[name=axis]:checked').value;
  figures[0].render(drawn, names, axis);
  figures[1].render(names.length > 2 ? drawn : [], names, axis); // besides the size of updates
  figures[2].render(names.includes(SUCCESS) ? drawn : [], names, axis);
}

for (const input of document.querySelectorAll('[name=axis], #logarithmic')) {
  input.onchange = () => render();
}
darkness.onchange = () => render();
