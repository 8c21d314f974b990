"""The fields of a Round message that carry the model."""

from comlad.v1 import training_pb2 as pb

# The field number of the model, by dtype.
MODEL_FIELDS = {
    "float16": pb.Round.MODEL_FLOAT16_FIELD_NUMBER,
    "float32": pb.Round.MODEL_FLOAT32_FIELD_NUMBER,
    "float64": pb.Round.MODEL_FLOAT64_FIELD_NUMBER,
}
