"""Write the initial model for a server that you start by hand. `comlad run` does not need it."""

from train import build_model, weights

import comlad

comlad.save_initial(weights(build_model()), "initial.safetensors")
