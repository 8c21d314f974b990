"""Generate docs/reference/python.md from the docstrings of the top-level package."""

import ast
import inspect
import textwrap
from annotationlib import Format
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

from docs.site.docstrings import Docstring, docstring_of, one_line, summary_of
from docs.site.markup import code_block, document, escaped, prose, table

import comlad
from comlad import errors
from comlad_device.script import Round, Run

# In the order of the page. A class follows the function that returns it.
ENTRIES: dict[str, Callable[..., Any]] = {
    "comlad.join": comlad.join,
    "Run": Run,
    "Round": Round,
    "comlad.save_initial": comlad.save_initial,
    "comlad.run": comlad.run,
    "comlad.FinishedRun": comlad.FinishedRun,
    "comlad.study": comlad.study,
    "comlad.FinishedStudy": comlad.FinishedStudy,
    "comlad.StudyResults": comlad.StudyResults,
    "comlad.RunResult": comlad.RunResult,
    "comlad.Claim": comlad.Claim,
    "comlad.Comparison": comlad.Comparison,
    "comlad.load_results": comlad.load_results,
    "comlad.aggregate": comlad.aggregate,
    "comlad.attack": comlad.attack,
}
_ERRORS = (
    errors.ComladError,
    errors.ConfigError,
    errors.RoundError,
    errors.MessageError,
    errors.AttackError,
)
_MAX_SIGNATURE_WIDTH = 88

_HEAD = """\
# Python API reference

| Task | Functions | Guide |
|---|---|---|
| Make a script a device | [`join`](#comlad.join), [`save_initial`](#comlad.save_initial) | \
[Your training loop](../guides/own-loop.md) |
| Run experiments | [`run`](#comlad.run), [`study`](#comlad.study) | \
[Python and notebooks](../guides/python-api.md) |
| Check a study's claims | [`Claim`](#comlad.Claim), [`Comparison`](#comlad.Comparison) | \
[Studies](../guides/studies.md) |
| Read results | [`load_results`](#comlad.load_results) | \
[Result files](result-files.md) |
| Work on plain arrays | [`aggregate`](#comlad.aggregate), [`attack`](#comlad.attack) | \
[Python and notebooks](../guides/python-api.md) |
"""


def page() -> str:
    """The text of docs/reference/python.md."""
    blocks = [_HEAD]
    for name, entry in ENTRIES.items():
        # A heading's own anchor lacks the dots of the name.
        blocks += [f'<a id="{name}"></a>', f"## {name}"]
        if inspect.isclass(entry):
            blocks += _class_blocks(entry)
        else:
            blocks += _function_blocks(name, entry)

    summaries = {error.__name__: summary_of(error) for error in _ERRORS}
    blocks += ["## comlad.errors", escaped(docstring_of(errors).description)]
    blocks.append(_name_table("Exception", summaries))
    return document(blocks)


def _class_blocks(cls: type) -> Iterator[str]:
    """The attributes and methods of a class, without its constructor."""
    docstring = docstring_of(cls)
    members = {name: member for name, member in vars(cls).items() if not name.startswith("_")}

    attributes = docstring.entries("Args") | docstring.entries("Attributes")
    for name, member in members.items():
        if isinstance(member, property | cached_property):
            attributes[name] = one_line(docstring_of(member).description)
    yield from _description(docstring)
    yield _name_table("Attribute", attributes)

    for name, member in members.items():
        if inspect.isfunction(member):
            yield f"### {cls.__name__}.{name}"
            yield from _function_blocks(name, member)


def _function_blocks(name: str, function: Callable[..., Any]) -> Iterator[str]:
    docstring = docstring_of(function)
    yield from _description(docstring)
    yield code_block(_signature(name, function), "python")
    yield _name_table("Parameter", docstring.entries("Args"))
    if returned := docstring.sections.get("Returns"):
        yield f"**Returns:** {escaped(one_line(returned))}"
    for error, cause in docstring.entries("Raises").items():
        yield f"**Raises `{error}`:** {escaped(cause)}"


def _description(docstring: Docstring) -> Iterator[str]:
    yield prose(docstring.description, language="python")
    if examples := docstring.sections.get("Examples"):
        yield code_block(examples, "python")


def _name_table(heading: str, texts: dict[str, str]) -> str:
    rows = [(f"`{name}`", escaped(text)) for name, text in texts.items()]
    return table([heading, "Description"], rows)


def _signature(name: str, function: Callable[..., Any]) -> str:
    """The signature as in the source. Evaluated types would depend on the Python version."""
    source = textwrap.dedent(inspect.getsource(function))
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.FunctionDef)
    arguments = [node for node in ast.walk(definition.args) if isinstance(node, ast.arg)]
    types = {node.arg: _type_name(node.annotation) for node in arguments if node.annotation}

    parts: list[str] = []
    has_star = False
    signature = inspect.signature(function, annotation_format=Format.STRING)
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not has_star:
            parts.append("*")
        has_star = parameter.kind in (parameter.VAR_POSITIONAL, parameter.KEYWORD_ONLY)
        if parameter.name != "self":
            parts.append(_declaration(parameter, types[parameter.name]))

    assert definition.returns is not None
    returned = _type_name(definition.returns)
    single_line = f"{name}({', '.join(parts)}) -> {returned}"
    if len(single_line) <= _MAX_SIGNATURE_WIDTH:
        return single_line
    lines = "".join(f"    {part},\n" for part in parts)
    return f"{name}(\n{lines}) -> {returned}"


def _declaration(parameter: inspect.Parameter, type_name: str) -> str:
    starred_name = parameter.replace(annotation=parameter.empty, default=parameter.empty)
    if parameter.default is parameter.empty:
        return f"{starred_name}: {type_name}"
    return f"{starred_name}: {type_name} = {parameter.default!r}"


def _type_name(annotation: ast.expr) -> str:
    if isinstance(annotation, ast.Constant):  # None, or a type in quotes
        return str(annotation.value)
    return ast.unparse(annotation)
