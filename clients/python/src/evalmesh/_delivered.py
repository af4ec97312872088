"""The items that the caller of a stream has got from the node.

They cannot be taken back. Whatever takes the place of their run must begin with the same ones.
"""

from typing import Any

from ._errors import Error


class Delivered:
    def __init__(self, tool: str) -> None:
        self._tool = tool
        self.items: list[Any] = []
        self.due: list[Any] = []
        """Those that must come again, the next one last."""
        self.others: list[Any] | None = None
        """If set, it collects those of another run, until this side gets a claim."""

    def rewind(self) -> None:
        self.due = self.items[::-1]

    def is_repeated(self, item: Any) -> bool:
        """Whether the caller has this item already. Raises if it has got another in its place."""
        if not self.due:
            return False
        if self.due.pop() != item:
            raise self.mismatch()
        return True

    def skips(self, name: str, data: Any) -> bool:
        """Follows an event of the node. Returns whether it is an item that the caller has."""
        if name in ("env", "restart", "claim"):
            self.rewind()
            self.others = None if name == "claim" or self.others is None else []
        if name == "item" and self.others is not None:
            self.others.append(data)
        if name == "end" and self.due:
            raise self.mismatch()
        return name == "item" and self.is_repeated(data)

    def begin_run(self, is_observed: bool) -> None:
        """An observation would be paid for, and then hardly begin with the same items."""
        if is_observed:
            self.end()

    def end(self) -> None:
        if self.due:
            raise self.mismatch()
        self.items = []

    def mismatch(self) -> Error:
        return Error(
            f"the producer of the stream `{self._tool}` has failed, or its result does not hold "
            "for this caller, who has some of its items; call it again"
        )
