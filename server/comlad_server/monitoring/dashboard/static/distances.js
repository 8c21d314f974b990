'use strict';
// A dot for each device at its distance from the aggregate, stacked where distances are equal.

const DOT_SIZES = [24, 20, 16, 12, 9, 7, 5, 4, 3, 2];
const AXIS_HEIGHT = 22;

/** The end of the axis; an extreme outlier would otherwise hide all other differences. */
function farthest(devices) {
  const distances = devices.map((device) => device.distance).filter(Number.isFinite);
  distances.sort((one, other) => one - other);
  const middle = distances[distances.length >> 1] ?? 0;
  return Math.min(distances.at(-1) ?? 0, middle * 6 || Infinity);
}

/** Group the devices by the horizontal position of their dot. */
function pileUp(devices, limit, size, width) {
  const places = Math.floor((width - size) / size);
  const piles = new Map();
  for (const { device, distance } of devices) {
    if (!Number.isFinite(distance)) continue;
    const place = Math.round((Math.min(distance, limit) / limit) * places);
    if (!piles.has(place)) piles.set(place, []);
    piles.get(place).push(device);
  }
  return piles;
}

function drawDistances(devices, marked, limit) {
  const canvas = find('strip');
  const [width, height] = [canvas.clientWidth, canvas.clientHeight];
  canvas.width = width * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const context = canvas.getContext('2d');
  context.scale(devicePixelRatio, devicePixelRatio);

  const base = height - AXIS_HEIGHT;
  const fits = (size) => [...pileUp(devices, limit, size, width).values()]
    .every((pile) => pile.length * size <= base);
  const size = DOT_SIZES.find(fits) ?? DOT_SIZES.at(-1);
  const hasIds = size >= 16 && devices.length <= 100;
  context.font = `${size > 20 ? 12 : 10}px ${FONT}`;
  context.textAlign = 'center';
  context.textBaseline = 'middle';
  for (const [place, pile] of pileUp(devices, limit, size, width)) {
    pile.sort((one, other) => marked.has(one) - marked.has(other)).forEach((device, i) => {
      const [x, y] = [(place + 0.5) * size, base - (i + 0.5) * size];
      drawDot(context, x, y, size / 2 - (size > 5 ? 1 : 0.25), marked.has(device));
      if (hasIds) {
        context.fillStyle = theme('--paper');
        context.fillText(device, x, y + 0.5);
      }
    });
  }

  context.fillStyle = theme('--line');
  context.fillRect(0, base, width, 1);
  context.fillStyle = theme('--soft');
  context.font = `12px ${FONT}`;
  context.textBaseline = 'alphabetic';
  context.textAlign = 'left';
  context.fillText('0: the aggregate', 0, height - 5);
  context.textAlign = 'right';
  const isCut = devices.some((device) => device.distance > limit);
  context.fillText(`${number(limit, 3)}${isCut ? ' or farther' : ''}`, width, height - 5);
  canvas.ariaLabel = `Distances of ${plural(devices.length, 'device')}, also in the table`;
}

/** A diamond for a Byzantine device, otherwise a disc. */
function drawDot(context, x, y, radius, isByzantine) {
  context.fillStyle = theme(isByzantine ? '--byzantine' : '--honest');
  context.beginPath();
  if (isByzantine) {
    context.moveTo(x, y - radius);
    context.lineTo(x + radius, y);
    context.lineTo(x, y + radius);
    context.lineTo(x - radius, y);
  } else {
    context.arc(x, y, radius, 0, 2 * Math.PI);
  }
  context.fill();
}
