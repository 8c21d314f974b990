"""Write the model that the server starts from."""

from train import Classifier

import comlad

comlad.save_initial(Classifier(), "initial.safetensors")
