"""The keys of version 0.1, under which its tapes have their entries."""

import ast
import contextlib
import hashlib
import inspect
import os
import re
import sys
import tokenize
from typing import Any

from ._source import bytecode


def is_wanted() -> bool:
    """Whether to look for an old answer of the node. It may be stale, so only on request."""
    return bool(os.environ.get("EVALMESH_OLD_ANSWERS"))


def source_hash(function: Any) -> str:
    """A hash of the source, or of the bytecode for lambdas and functions without a file."""
    text = None
    if function.__name__ != "<lambda>":
        with contextlib.suppress(OSError, SyntaxError, tokenize.TokenError):
            text = _source(function)
    text = text or f"{sys.implementation.cache_tag} {bytecode(function.__code__)}"
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]


def _source(function: Any) -> str | None:
    """The source without the `tool` decorator, so that a new policy keeps the answers."""
    # The prefix lets indented source be parsed as it is.
    text = inspect.getsource(function)
    text = ("if 1:\n" if text[:1].isspace() else "") + text
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
    node = next((it for it in ast.walk(ast.parse(text)) if isinstance(it, kinds)), None)
    # The file may have changed since it was loaded.
    if node is None or node.name != function.__code__.co_name:
        return None
    decorators = [ast.get_source_segment(text, it) or "" for it in node.decorator_list]
    others = [it for it in decorators if not re.match(r"(\w+\.)*tool\b", it)]
    return "\n".join([*others, *text.split("\n")[node.lineno - 1 : node.end_lineno]])
