"""How a walk has reached a value; see `_walk`."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Way:
    name: str
    """What warnings call it."""
    by_content: bool = False
    """Whether mutable values count too."""
    is_quiet: bool = False
    """Whether what cannot be followed needs no warning. It ends at a function or class."""
    is_signature: bool = False
    """Whether it annotates a function."""

    def to(self, name: str, by_content: bool = False) -> "Way":
        return Way(name, by_content, self.is_quiet)
