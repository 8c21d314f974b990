"""Write the model that the server starts from."""

from train import model

import comlad

comlad.save_initial(model, "initial.safetensors")
