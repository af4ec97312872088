"""The values of a tool's variables. Besides those of the environment, the client has its own.

Other clients find these unset, so they do not use an answer that depends on one.
"""

import decimal
import hashlib
import os

from . import _argument_code
from ._call import sendable

# A result that only Python can read depends on it.
PYTHON = "the caller is Python"
# Stands for the path of the checkout that has a tool, whose name follows.
CHECKOUT = "the checkout of "
DECIMALS = "the precision and rounding of decimals"
# Stands for the content of a wasm module, whose path follows.
MODULE = "the module "


def value(name: str, is_taped: bool) -> str | None:
    """That of a variable which names no tool."""
    if name == DECIMALS:
        context = decimal.getcontext()
        return f"{context.prec} {context.rounding}"
    if name == PYTHON:
        return "yes"
    if name.startswith(MODULE):
        return _module(name.removeprefix(MODULE))
    if name.startswith(_argument_code.PREFIX):
        return _argument_code.value(name, is_taped)
    return sendable(os.environ.get(name))


def working_directory() -> str | None:
    try:
        return os.getcwd()
    except OSError:
        return None


def is_relative_module(name: str) -> bool:
    return name.startswith(MODULE) and not os.path.isabs(name.removeprefix(MODULE))


def is_unreadable(path: str) -> bool:
    try:
        if os.path.isfile(path):
            os.close(os.open(path, os.O_RDONLY))
    except OSError:
        return True
    return False


def _module(path: str) -> str:
    if not os.path.isfile(path):
        return "no file"
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read()).hexdigest()
    except OSError:
        return "unreadable"
