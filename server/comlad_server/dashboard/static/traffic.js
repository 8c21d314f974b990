'use strict';
// The run's traffic, compared with uncompressed float32. The server computes all ratios.

/** A saving as the tables of studies print it, and the same ratio as a percentage. */
const savingText = (saving) => `${saving.toFixed(1)}×`;
const shareText = (saving) => `${number(100 / saving, 3)}% of float32`;

function renderTraffic({ traffic }) {
  find('traffic').hidden = !traffic?.saving;
  if (!traffic?.saving) return;

  const { up, down, float32, setup, saving, saving_with_setup: withSetup } = traffic;
  const hasSetup = hasValue(setup);
  write(find('saving'), savingText(saving));
  write(find('saving-share'), shareText(saving));
  write(find('setup-saving'), hasSetup ? savingText(withSetup) : '–');
  write(find('setup-share'), hasSetup ? shareText(withSetup) : 'setup not measured');

  const longest = Math.max(up + down, float32) + (setup ?? 0);
  fillBar(find('run-bar'), [up, down, setup ?? 0], longest);
  fillBar(find('float32-bar'), [float32 / 2, float32 / 2, setup ?? 0], longest);
  write(find('up-key'), `payload up ${bytes(up)}`);
  write(find('down-key'), `payload down ${bytes(down)}`);
  write(find('setup-key'), hasSetup ? `setup ${bytes(setup)}` : '');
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
function trafficNote({ parameters, overhead, layer, setup, has_shared_downloads: isShared, has_tunnel: hasTunnel }) {
  const protocols = layer === 'tcp' ? 'message and TCP' : 'message';
  return [
    `The baseline sends ${plural(parameters, 'parameter')} each way, per device and round.`,
    'Both bars count only accepted updates, at the size of an honest one.',
    hasValue(setup) && 'Setup is the TCP traffic outside of rounds, such as the dataset.',
    `The bars omit ${bytes(overhead)} of ${protocols} overhead.`,
    hasTunnel && 'The TCP bytes omit the overhead of SSH tunnels.',
    isShared && 'Devices in one process share a download, which also lowers the traffic.',
  ].filter(Boolean).join(' ');
}
