'use strict';
// Metrics of one or several runs over rounds, bytes or seconds.

// A colour-blind-safe palette for light and dark backgrounds; dashes and letters help as well.
const COLOURS = {
  light: ['#0068a8', '#b8420a', '#00704f', '#a03a78', '#7a5c00', '#566170'],
  dark: ['#5cb8f0', '#ff9a5c', '#4fcf9f', '#f08cc4', '#e3c64a', '#b5bec8'],
};
const DASHES = [[], [9, 4], [3, 3], [12, 3, 3, 3], [6, 2], [1, 3]];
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
const colour = (i) => COLOURS[darkness.matches ? 'dark' : 'light'][i % 6];
const letter = (i) => String.fromCodePoint(65 + (i % 26));

/** The ticks of an axis as text, with enough digits to distinguish them. */
function tickTexts(ticks, metric) {
  const [first, second] = ticks.filter(hasValue);
  const largest = Math.max(...ticks.map(Math.abs));
  const digits = hasValue(second)
    ? Math.ceil(Math.log10(largest / Math.abs(second - first))) + 1 : 3;
  const text = (tick) => (isShare(metric) ? percent(tick, 0) : number(tick, digits));
  return ticks.map((tick) => (hasValue(tick) ? text(tick) : null));
}

/** A plot of one selectable metric, with the latest values above it. */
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
    this.reading = element('output', { ariaLive: 'off' }); // it changes every second
    this.place = element('div', { className: 'plot' });
    this.place.setAttribute('role', 'img');
    const caption = element('figcaption', {}, this.choice, this.reading);
    this.root = element('figure', {}, caption, this.place);
    this.look = '';
    new ResizeObserver(() => this.plot?.setSize(this.size())).observe(this.place);
  }

  size() {
    return { width: this.place.clientWidth, height: this.place.clientHeight };
  }

  /**
   * Draw the curves of some runs.
   *
   * @param ids of the runs
   * @param names of all metrics
   * @param axis a key of AXES
   */
  render(ids, names, axis) {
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
    this.labels = heldOut ? ['training', 'held-out (dashed)'] : ids.map((_, i) => letter(i));
    this.root.hidden = !this.tables.some(([xs]) => xs.length);
    if (this.root.hidden) return;
    if ([...this.choice.options].map((option) => option.value).join() !== names.join()) {
      this.choice.replaceChildren(...names.map((name) => new Option(metricName(name), name)));
    }
    this.choice.value = this.metric;

    const smallest = Math.min(...this.tables.flatMap(([, ys]) => ys).filter(hasValue));
    const isLogarithmic = find('logarithmic').checked && !isShare(this.metric) && smallest > 0;
    const look = JSON.stringify([ids, this.labels, this.metric, axis, isLogarithmic, darkness.matches]);
    const data = uPlot.join(this.tables);
    if (look === this.look) {
      this.plot.setData(data);
    } else {
      this.plot?.destroy();
      this.plot = new uPlot(this.options(ids.length, axis, isLogarithmic), data, this.place);
      this.look = look;
    }
    this.read();
    const axes = `${metricName(this.metric)} over ${AXES[axis].label}`;
    this.place.ariaLabel = `${axes}: ${this.reading.textContent}`;
  }

  options(runs, axis, isLogarithmic) {
    const font = `12px ${FONT}`;
    const line = { stroke: theme('--line'), width: 1 };
    const lines = { stroke: theme('--soft'), font, labelFont: font, grid: line, ticks: line };
    const width = (texts) => 20 + 7 * Math.max(4, ...texts.map((text) => text?.length ?? 0));
    return {
      ...this.size(),
      padding: [8, runs > 1 ? 22 : 10, 0, 0],
      legend: { show: false },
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
      series: [{}, ...this.tables.map((_, i) => ({
        stroke: colour(i),
        dash: DASHES[i % 6].map((length) => length * devicePixelRatio),
        width: i ? 1.5 : 2.5,
      }))],
      hooks: {
        draw: [(plot) => runs > 1 && this.writeLetters(plot)],
        setCursor: [() => this.read()],
      },
    };
  }

  /** Write the letter of each run at the end of its line, stacked where lines overlap. */
  writeLetters(plot) {
    const pixel = devicePixelRatio;
    const labels = this.tables.flatMap(([xs, ys], i) => {
      const last = ys.findLastIndex(hasValue);
      if (last < 0) return [];
      return [{ i, x: plot.valToPos(xs[last], 'x', true), y: plot.valToPos(ys[last], 'y', true) }];
    }).sort((one, other) => one.y - other.y);
    labels.forEach((label, k) => {
      if (k) label.y = Math.max(label.y, labels[k - 1].y + 13 * pixel);
    });
    const excess = (labels.at(-1)?.y ?? 0) - (plot.bbox.top + plot.bbox.height);

    const context = plot.ctx;
    context.save();
    context.font = `bold ${12 * pixel}px ${FONT}`;
    context.textBaseline = 'middle';
    context.textAlign = 'left';
    for (const { i, x, y } of labels) {
      context.fillStyle = colour(i);
      context.fillText(letter(i), x + 5 * pixel, y - Math.max(excess, 0));
    }
    context.restore();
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
    const texts = values.map((value, i) => {
      const label = values.length > 1 ? `${this.labels[i]} ` : '';
      return `${label}${metricText(this.metric, value)}${this.coverage(i, x)}`;
    });
    if (isPointed) texts.push(`at ${number(this.plot.data[0][index])}`);
    write(this.reading, texts.join('   '));
  }
}

const SUCCESS = 'attack_success_rate';
const figures = [new Figure('loss', 0), new Figure('accuracy', 1), new Figure(SUCCESS, 2)];
find('figures').append(...figures.map((figure) => figure.root));

/** Draw the curves of these runs, starting with the selected one. */
function renderCurves(ids) {
  const { curve, site_curve: reported } = views.get(ids[0]);
  const names = Object.keys({ ...curve, ...reported }).filter((name) =>
    name.startsWith('site_')
    || (!NO_METRICS.includes(name) && !name.endsWith('_bytes') && !name.startsWith(REPORTERS)));
  names.sort((one, other) => (one === 'update_norm') - (other === 'update_norm'));
  const axis = document.querySelector('[name=axis]:checked').value;
  figures[0].render(ids, names, axis);
  figures[1].render(names.length > 2 ? ids : [], names, axis); // besides the size of updates
  figures[2].render(names.includes(SUCCESS) ? ids : [], names, axis);
}

for (const input of document.querySelectorAll('[name=axis], #logarithmic')) {
  input.onchange = () => render();
}
darkness.onchange = () => render();
