'use strict';
// The features that this device supports. It must refuse all others: the server cannot tell that a
// well-formed update was computed in the wrong way.

const { COMPRESSORS, FLOAT_TYPES } = require('./compression');
const { PROBLEMS } = require('./training');

function checkWelcome(welcome) {
  const { problem, coding, estimator, compressors } = welcome;
  const [compressor] = compressors;
  const { weights, class_weights: classWeights } = JSON.parse(problem.parameters);
  const { dtype = 'float32', chunk, parts = 1 } = JSON.parse(compressor.parameters);

  refuseUnsupported({
    [`problem ${problem.kind}`]: Object.hasOwn(PROBLEMS, problem.kind),
    'sample weights': weights !== 'samples',
    'class weights': !classWeights,
    [`coding ${coding.kind}`]: coding.kind === 'cyclic',
    [`estimator ${estimator.kind}`]: estimator.kind === 'plain',
    [`compressor ${compressor.kind}`]: Object.hasOwn(COMPRESSORS, compressor.kind),
    [`dtype ${dtype}`]: Object.hasOwn(FLOAT_TYPES, dtype),
    'compression in chunks': !chunk,
    'compression in parts': parts === 1,
    'a chain of compressors': compressors.length === 1,
    minibatches: welcome.batch === 0,
    'a local optimizer': !welcome.local_steps?.optimizer,
    overlap: !welcome.overlap,
    audits: !welcome.audited,
  });
}

function checkRound(round) {
  refuseUnsupported({
    'a model in float16': round.model !== 'model_float16',
    'changes of the model (downlink.delta)': round.model !== 'model_change',
  });
}

// `features` maps the name of each feature to false if the run needs it, but this device lacks it.
function refuseUnsupported(features) {
  const missing = Object.keys(features).filter((name) => !features[name]);
  if (missing.length) throw new Error(`not supported: ${missing.join(', ')}`);
}

module.exports = { checkRound, checkWelcome };
