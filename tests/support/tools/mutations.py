"""The mutants of a source file: copies of a function that each have one small bug.

A mutation changes an operator or a number, drops a statement or a condition, or omits a copy.
Only the bodies of functions are mutated, without their types, assertions, f-strings and log calls.
"""

import ast
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from textwrap import shorten

Function = ast.FunctionDef | ast.AsyncFunctionDef

OPERATORS: dict[type, type] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Div,
    ast.FloorDiv: ast.Mult,
    ast.BitAnd: ast.BitOr,
    ast.BitOr: ast.BitAnd,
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
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
COPYING_FUNCTIONS = {"list", "dict", "set", "bytes", "bytearray", "copy", "deepcopy"}
COPYING_METHODS = {"copy", "deepcopy", "clone"}
# The fields of a syntax tree that have no behavior to test.
SKIPPED_FIELDS = {"annotation", "returns", "decorator_list", "pattern"}
# The longest code that a mutant's name quotes, in characters.
QUOTE_WIDTH = 70


@dataclass(frozen=True)
class Mutant:
    """One change of one function.

    Attributes:
        name: Identifies the mutant within its file, even if other functions change.
        function: The outermost function that contains `node`.
        lines: A test can only catch the mutant if it runs one of these lines.
        replacement: The source that takes the place of `node`.
    """

    file: Path
    name: str
    function: Function
    lines: range
    node: ast.expr | ast.stmt
    replacement: str

    def __str__(self) -> str:
        return f"{self.file.as_posix()}:{self.node.lineno}: {self.name}"

    def source(self) -> bytes:
        """The mutated file. Columns in a syntax tree count bytes."""
        node = self.node
        assert node.end_lineno is not None
        lines = self.file.read_bytes().splitlines(keepends=True)
        before = b"".join(lines[: node.lineno - 1]) + lines[node.lineno - 1][: node.col_offset]
        rest_of_line = lines[node.end_lineno - 1][node.end_col_offset :]
        after = rest_of_line + b"".join(lines[node.end_lineno :])
        text = f"({self.replacement})" if isinstance(node, ast.expr) else self.replacement
        return before + text.encode() + after


def mutants_of(file: Path) -> Iterator[Mutant]:
    repetitions = Counter[str]()
    for function in _outermost_functions(ast.parse(file.read_bytes())):
        for statement, parent, node in _nodes_in(function):
            for replacement in _replacements(node, parent):
                name = f"{function.name}: {_describe(node, parent, replacement)}"
                repetitions[name] += 1
                if repetitions[name] > 1:
                    name += f" (#{repetitions[name]})"

                assert node.end_lineno is not None
                lines = range(statement.lineno, node.end_lineno + 1)
                yield Mutant(file, name, function, lines, node, replacement)


def _outermost_functions(node: ast.AST) -> Iterator[Function]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, Function):
            yield child
        else:
            yield from _outermost_functions(child)


def _nodes_in(function: Function) -> Iterator[tuple[ast.stmt, ast.AST, ast.expr | ast.stmt]]:
    """The nodes to mutate, each after its statement and its parent."""

    def walk(
        statement: ast.stmt, parent: ast.AST, node: ast.AST
    ) -> Iterator[tuple[ast.stmt, ast.AST, ast.expr | ast.stmt]]:
        if _is_exempt(node):
            return
        if isinstance(node, ast.stmt):
            statement = node
        if isinstance(node, ast.expr | ast.stmt):
            yield statement, parent, node

        for field, value in ast.iter_fields(node):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and field not in SKIPPED_FIELDS:
                    yield from walk(statement, node, child)

    for statement in function.body:
        yield from walk(statement, function, statement)


def _is_exempt(node: ast.AST) -> bool:
    match node:
        case ast.Assert() | ast.keyword("strict") | ast.JoinedStr():  # zip's strict is an assertion
            return True
        case ast.Expr(ast.Call(ast.Attribute(ast.Name("logger"), "debug" | "info"))):
            return True
    return False


def _replacements(node: ast.expr | ast.stmt, parent: ast.AST) -> Iterator[str]:
    yield from _changed_operations(node)
    yield from _dropped_statements(node)
    yield from _dropped_conditions(node, parent)
    yield from _omitted_copies(node)


def _changed_operations(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Constant(bool(value)):
            yield repr(not value)
        case ast.Constant(int(value) | float(value)):
            yield repr(value + 1)
        case ast.UnaryOp(ast.Not(), operand):
            yield ast.unparse(operand)
        case ast.BinOp(left, operator, right) if type(operator) in OPERATORS:
            yield ast.unparse(ast.BinOp(left, OPERATORS[type(operator)](), right))
        case ast.Compare(left, operators, others):
            for position, comparison in enumerate(operators):
                changed = list(operators)
                changed[position] = OPERATORS[type(comparison)]()
                yield ast.unparse(ast.Compare(left, changed, others))
        case ast.Name(name) if name in OPPOSITES:
            yield OPPOSITES[name]


def _dropped_statements(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete():
            yield "pass"
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield "pass"
        case ast.Raise() | ast.Return(None) | ast.Break() | ast.Continue():
            yield "pass"


def _dropped_conditions(node: ast.AST, parent: ast.AST) -> Iterator[str]:
    match node:
        case ast.BoolOp(operator, operands):
            for position in range(len(operands)):
                others = operands[:position] + operands[position + 1 :]
                yield ast.unparse(ast.BoolOp(operator, others))

    match parent:
        case ast.If(test, [ast.Raise() | ast.Return(None) | ast.Break() | ast.Continue()], []):
            pass  # the same as dropping the statement
        case ast.If(test, [*_, ast.Raise() | ast.Return()], []) if test is node:
            yield "False"
        case ast.If(test) if test is node:
            yield "True"
        case ast.IfExp(test) if test is node:
            yield "True"
            yield "False"
        case ast.comprehension(ifs=conditions) if node in conditions:
            yield "True"


def _omitted_copies(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Call(ast.Name(name), [ast.Name() | ast.Attribute() as original], []):
            if name in COPYING_FUNCTIONS:
                yield ast.unparse(original)
        case ast.Call(ast.Attribute(owner, name), arguments) if name in COPYING_METHODS:
            yield ast.unparse(arguments[0] if arguments else owner)
        case ast.Call(ast.Attribute(ast.Name("np") as numpy, "array"), arguments, keywords):
            if isinstance(arguments[0], ast.Name | ast.Attribute):
                yield ast.unparse(ast.Call(ast.Attribute(numpy, "asarray"), arguments, keywords))


def _describe(node: ast.expr | ast.stmt, parent: ast.AST, replacement: str) -> str:
    original = _quote(ast.unparse(node))
    if isinstance(node, ast.stmt):
        return f"without {original}"

    change = f"{original} → {_quote(replacement)}"
    if isinstance(node, ast.Constant | ast.Name):
        first_line = ast.unparse(parent).strip().splitlines()[0]
        return f"{change} in {_quote(first_line)}"
    return change


def _quote(code: str) -> str:
    return shorten(code, QUOTE_WIDTH, placeholder=" …")
