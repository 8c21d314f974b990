'use strict';
// The run's traffic, compared with uncompressed float32. The server computes all ratios.

/** A saving as the tables of studies print it, and the same ratio as a percentage. */
const savingText = (saving) => `${saving.toFixed(1)}×`;
const shareText = (saving) => `${number(100 / saving, 3)}% of float32`;

function renderTraffic({ traffic }) {
  find('traffic').hidden = !traffic?.saving;
  if (!traffic?.saving) return;

  const { up, down, float32, setup, float32_setup: float32Setup, saving, saving_with_setup: withSetup } = traffic;
  const hasSetup = hasValue(setup);
  write(find('saving'), savingText(saving));
  write(find('saving-share'), shareText(saving));
  write(find('setup-saving'), hasSetup ? savingText(withSetup) : '–');
  write(find('setup-share'), hasSetup ? shareText(withSetup) : 'setup not measured');

  const longest = Math.max(up + down + (setup ?? 0), float32 + (float32Setup ?? 0));
  fillBar(find('run-bar'), [up, down, setup ?? 0], longest);
  fillBar(find('float32-bar'), [float32 / 2, float32 / 2, float32Setup ?? 0], longest);
  write(find('up-key'), `payload up ${bytes(up)}`);
  write(find('down-key'), `payload down ${bytes(down)}`);
  write(find('setup-key'), hasSetup ? `setup ${bytes(setup)} (${traffic.setup_layer})` : '');
  find('setup-key').hidden = !hasSetup;
  write(find('traffic-note'), trafficNote(traffic));
}

/** Size the parts of a bar for the uplink, the downlink and the setup, and write their sum. */
function fillBar(row, sizes, longest) {
  row.querySelectorAll('i').forEach((part, i) => {
    part.style.width = `${(100 * sizes[i]) / longest}%`;
  });
  write(row.lastElementChild, bytes(sizes.reduce((sum, size) => sum + size)));
}

/** The bytes that the bars leave out, and any cause of a saving other than compression. */
function trafficNote(traffic) {
  const { parameters, overhead, layer, setup, has_shared_downloads: isShared, has_tunnel: hasTunnel } = traffic;
  const protocols = layer === 'tcp' ? 'message and TCP' : 'message';
  return [
    `The baseline sends ${plural(parameters, 'parameter')} each way, per device and round.`,
    'The bars show all rounds of the median device, without configured attackers.',
    hasValue(setup) && (layer === 'tcp'
      ? 'Setup is the one-time traffic, such as the dataset and the first model.'
      : 'Setup is only the first model: handshakes and data were not measured.'),
    `The bars omit ${bytes(overhead)} of ${protocols} overhead.`,
    traffic.includes_setup && 'The run is too short to separate the first model from the rounds.',
    hasTunnel && 'The TCP bytes omit the overhead of SSH tunnels.',
    isShared && 'Devices in one process share a download, so each is estimated to get an equal part.',
  ].filter(Boolean).join(' ');
}
