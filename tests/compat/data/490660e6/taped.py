"""Tests for the pytest plugin. Without `--record-mode`, a call that is not on its tape fails."""

import evalmesh
import models
import pytest


@evalmesh.tool(observed=True)
def double(number: int) -> int:
    return 2 * number


@pytest.mark.tape
@pytest.mark.parametrize("name", ["plain", "not/a file's name"])
def test_mark(name):
    assert double(1) == 2


class TestClass:
    def test_fixture(self, evalmesh_tape):
        assert double(2) == 4


@pytest.mark.tape(path="named.jsonl", upstreams={"openai": "http://127.0.0.1:7200"})
def test_model():
    assert models.ask("OPENAI", "/embeddings", {"input": ["why?"]})
