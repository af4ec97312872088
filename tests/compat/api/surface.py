"""Turns rustdoc's JSON into facts: for each public path, what a user's code may rely on.

A compatible change only adds facts. What may not grow, such as an exhaustive enum, is one fact that
lists all its parts. An item is described at one of its paths, and its other paths refer to that.
"""

from collections import defaultdict
from collections.abc import Iterator

from syntax import Json, Syntax, enclosed, variant

Facts = dict[str, set[str]]

STANDARD_CRATES = {"alloc", "core", "std"}
# Names that several modules of the standard library have.
AMBIGUOUS = {"Error", "Iter", "IntoIter", "Ordering", "Result", "Write"}
# Traits that stable Rust cannot name.
UNSTABLE = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


class Surface:
    """The public API of a crate. `known` are the paths at which items were described before."""

    def __init__(self, crate: Json, known: set[str]) -> None:
        self.index = {int(key): item for key, item in crate["index"].items()}
        self.summaries = {int(key): item for key, item in crate["paths"].items()}
        self.syntax = Syntax(self.name_of)
        self.dependencies: set[str] = set()
        self.paths: dict[int, list[str]] = defaultdict(list)
        self.walk(crate["root"], "", ())
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path not in known, -path.count("::"), path))
        self.undescribed = list(self.paths)

    def facts(self) -> Facts:
        facts: Facts = defaultdict(set)
        while self.undescribed:
            item = self.undescribed.pop()
            first, *others = self.paths[item]
            if item not in self.index or self.index[item]["crate_id"] != 0:
                first, others = self.foreign_name(item), self.paths[item]
            else:
                facts[first] |= set(self.describe(self.index[item]))
            for path in others:
                facts[path].add(f"same as {first}")
        return facts

    def walk(self, module: int, prefix: str, above: tuple[int, ...]) -> None:
        """Collects all paths below a module, also those of re-exports."""
        if module in above:
            return
        for name, item in self.children(module):
            self.paths[item].append(prefix + name)
            if "module" in self.index.get(item, {}).get("inner", {}):
                self.walk(item, f"{prefix}{name}::", (*above, module))

    def children(self, parent: int) -> Iterator[tuple[str, int]]:
        _, content = variant(self.index[parent]["inner"])
        for child in content.get("items") or content.get("variants", []):
            kind, inner = variant(self.index[child]["inner"])
            if kind != "use":
                yield self.index[child]["name"], child
            elif inner["is_glob"]:
                yield from self.children(inner["id"])
            else:
                yield inner["name"], inner["id"]

    def name_of(self, item: int) -> str:
        is_own = item in self.index and self.index[item]["crate_id"] == 0
        if not is_own:
            return self.foreign_name(item)
        if item not in self.paths:
            # A type without a public path: users get its values, and call its methods.
            self.paths[item] = ["_::" + self.index[item]["name"]]
            self.undescribed.append(item)
        return self.paths[item][0]

    def foreign_name(self, item: int) -> str:
        """Leaves out the private modules of other crates, which change between their versions."""
        crate, *modules, name = self.summaries[item]["path"]
        if crate in STANDARD_CRATES:
            return f"{modules[0]}::{name}" if name in AMBIGUOUS else str(name)
        self.dependencies.add(crate)
        return f"{crate}::{name}"

    def describe(self, item: Json) -> Iterator[str]:
        kind, inner = variant(item["inner"])
        match kind:
            case "module" | "macro" | "variant":
                yield kind
            case "struct":
                yield "struct" + self.syntax.generics(inner["generics"])
                yield from self.fields("", item, inner["kind"])
                yield from self.impls(inner["impls"])
            case "enum":
                yield "enum" + self.syntax.generics(inner["generics"])
                yield from self.variants(item, inner)
                yield from self.impls(inner["impls"])
            case "trait":
                yield from self.trait(inner)
            case _:
                yield from self.member(item, "_")

    def member(self, item: Json, name: str) -> Iterator[str]:
        """A function, constant or type alias, by itself or as part of a type or trait."""
        kind, inner = variant(item["inner"])
        match kind:
            case "function":
                yield self.syntax.function(name, inner)
                if inner["header"]["is_const"]:
                    yield f"const fn {name}"
            case "constant" | "assoc_const":
                yield f"const {name}: {self.syntax.type(inner['type'])}"
            case "static":
                yield f"static {name}: {self.syntax.type(inner['type'])}"
            case "type_alias" | "assoc_type":
                bounds = self.syntax.bounds(inner.get("bounds", []))
                value = " = " + self.syntax.type(inner["type"]) if inner["type"] else ""
                generics = self.syntax.generics(inner["generics"])
                yield f"type {name}{generics}{bounds and ': '}{bounds}{value}"
            case _:
                raise ValueError(f"unknown kind of item: {kind}")

    def fields(self, prefix: str, item: Json, shape: Json) -> Iterator[str]:
        _, inner = variant(shape)
        if isinstance(inner, dict):
            ids, has_private, marks = inner["fields"], inner["has_stripped_fields"], "{}"
        else:
            ids, has_private, marks = inner or [], None in (inner or []), "()"
        fields = [self.index[field] for field in ids if field is not None]
        for field in fields:
            of_field = self.syntax.type(field["inner"]["struct_field"])
            yield f"{prefix}field {field['name']}: {of_field}"
        if not has_private and "non_exhaustive" not in item["attrs"]:
            names = ", ".join(sorted(field["name"] for field in fields))
            yield f"{prefix}exactly " + ("unit" if inner is None else marks[0] + names + marks[1])

    def variants(self, item: Json, enum: Json) -> Iterator[str]:
        variants = [self.index[one] for one in enum["variants"]]
        can_be_cast = all(one["inner"]["variant"]["kind"] == "plain" for one in variants)
        number = -1
        for one in variants:
            inner, prefix = one["inner"]["variant"], f"variant {one['name']}"
            number = int(inner["discriminant"]["value"]) if inner["discriminant"] else number + 1
            yield from self.fields(prefix + " ", one, inner["kind"])
            if can_be_cast:
                yield f"{prefix} = {number}"
            elif "non_exhaustive" in one["attrs"]:
                yield prefix
        if "non_exhaustive" not in item["attrs"]:
            yield "exactly " + " | ".join(sorted(one["name"] for one in variants))

    def trait(self, trait: Json) -> Iterator[str]:
        bounds = enclosed(": ", filter(None, [self.syntax.bounds(trait["bounds"])]), "")
        generics = self.syntax.generics(trait["generics"])
        yield f"{'unsafe ' * trait['is_unsafe']}trait{generics}{bounds}"
        if trait["is_dyn_compatible"]:
            yield "dyn compatible"
        for item in (self.index[one] for one in trait["items"]):
            yield from self.member(item, item["name"])
            kind, inner = variant(item["inner"])
            default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]
            if not inner[default]:
                yield f"requires {item['name']}"
        # The implementations for the crate's own types are facts of those types.
        for one in trait["implementations"]:
            impl = self.index[one]["inner"]["impl"]
            implementor = impl["for"].get("resolved_path", {}).get("id")
            if self.index.get(implementor, {}).get("crate_id") != 0:
                yield from self.impls([one])

    def impls(self, impls: list[int]) -> Iterator[str]:
        for impl in (self.index[one]["inner"]["impl"] for one in impls):
            if impl["blanket_impl"] or impl["is_negative"]:
                continue
            generics = self.syntax.generics(impl["generics"])
            items = [self.index[one] for one in impl["items"] if one in self.index]
            subject = self.syntax.type(impl["for"])
            is_plain = not generics and "<" not in subject
            if not impl["trait"]:
                prefix = "" if is_plain else f"impl{generics} {subject}: "
                yield from (prefix + f for item in items for f in self.member(item, item["name"]))
                continue
            trait = self.syntax.path(impl["trait"])
            if trait in UNSTABLE:
                continue
            types = [item for item in items if "assoc_type" in item["inner"]]
            values = sorted(fact for item in types for fact in self.member(item, item["name"]))
            if is_plain and not values and "<" not in trait:
                yield f"is {trait}"
            else:
                yield f"impl{generics} {trait} for {subject}" + enclosed(" { ", values, " }")
