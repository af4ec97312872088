"""Compares the public API with recorded lists of it. Run it through `tests/compat/api/run.sh`.

A list has a public path on a line, and the facts about it indented below.
"""

import json
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from surface import Facts, Surface

MANIFEST = "Cargo.toml"
# Released facts, each with the start of a wider one that implies it.
WIDENED = {
    "impl<E, E: error::Error> From<E> for tools::ToolError": "impl<'a, E, E: Into<",
}


def main(action: str, rustdoc_json: str, manifest: str, *lists: str) -> int:
    released = parse("".join(Path(path).read_text() for path in lists))
    described = {path for path, facts in released.items() if not is_alias(facts)}
    surface = Surface(json.loads(Path(rustdoc_json).read_text()), described)
    present = surface.facts()
    present[MANIFEST] = set(manifest_facts(Path(manifest), surface.dependencies))
    if action == "list":
        print(*lines(present), sep="\n")
        return 0
    if action != "check" or not released:
        print("usage: tests/compat/api/run.sh [list]", file=sys.stderr)
        return 2
    found = list(breaks(released, present))
    if found:
        print("The released API is broken:", *found, sep="\n", file=sys.stderr)
        print("Add new types and methods; see docs/reference/upgrading.md.", file=sys.stderr)
        return 1
    print(f"{sum(map(len, released.values()))} facts about {len(released)} released paths hold")
    return 0


def is_alias(facts: set[str]) -> bool:
    return all(fact.startswith("same as ") for fact in facts)


def manifest_facts(path: Path, crates_in_api: set[str]) -> Iterator[str]:
    """The features, and the versions of the dependencies whose types are part of the API."""
    manifest = tomllib.loads(path.read_text())
    features = manifest["features"]
    for name in features:
        yield f"feature {name}"
        enabled = [name]
        for feature in enabled:
            enabled += [one for one in features[feature] if one in features and one not in enabled]
        yield from (f"feature {name} enables {other}" for other in enabled[1:])
    for name, dependency in manifest["dependencies"].items():
        # A crate such as `serde` re-exports its traits from one such as `serde_core`.
        if any(f"{crate}_".startswith(name.replace("-", "_") + "_") for crate in crates_in_api):
            version = dependency if isinstance(dependency, str) else dependency["version"]
            major, *rest = version.lstrip("~^=").split(".")
            yield f"dependency {name} {major if major != '0' else '0.' + rest[0]}"


def breaks(released: Facts, present: Facts) -> Iterator[str]:
    for path, facts in sorted(released.items()):
        if path not in present:
            yield f"{path} is gone"
            continue
        # Unlike other facts, a trait's requirements may go, and none may be added.
        lost = {fact for fact in facts - present[path] if not fact.startswith("requires ")}
        new = present[path] - facts
        lost -= {old for old, wider in WIDENED.items() if any(it.startswith(wider) for it in new)}
        if lost or any(fact.startswith("requires ") for fact in new):
            yield path
            yield from (f"  - {fact}" for fact in sorted(lost))
            yield from (f"  + {fact}" for fact in sorted(new))


def lines(facts: Facts) -> Iterator[str]:
    for path, of_path in sorted(facts.items()):
        yield path
        traits = sorted(fact.removeprefix("is ") for fact in of_path if fact.startswith("is "))
        yield from (f"  {fact}" for fact in sorted(of_path) if not fact.startswith("is "))
        if traits:
            yield "  is " + " ".join(traits)


def parse(text: str) -> Facts:
    facts: Facts = defaultdict(set)
    path = ""
    for line in text.splitlines():
        if line.startswith("  is "):
            facts[path] |= {f"is {trait}" for trait in line.split()[1:]}
        elif line.startswith("  "):
            facts[path].add(line.strip())
        elif not line.startswith("#"):
            path = line
    return facts


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
