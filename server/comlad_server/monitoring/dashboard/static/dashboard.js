'use strict';
// Shows the runs embedded in the document, or otherwise follows those of the server. Untrusted
// text is only ever inserted as text, never as HTML.

const inlined = JSON.parse(find('views').textContent);
const views = new Map(); // by run id; see comlad_server.monitoring.dashboard.contents
let runs = []; // {id, name, state, closed, rounds} of all runs, the newest first
let shown; // the id of the selected run
const compared = new Set(); // ids of the runs that are compared with it
const offered = new Set(); // ids of its baselines that have been added to `compared` once
const known = new Set(); // ids of all runs when the selection last changed
let events; // the event stream of the selected run
let isWaiting = false; // for the browser to draw

function render() {
  if (isWaiting) return;
  isWaiting = true;
  // In a hidden tab this is deferred until the tab is visible again.
  requestAnimationFrame(() => {
    isWaiting = false;
    const view = views.get(shown);
    if (!view) return;
    const rows = tableRows(view);
    compareBaselines(rows);
    const drawn = drawnRuns(rows);
    find('content').hidden = false;
    renderRun(view);
    renderCurves(drawn);
    renderTraffic(view);
    renderCoding(view);
    renderBaselines(view, drawn);
    renderChoice();
    renderOthers(rows);
    renderDevices(view);
  });
}

/** The labels in a run's table of methods by run id, in the table's order. */
function tableRows({ id, comparison }) {
  return new Map(comparison?.rows.map((row) => [idOfRow(id, row), row.label]));
}

/** Draw each baseline that is among the runs, until the user hides it. */
function compareBaselines(rows) {
  for (const { id } of runs) {
    if (id === shown || !rows.has(id) || offered.has(id)) continue;
    offered.add(id);
    compare(id, true).catch(complain);
  }
}

/** The {id, name, style} of each curve: first those of the table's rows, and then the others. */
function drawnRuns(rows) {
  const ids = [...new Set([shown, ...rows.keys(), ...compared])];
  return ids.flatMap((id, position) => {
    const isDrawn = id === shown || compared.has(id);
    return isDrawn ? [{ id, name: nameOf(id, rows), style: lineStyle(position) }] : [];
  });
}

/** A run's label in the table, or otherwise its name. The id tells runs of the same name apart. */
function nameOf(id, rows) {
  if (rows.has(id)) return rows.get(id);
  const name = runs.find((run) => run.id === id)?.name ?? id;
  const isRepeated = runs.some((run) => run.name === name && run.id !== id);
  return isRepeated ? `${name} (${id})` : name;
}

/** The run selector. */
function renderChoice() {
  const choice = find('run');
  find('run-choice').hidden = runs.length < 2;
  if (!hasSameIds([...choice.options].map((option) => option.value), runs)) {
    choice.replaceChildren(...runs.map((run) => new Option(run.name, run.id)));
  }
  choice.value = shown;
}

/** The differences that make a run hard to compare with the selected one. */
function differences(id) {
  const [own, other] = [shown, id].map((each) => views.get(each).experiment);
  const keys = Object.keys({ ...own.problem, ...other.problem }).filter((key) =>
    JSON.stringify(own.problem[key]) !== JSON.stringify(other.problem[key]));
  if (views.get(shown).seed_digest !== views.get(id).seed_digest) keys.push('seed');
  return keys.length ? [`other ${keys.includes('kind') ? 'problem' : keys.join(', ')}`] : [];
}

/** The list of other runs, which starts with those of the table. */
function renderOthers(rows) {
  const byId = new Map(runs.map((run) => [run.id, run]));
  const ids = [...new Set([...rows.keys(), ...byId.keys()])];
  const others = ids.filter((id) => id !== shown && byId.has(id)).map((id) => byId.get(id));
  const list = find('other-runs');
  find('others').hidden = !others.length;
  if (!hasSameIds([...list.children].map((label) => label.dataset.id), others)) {
    list.replaceChildren(...others.map(({ id }) => {
      const box = element('input', { type: 'checkbox' });
      box.onchange = () => compare(id, box.checked).catch(complain);
      const label = element('label', {}, box, element('span'), element('small'));
      label.dataset.id = id;
      return label;
    }));
  }
  others.forEach(({ id, state, closed }, i) => {
    const [box, title, note] = list.children[i].children;
    const notes = [isOver(state) ? `${count(closed)} rounds` : state];
    if (compared.has(id)) notes.push(...differences(id));
    box.checked = compared.has(id);
    write(title, nameOf(id, rows));
    write(note, notes.join(', '));
  });
}

const hasSameIds = (ids, entries) => ids.join('\n') === entries.map((run) => run.id).join('\n');

function notify(text) {
  write(find('notice'), text);
  find('notice').hidden = !text;
}

const complain = (error) => notify(`Cannot read the run: ${error.message}`);

async function ask(path) {
  const answer = await fetch(path);
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

/** Store a view, replacing the latest distances and reply times by their means. */
function keep(id, view) {
  for (const device of view.status.devices) {
    for (const name of ['distance', 'seconds']) device[name] = view.replies[name]?.[device.device];
  }
  views.set(id, view);
}

async function compare(id, isCompared) {
  if (isCompared) {
    if (!inlined) keep(id, await ask(`runs/${encodeURIComponent(id)}`));
    compared.add(id);
  } else {
    compared.delete(id);
  }
  render();
}

/** Show a run and follow it. */
function show(id) {
  compared.delete(id);
  offered.clear();
  shown = id;
  if (inlined) return;
  events?.close();
  events = new EventSource(`events?run=${encodeURIComponent(id)}`);
  events.onmessage = (event) => {
    notify('');
    keep(id, JSON.parse(event.data));
    render();
  };
  // The browser reconnects automatically, unless the server answered with an error.
  events.onerror = () => {
    notify(isOver(views.get(id)?.status.state)
      ? 'The server has exited. This is the final state of the run.'
      : 'The server is not responding. Showing the last known state and retrying.');
    // An EventSource does not report the reason.
    if (!views.has(id)) ask(`runs/${encodeURIComponent(id)}`).catch(complain);
  };
}

/**
 * Show the run named in the URL, or otherwise the newest. If new runs start after it ends, as in
 * `comlad demo`, switch to the newest and keep the earlier curves.
 */
async function refresh() {
  if (!inlined) runs = await ask('runs');
  if (!runs.length) {
    notify('No runs yet.');
    return;
  }
  const chosen = runs.find((run) => run.id === decodeURIComponent(location.hash.slice(1)));
  const [next, ...others] = runs.filter((run) => !known.has(run.id));
  const isOutdated = ({ id, closed }) =>
    compared.has(id) && views.get(id).status.closed_rounds !== closed;
  const outdated = runs.filter(isOutdated).map((run) => run.id);
  const isAtEnd = shown === undefined || isOver(views.get(shown)?.status.state);
  if (chosen ? chosen.id !== shown : next && isAtEnd) {
    if (!chosen && shown !== undefined) outdated.push(shown, ...others.map((run) => run.id));
    runs.forEach((run) => known.add(run.id));
    show((chosen ?? next).id);
  }
  for (const id of outdated) compare(id, true).catch(complain);
  render();
}

find('run').onchange = () => { location.hash = encodeURIComponent(find('run').value); };
addEventListener('hashchange', () => refresh().catch(complain));
addEventListener('resize', render);

if (inlined) {
  for (const view of inlined) {
    const { id, experiment: { name }, status: { state, closed_rounds: closed } } = view;
    runs.push({ id, name, state, closed });
    keep(id, view);
    compared.add(id);
  }
  notify('');
} else {
  let seconds = 0;
  setInterval(() => {
    seconds += 1;
    if (events?.readyState === EventSource.CLOSED) show(shown);
    // The next run of a study begins as soon as one is over.
    if (isOver(views.get(shown)?.status.state) || seconds % 5 === 0) refresh().catch(() => {});
  }, 1000);
}
refresh().catch(complain);
