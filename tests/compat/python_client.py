"""Prints what the Python client offers, for facts.py. Its argument is the client's directory.

    python NAME               the name is public
    python NAME(A, B)         these positional arguments suffice; `_` is a positional-only one
    python NAME(A=)           it takes this keyword; after `=` is its default, if that is a literal
    python NAME is ..         a base class, or whether a call must be awaited
    python NAME may be ..     a value of a `Literal`, or what a `TypedDict` may hold
    python pytest ..          the plugin has this entry point, option, mark or fixture
"""

import contextlib
import dataclasses
import inspect
import io
import re
import sys
import tomllib
import typing
from pathlib import Path

import evalmesh
import pytest


def calls(name, function):
    parameters = [it for it in inspect.signature(function).parameters.values() if it.name != "self"]
    named = [it for it in parameters if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)]
    positional = [it for it in named if it.kind != it.KEYWORD_ONLY]
    for count in range(len(positional) + 1):
        if all(it.default is not it.empty for it in named[count:]):
            names = ["_" if it.kind == it.POSITIONAL_ONLY else it.name for it in positional[:count]]
            yield f"{name}({', '.join(names)})"
    for it in parameters:
        if it not in named:
            yield f"{name}({'*' if it.kind == it.VAR_POSITIONAL else '**'})"
        elif it.kind != it.POSITIONAL_ONLY:
            yield f"{name}({it.name}=)"
            if isinstance(it.default, str | bytes | int | float):
                yield f"{name}({it.name}={it.default!r})"
    yield f"{name} is {'async' if inspect.iscoroutinefunction(function) else 'not async'}"


def public(item):
    return [name for name in dir(item) if not name.startswith("_")]


def offered(name, item):
    yield name
    if typing.get_origin(item) is typing.Literal:
        yield from (f"{name} may be {value}" for value in typing.get_args(item))
    elif typing.is_typeddict(item):
        yield from (f"{name} may be given {key}" for key in item.__annotations__)
        if not item.__required_keys__:
            yield f"{name} may be empty"
    elif inspect.isfunction(item):
        yield from calls(name, item)
    elif dataclasses.is_dataclass(item):
        yield from (f"{name}.{field.name}" for field in dataclasses.fields(item))
        yield from calls(name, item)
    elif issubclass(item, Exception):
        yield from (f"{name} is derived from {base.__name__}" for base in item.__mro__[1:-2])
        yield from (f"{name}.{field}" for field in vars(item("message")))
        if inspect.isfunction(item.__init__):
            yield from calls(name, item.__init__)
    else:
        for method in public(item):
            yield f"{name}.{method}"
            if inspect.isfunction(getattr(item, method)):
                yield from calls(f"{name}.{method}", getattr(item, method))


def plugin(project):
    def printed(module, option):
        with contextlib.redirect_stdout(io.StringIO()) as text:
            pytest.main(["-p", module, "-p", "no:cacheprovider", option])
        return text.getvalue()

    for name, module in project["entry-points"]["pytest11"].items():
        yield f"entry point {name} = {module}"
        options = printed(module, "--help").partition("\nevalmesh:\n")[2].partition("\n\n")[0]
        for option, values in re.findall(r"^  (--[\w-]+)(?:[= ]\{(.*?)\})?", options, re.MULTILINE):
            yield from (f"option {option} {value}".strip() for value in values.split(","))
        marks = printed(module, "--markers")
        for parameters in re.findall(r"^@pytest.mark.tape\((.*?)\)", marks, re.MULTILINE):
            yield from (f"mark tape({it})" for it in parameters.split(", "))
        for fixture in re.findall(r"^evalmesh_\w+", printed(module, "--fixtures"), re.MULTILINE):
            yield f"fixture {fixture}"


def main():
    facts = [fact for name in evalmesh.__all__ for fact in offered(name, getattr(evalmesh, name))]
    # `Tool` is only a protocol. This is what users get.
    facts += [f"tool(..).{name}" for name in public(evalmesh.tool(main))]
    project = tomllib.loads(Path(sys.argv[1], "pyproject.toml").read_text())["project"]
    facts += [f"pytest {fact}" for fact in plugin(project)]
    print("\n".join(f"python {fact}" for fact in facts))


if __name__ == "__main__":
    main()
