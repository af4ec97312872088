"""Writes the types and signatures of rustdoc's JSON as text that is close to Rust."""

from collections.abc import Callable, Iterable
from typing import Any

Json = Any


def variant(value: Json) -> tuple[str, Json]:
    """The name and the content of an enum's value."""
    if isinstance(value, str):
        return value, None
    ((name, content),) = value.items()
    return name, content


def enclosed(left: str, parts: Iterable[str], right: str) -> str:
    """A list between two marks, or nothing if it is empty."""
    text = ", ".join(parts)
    return left + text + right if text else ""


class Syntax:
    """Names of parameters are left out, since callers do not depend on them."""

    def __init__(self, name_of: Callable[[int], str]) -> None:
        self.name_of = name_of

    def type(self, value: Json) -> str:
        kind, inner = variant(value)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return str(inner)
            case "tuple":
                return "(" + "".join(self.type(part) + ", " for part in inner).rstrip() + ")"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = inner["lifetime"] + " " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return "impl " + self.bounds(inner)
            case "dyn_trait":
                parts = sorted(self.trait(part) for part in inner["traits"])
                return "dyn " + " + ".join(filter(None, [*parts, inner["lifetime"]]))
            case "function_pointer":
                return "unsafe " * inner["header"]["is_unsafe"] + "fn" + self.call(inner["sig"])
            case "qualified_path":
                trait = " as " + self.path(inner["trait"]) if inner["trait"] else ""
                name = inner["name"] + self.arguments(inner["args"])
                return f"<{self.type(inner['self_type'])}{trait}>::{name}"
        raise ValueError(f"unknown kind of type: {kind}")

    def path(self, path: Json) -> str:
        return self.name_of(path["id"]) + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        if not arguments:
            return ""
        kind, inner = variant(arguments)
        if kind == "parenthesized":
            return self.call({**inner, "inputs": [("", part) for part in inner["inputs"]]})
        parts = [self.argument(argument) for argument in inner["args"]]
        for constraint in inner["constraints"]:
            kind, bound = variant(constraint["binding"])
            text = " = " + self.argument(bound) if kind == "equality" else ": " + self.bounds(bound)
            parts.append(constraint["name"] + text)
        return enclosed("<", parts, ">")

    def argument(self, argument: Json) -> str:
        kind, inner = variant(argument)
        if kind == "type":
            return self.type(inner)
        return str(inner if kind == "lifetime" else inner["expr"])

    def trait(self, bound: Json) -> str:
        binder = enclosed("for<", (param["name"] for param in bound["generic_params"]), "> ")
        return binder + "?" * (bound.get("modifier") == "maybe") + self.path(bound["trait"])

    def bounds(self, bounds: Json) -> str:
        parts = []
        for kind, inner in map(variant, bounds):
            if kind == "use":
                parts.append("use<" + ", ".join(variant(used)[1] for used in inner) + ">")
            else:
                parts.append(self.trait(inner) if kind == "trait_bound" else inner)
        return " + ".join(sorted(parts))

    def generics(self, generics: Json) -> str:
        """The parameters and their bounds, wherever those were written."""
        names, bounds = [], []
        for param in generics["params"]:
            name = param["name"]
            kind, inner = variant(param["kind"])
            if kind == "lifetime":
                bounds += [f"{name}: {other}" for other in inner["outlives"]]
            elif kind == "const":
                name = f"const {name}: {self.type(inner['type'])}"
            elif inner["is_synthetic"]:
                continue
            else:
                bounds += [f"{name}: {self.bounds([bound])}" for bound in inner["bounds"]]
                name += " = " + self.type(inner["default"]) if inner["default"] else ""
            names.append(name)
        for kind, inner in map(variant, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                bounds += [f"{inner['lifetime']}: {other}" for other in inner["outlives"]]
            else:
                name = self.type(inner["type"])
                bounds += [f"{name}: {self.bounds([bound])}" for bound in inner["bounds"]]
        return enclosed("<", [*names, *sorted(set(bounds))], ">")

    def call(self, signature: Json) -> str:
        inputs = [("self: " * (name == "self")) + self.type(t) for name, t in signature["inputs"]]
        output = " -> " + self.type(signature["output"]) if signature["output"] else ""
        return f"({', '.join(inputs)}){output}"

    def function(self, name: str, function: Json) -> str:
        header = function["header"]
        signature, is_async = function["sig"], header["is_async"]
        match signature["output"]:
            # To a caller, a bare `impl Future` is the same as `async`.
            case {"impl_trait": [{"trait_bound": {"trait": {"path": "Future", "args": args}}}]}:
                [output] = args["angle_bracketed"]["constraints"]
                signature = signature | {"output": output["binding"]["equality"]["type"]}
                is_async = True
        keywords = "async " * is_async + "unsafe " * header["is_unsafe"]
        generics = self.generics(function["generics"])
        return f"{keywords}fn {name}{generics}{self.call(signature)}"
