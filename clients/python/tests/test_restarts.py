"""The node of a payer ends during its run."""

import time

import pytest

from evalmesh import _node, _resume, tool


@pytest.mark.parametrize("seconds", [0, 1.5 * _resume.CHECK_SECONDS])
def test_a_run_that_ends_right_after_its_node_is_resumed_once(mortal, monkeypatch, seconds):
    post, resumed = _node.post, []

    def noting(path, body, blocking):
        resumed.append("=resumed" in body["env"])
        return post(path, body, blocking)

    @tool(observed=True, version=1, key=None)
    def model():
        monkeypatch.setattr(_node, "post", noting)
        mortal()
        time.sleep(seconds)

    assert model.answer().id
    assert resumed == [True]
