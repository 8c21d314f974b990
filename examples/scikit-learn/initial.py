"""Write the model that the server starts from."""

from train import build_model, weights

import comlad

comlad.save_initial(weights(build_model()), "initial.safetensors")
