"""Code learns what a component can do from its `capabilities`, and never by reflection."""

import re
from pathlib import Path

import pytest

from comlad.algorithms.attacks import AttackCapabilities

ROOT = Path(__file__).parents[2]
# The packages that call the components of a round.
CALLERS = [
    "common/comlad/algorithms",
    "common/comlad/experiment",
    "common/comlad/rounds",
    "server/comlad_server/audit",
    "server/comlad_server/rounds",
    "server/comlad_server/setup",
    "server/comlad_server/stages",
]
PROGRAMS = ["common", "server", "device", "deploy", "lab/comlad_lab"]

PROBE = re.compile(r'\b(?:has|get)attr\(\s*[^,]+,\s*"(\w+)"')
CLASS_INSPECTION = re.compile(
    r"__mro__|__bases__|__module__|__dict__|\bissubclass\(|\bdir\(|\bvars\(type\("
    r"|(?:\btype\([^()]*(?:\([^()]*\))?[^()]*\)|__class__)(?:\.\w+)? (?:is|in|not in|==|!=) "
)
# Parameters that only some components have.
PARAMETERS = {
    *("aggregator", "all_cores", "beta1", "class_weights", "data_seed", "device", "dtype"),
    *("momentum", "split_among", "trigger", "trusted", "unit_rows"),
}
# Optional members of problems and objectives, which describe their data and select no fast path.
PROBLEM_MEMBERS = {
    *("base", "draws_randomly", "has_half_precision", "label_of", "load"),
    *("regularizer_gradient", "resolve_paths", "scales", "sizes"),
}
# `SupportsMask` is part of the wire format, and `isinstance` would be too slow for every reply.
ALLOWED_PROBES = PARAMETERS | PROBLEM_MEMBERS | {"mask_scope"}
ALLOWED_INSPECTIONS = [
    "type(self) is LocalUpdate",  # a stage, which no plug-in can replace
    "type(aggregator) is RoundAggregator",  # likewise
    "type(problem).split_into is not SampleData.split_into",  # it only suppresses a warning
]


def sources(folders: list[str]) -> dict[str, str]:
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    assert paths
    return {str(path.relative_to(ROOT)): path.read_text("utf-8") for path in paths}


def reflection_in(source: str) -> list[str]:
    for allowed in ALLOWED_INSPECTIONS:
        source = source.replace(allowed, "")
    probes = [name for name in PROBE.findall(source) if name not in ALLOWED_PROBES]
    return probes + CLASS_INSPECTION.findall(source)


def test_the_callers_of_components_use_no_reflection() -> None:
    found = {path: reflection_in(source) for path, source in sources(CALLERS).items()}

    assert {path: uses for path, uses in found.items() if uses} == {}


def test_no_program_probes_an_attack() -> None:
    names = "|".join(vars(AttackCapabilities()))
    probe = re.compile(rf'attr\([^,]+, "(?:{names})"|isinstance\([^,]+, [^)]*\bFilter\b')

    assert [path for path, source in sources(PROGRAMS).items() if probe.search(source)] == []


@pytest.mark.parametrize(
    "code",
    [
        'hasattr(self.rule, "column_reducer")',
        'getattr(attack, "uses_uplink", False)',
        "type(step) is Sgd",
        "type(chain_stages(compressor)[0]) in (TopK, RoundRobin)",
        "type(estimator).commit is not Estimator.commit",
        'vars(type(estimator)).get("blockwise")',
        'rule.__module__.startswith("comlad.")',
        "for base in cls.__mro__",
    ],
)
def test_recognizes_each_kind_of_reflection(code: str) -> None:
    assert reflection_in(code)
