"""Mutation testing: change a package at random places, and count the changes that tests catch.

    PYTHONPATH=tests python -m tools.mutate --seed 1 --count 20

Each mutant has one change, and runs in a temporary copy. The same seed and code give the same
mutants. A survivor points to a missing test or to dead code, unless it behaves like the original.
"""

import argparse
import ast
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
# The time after which a test counts as hanging.
TIMEOUT_S = 30

OPERATORS: dict[type, type] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Div,
    ast.FloorDiv: ast.Mult,
    ast.BitAnd: ast.BitOr,
    ast.BitOr: ast.BitAnd,
    ast.And: ast.Or,
    ast.Or: ast.And,
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}
FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}
# The fields of a syntax tree that have no behavior to test.
SKIPPED_FIELDS = {"annotation", "returns", "decorator_list"}


class Mutant(NamedTuple):
    file: Path  # relative to the repository
    node: ast.expr | ast.stmt
    replacement: str

    def __str__(self) -> str:
        original = ast.unparse(self.node)
        return f"{self.file}:{self.node.lineno}: {original}  →  {self.replacement}"

    def applied_to(self, source: bytes) -> bytes:
        """The mutated source. Columns in a syntax tree count bytes."""
        node = self.node
        assert node.end_lineno is not None
        lines = source.splitlines(keepends=True)
        before = b"".join(lines[: node.lineno - 1]) + lines[node.lineno - 1][: node.col_offset]
        after = lines[node.end_lineno - 1][node.end_col_offset :]
        text = f"({self.replacement})" if isinstance(node, ast.expr) else self.replacement
        return before + text.encode() + after + b"".join(lines[node.end_lineno :])


def main() -> None:
    parser = argparse.ArgumentParser(description="Count the random mutants that tests catch.")
    parser.add_argument("--package", type=Path, default=Path("server/comlad_server/coordinator"))
    parser.add_argument("--tests", default="tests/server/coordinator")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=20)
    arguments = parser.parse_args()

    files = sorted((ROOT / arguments.package).rglob("*.py"))
    mutants = [mutant for file in files for mutant in mutants_of(file)]
    sample = random.Random(arguments.seed).sample(mutants, arguments.count)

    with TemporaryDirectory() as directory:
        copy = Path(directory)
        for name in ("common", "server", "device", "deploy", "lab", "tests"):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        if not tests_pass(copy, arguments.tests):
            sys.exit(f"{arguments.tests} fails without a mutation; fix these tests first")
        caught = sum(is_caught(mutant, copy, arguments.tests) for mutant in sample)
    print(f"{caught} of {len(sample)} mutants were caught; there are {len(mutants)} in total")


def is_caught(mutant: Mutant, copy: Path, tests: str) -> bool:
    """Run the tests on a mutant, print the result, and restore the copy."""
    file = copy / mutant.file
    source = file.read_bytes()
    write_source(file, mutant.applied_to(source))
    survives = tests_pass(copy, tests)
    write_source(file, source)

    print("SURVIVED" if survives else "caught  ", mutant, flush=True)
    return not survives


def write_source(file: Path, source: bytes) -> None:
    """Also remove the bytecode, because Python misses an edit of equal size within a second."""
    file.write_bytes(source)
    for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):
        cached.unlink()


def tests_pass(copy: Path, tests: str) -> bool:
    packages = [str(copy / name) for name in ("common", "server", "device", "deploy", "lab")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(packages)}
    command = [sys.executable, "-m", "pytest", "-x", "--tb=no", f"--timeout={TIMEOUT_S}", tests]
    result = subprocess.run(command, cwd=copy, env=environment, capture_output=True, check=False)
    return result.returncode == 0


def mutants_of(file: Path) -> Iterator[Mutant]:
    for node in nodes_in(ast.parse(file.read_bytes())):
        if isinstance(node, ast.expr | ast.stmt):
            for replacement in replacements_of(node):
                yield Mutant(file.relative_to(ROOT), node, replacement)


def nodes_in(node: ast.AST) -> Iterator[ast.AST]:
    """All nodes of a tree, except for types, decorators, assertions and f-strings."""
    if isinstance(node, ast.Assert | ast.JoinedStr):
        return
    yield node
    for name, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and name not in SKIPPED_FIELDS and not is_alias(child):
                yield from nodes_in(child)


def is_alias(node: ast.AST) -> bool:
    """Return True for the definition of a type, which is recognized by its CamelCase name."""
    match node:
        case ast.Assign(targets=[ast.Name(name)]):
            return name.lstrip("_")[:1].isupper() and not name.isupper()
    return False


def replacements_of(node: ast.expr | ast.stmt) -> Iterator[str]:
    """The source of each mutation of a node."""
    match node:
        case ast.Constant(bool(value)):
            yield repr(not value)
        case ast.Constant(int(value) | float(value)):
            yield repr(value + 1)
        case ast.UnaryOp(ast.Not(), operand):
            yield ast.unparse(operand)
        case ast.BinOp(left, operator, right) if type(operator) in OPERATORS:
            yield ast.unparse(ast.BinOp(left, OPERATORS[type(operator)](), right))
        case ast.BoolOp(operator, values):
            yield ast.unparse(ast.BoolOp(OPERATORS[type(operator)](), values))
        case ast.Compare(left, operators, others):
            for position, comparison in enumerate(operators):
                changed = list(operators)
                changed[position] = OPERATORS[type(comparison)]()
                yield ast.unparse(ast.Compare(left, changed, others))
        case ast.Name(name) if name in FUNCTIONS:
            yield FUNCTIONS[name]
        case ast.Expr(ast.Call()) | ast.AugAssign() | ast.Assign(targets=[ast.Attribute()]):
            yield "pass"


if __name__ == "__main__":
    main()
