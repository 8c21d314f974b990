"""Compare the attack that a process states in Join with the attack of the server's experiment.

The claim is untrusted. It is never loaded as an attack, and only its quoted values are shown.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from comlad.algorithms.attacks import Attack
from comlad.experiment.attack_settings import attack_settings, comparable_value
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.plugins.reuse import is_plugin
from comlad.problems import Objective, Trigger
from comlad.rounds.attacker import default_target
from comlad.system.printable import printable
from comlad_server.records.joins import AttackMismatch

_Texts = dict[str, str]  # the JSON text of each setting, by name

_KIND = "attack.kind"
# A stated name that the server does not know is shown only if it cannot pose as a sentence.
_ATTACK_KEY = re.compile(r"attack\.[\w.\[\]-]{1,80}", re.ASCII)
_MAX_SHOWN_LENGTH = 70


class ExpectedAttack:
    """The attack that the results of a run describe.

    Args:
        experiment: The server's experiment. If it has no attack, or an external one, every claim
            matches.
        objective: The server's objective, whose samples determine the defaults of a trigger.
    """

    def __init__(self, experiment: Experiment, objective: Objective) -> None:
        self._notations: list[_Texts] = []  # the experiment's own comes first
        self._defaults: dict[str, set[str]] = {}  # the texts that mean the same as an unset key
        attack = experiment.attack
        if attack is None or isinstance(attack, ExternalAttack):
            return

        for notation in _notations_of(attack):
            settings = attack_settings(notation, experiment.attack_options, experiment)
            self._notations.append(_as_texts(settings))

        # An attacker cannot fill in these defaults, because it joins before it knows the run.
        defaults: dict[str, list[Any]] = {"attack.replaces": [default_target(experiment.estimator)]}
        if isinstance(getattr(attack, "trigger", None), Trigger):
            for key, values in Trigger.default_values(objective).items():
                defaults[f"attack.trigger.{key}"] = values
        for name, values in defaults.items():
            self._defaults[name] = {_as_text(comparable_value(value)) for value in values}

    def mismatches(self, claim: str) -> list[AttackMismatch]:
        """The settings in which `Join.attack` differs; none if it is empty or malformed."""
        stated = _parse_claim(claim)
        if not self._notations or _KIND not in stated:
            return []
        same_kind = (each for each in self._notations if each[_KIND] == stated[_KIND])
        expected = next(same_kind, self._notations[0])

        names = {name for name in expected if name in stated or name.startswith("attack.")}
        names.update(filter(_ATTACK_KEY.fullmatch, stated))
        differing = [
            name
            for name in sorted(names)
            if not self._are_equal(name, stated.get(name), expected.get(name))
        ]
        return [
            AttackMismatch(name, device=_shown(stated.get(name)), server=_shown(expected.get(name)))
            for name in _without_parameters_of_different_kinds(differing)
        ]

    def _are_equal(self, name: str, stated: str | None, expected: str | None) -> bool:
        defaults = {None, *self._defaults.get(name, ())}
        return stated == expected or {stated, expected} <= defaults


def _notations_of(attack: Attack) -> list[Attack]:
    """The attack, and the same attack under a different kind, if there is one."""
    synonym = None if is_plugin(attack) else getattr(attack, "synonym", None)
    return [attack] if synonym is None else [attack, synonym]


def _parse_claim(claim: str) -> _Texts:
    try:
        settings = json.loads(claim)
        return _as_texts(settings) if isinstance(settings, dict) else {}
    except ValueError, RecursionError:
        return {}


def _without_parameters_of_different_kinds(names: list[str]) -> list[str]:
    """If a component has a different kind, keep only that difference of the component."""
    kinds = sorted((name for name in names if name.endswith(".kind")), key=len)
    for kind in kinds:
        if kind in names and kind.startswith("attack."):
            prefix = kind.removesuffix("kind")
            names = [name for name in names if name == kind or prefix not in name]
    return names


def _as_texts(settings: Mapping[str, Any]) -> _Texts:
    return {name: _as_text(value) for name, value in settings.items()}


def _as_text(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _shown(text: str | None) -> str:
    return "unset" if text in (None, "null") else printable(text or "", _MAX_SHOWN_LENGTH)
