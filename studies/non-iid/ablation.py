"""Validated weights without their veto, as in comlad 0.3.0."""

from dataclasses import dataclass

from comlad.algorithms.aggregation._validated import ValidatedWeights


@dataclass(frozen=True)
class WithoutVeto(ValidatedWeights):
    capabilities = ValidatedWeights.capabilities

    def _vetoes(self, scores, benefits, context):
        return iter(())
