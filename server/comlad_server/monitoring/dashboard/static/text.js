'use strict';
// Number formatting and DOM helpers.

const FONT = 'system-ui, "Noto Sans", sans-serif'; // on canvases

const find = (id) => document.getElementById(id);
const theme = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
const hasValue = (value) => value !== null && value !== undefined;

const formats = new Map();

function format(value, options) {
  const key = JSON.stringify(options);
  if (!formats.has(key)) formats.set(key, new Intl.NumberFormat('en', options));
  return formats.get(key).format(value);
}

function number(value, digits = 4) {
  if (!hasValue(value)) return '–';
  const size = Math.abs(value);
  if (size && (size < 1e-3 || size >= 1e6)) {
    return value.toExponential(digits - 1).replace('e+', 'e');
  }
  return format(value, { maximumSignificantDigits: digits });
}

const count = (value) => format(value, {});
const percent = (value, digits = 1) => format(
  value, { style: 'percent', minimumFractionDigits: digits, maximumFractionDigits: 1 });
const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? '' : 's'}`;

function bytes(value) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  const power = Math.min(Math.floor(Math.log10(Math.max(value, 1)) / 3), units.length - 1);
  return `${number(value / 1000 ** power, 3)} ${units[power]}`;
}

const milliseconds = (seconds) =>
  (hasValue(seconds) ? `${number(seconds * 1000, 3)} ms` : '–');

function duration(seconds) {
  if (seconds < 60) return `${number(seconds, 3)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${Math.floor(seconds % 60)} s`;
  return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
}

const isShare = (metric) => /(accuracy|success_rate)$/.test(metric);
const metricText = (name, value) =>
  (isShare(name) && hasValue(value) ? percent(value) : number(value));
const metricName = (name) => name[0].toUpperCase() + name.slice(1).replaceAll('_', ' ');

function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

function shape(tag, attributes, ...children) {
  const made = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

/** Set the text only if it has changed, which preserves the user's selection. */
function write(where, text) {
  if (where.textContent !== text) where.textContent = text;
}
