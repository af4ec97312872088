"""Caches the results of functions in an evalmesh node, and runs wasm programs on it.

    @evalmesh.tool(observed=True)
    def summary(call: evalmesh.Call, path: str) -> str:
        return ask_model(call.read_text(path))

The first call finds or starts the background node.
"""

from ._call import Call
from ._codecs import register_type
from ._definition import Answer, Options, Policy
from ._errors import CacheWarning, Error, Missing, Unavailable
from ._programs import Input, Output, map, run
from ._tool import Tool, tool

__all__ = [
    "Answer",
    "CacheWarning",
    "Call",
    "Error",
    "Input",
    "Missing",
    "Options",
    "Output",
    "Policy",
    "Tool",
    "Unavailable",
    "map",
    "register_type",
    "run",
    "tool",
]
