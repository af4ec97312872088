"""Caches the results of functions in an evalmesh node, and runs wasm and GPU programs on it.

    @evalmesh.tool(observed=True)
    def summary(call: evalmesh.Call, path: str) -> str:
        return ask_model(call.read_text(path))

The first call finds or starts the background node.
"""

from ._call import Call
from ._codecs import register_type
from ._definition import Answer, Options, Policy
from ._errors import (
    CacheWarning,
    Error,
    LimitExceeded,
    Missing,
    NodeLost,
    ProgramError,
    Trap,
    Unavailable,
)
from ._gpu import Arrays, GpuOptions, agpu, agpu_map, gpu, gpu_map
from ._programs import Input, Output, amap, arun, map, run
from ._tool import Tool, tool

__all__ = [
    "Answer",
    "Arrays",
    "CacheWarning",
    "Call",
    "Error",
    "GpuOptions",
    "Input",
    "LimitExceeded",
    "Missing",
    "NodeLost",
    "Options",
    "Output",
    "Policy",
    "ProgramError",
    "Tool",
    "Trap",
    "Unavailable",
    "agpu",
    "agpu_map",
    "amap",
    "arun",
    "gpu",
    "gpu_map",
    "map",
    "register_type",
    "run",
    "tool",
]
