"""Write the model that the server starts from."""

from classifier import build_model

import comlad

comlad.save_initial(build_model(), "initial.safetensors")
