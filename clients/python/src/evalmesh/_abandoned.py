"""The streams that this process has broken off.

The node learns of that from a closed connection, which a retry on another one can overtake. The
retry would then get the items of the broken stream, and fail with it.
"""

import collections
from typing import Any

# How long a retry that was sent items waits before it asks again.
NOTICE_SECONDS = 0.5
# Only the latest ones can be overtaken.
_questions: "collections.deque[int]" = collections.deque(maxlen=256)


def note(request: dict[str, Any]) -> None:
    _questions.append(_question(request))


def take(request: dict[str, Any]) -> bool:
    """Whether this is the first call since its stream was broken off."""
    if not _questions or not request.get("stream"):
        return False
    try:
        _questions.remove(_question(request))
    except ValueError:
        return False
    return True


def _question(request: dict[str, Any]) -> int:
    return hash((request["name"], repr(request["arguments"])))
