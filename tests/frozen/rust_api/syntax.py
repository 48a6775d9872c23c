"""Prints the types and signatures in rustdoc's JSON in a form that resembles Rust."""

from collections.abc import Iterable
from typing import Any

Json = dict[str, Any]

STANDARD_CRATES = ("core", "alloc", "std")


def split_enum(value: Json | str) -> tuple[str, Any]:
    """Returns the variant and the content of a serialized Rust enum."""
    if isinstance(value, str):
        return value, None
    return next(iter(value.items()))


def in_angle_brackets(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


class Printer:
    """Prints the types of one crate's JSON. It omits what callers cannot depend on, such as names of parameters."""

    def __init__(self, paths: Json) -> None:
        self.paths = paths

    def name(self, item_id: int) -> str:
        """Names a type or a trait without its modules, so that its definition can move within its crate."""
        path: list[str] = self.paths[str(item_id)]["path"]
        if path[0] not in STANDARD_CRATES:
            return f"{path[0]}::{path[-1]}"
        # The standard library repeats names such as `Error`, and moves definitions between its crates.
        return path[-1] if path[1] == path[-1].lower() else f"{path[1]}::{path[-1]}"

    def path(self, path: Json) -> str:
        return self.name(path["id"]) + self.arguments(path["args"])

    def type(self, value: Json) -> str:
        kind, content = split_enum(value)
        match kind:
            case "primitive" | "generic":
                return str(content)
            case "resolved_path":
                return self.path(content)
            case "tuple":
                return f"({self.types(content)}{',' if len(content) == 1 else ''})"
            case "slice":
                return f"[{self.type(content)}]"
            case "array":
                return f"[{self.type(content['type'])}; {content['len']}]"
            case "borrowed_ref":
                lifetime = f"{content['lifetime']} " if content["lifetime"] else ""
                mutability = "mut " if content["is_mutable"] else ""
                return f"&{lifetime}{mutability}{self.type(content['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(content)}"
            case "dyn_trait":
                bounds = sorted(self.path(bound["trait"]) for bound in content["traits"])
                if content["lifetime"]:
                    bounds.append(content["lifetime"])
                return f"dyn {' + '.join(bounds)}"
            case "function_pointer":
                return self.function(content)
            case "qualified_path":
                return f"{self.type(content['self_type'])}::{content['name']}{self.arguments(content['args'])}"
        raise NotImplementedError(f"cannot print the type {value}")

    def types(self, values: Iterable[Json]) -> str:
        return ", ".join(self.type(value) for value in values)

    def output(self, value: Json | None) -> str:
        return f" -> {self.type(value)}" if value else ""

    def arguments(self, arguments: Json | None) -> str:
        if arguments is None:
            return ""
        kind, content = split_enum(arguments)
        if kind == "parenthesized":
            return f"({self.types(content['inputs'])}){self.output(content['output'])}"
        parts = [self.argument(argument) for argument in content["args"]]
        parts += [self.constraint(constraint) for constraint in content["constraints"]]
        return in_angle_brackets(parts)

    def argument(self, argument: Json) -> str:
        kind, content = split_enum(argument)
        if kind == "type":
            return self.type(content)
        return str(content if kind == "lifetime" else content["expr"])

    def constraint(self, constraint: Json) -> str:
        kind, content = split_enum(constraint["binding"])
        if kind == "equality":
            return f"{constraint['name']} = {self.argument(content)}"
        return f"{constraint['name']}: {self.bounds(content)}"

    def bounds(self, bounds: Iterable[Json]) -> str:
        return " + ".join(sorted(self.bound(bound) for bound in bounds))

    def bound(self, bound: Json) -> str:
        kind, content = split_enum(bound)
        if kind == "trait_bound":
            return ("?" if content["modifier"] == "maybe" else "") + self.path(content["trait"])
        if kind == "use":
            return f"use<{', '.join(split_enum(captured)[1] for captured in content)}>"
        return str(content)

    def parameters(self, generics: Json) -> str:
        """Prints the generic parameters without their bounds, which `where_clause` prints."""
        parts = []
        for parameter in generics["params"]:
            kind, content = split_enum(parameter["kind"])
            if kind == "const":
                default = f" = {content['default']}" if content["default"] else ""
                parts.append(f"const {parameter['name']}: {self.type(content['type'])}{default}")
            elif content.get("default"):
                parts.append(f"{parameter['name']} = {self.type(content['default'])}")
            elif not content.get("is_synthetic"):
                parts.append(parameter["name"])
        return in_angle_brackets(parts)

    def where_clause(self, generics: Json) -> str:
        """Prints all bounds, whether the source has them on a parameter or after `where`."""
        bounds = []
        for parameter in generics["params"]:
            _, content = split_enum(parameter["kind"])
            if not content.get("is_synthetic"):
                bounds += self.bounds_on(parameter["name"], content)
        for predicate in generics["where_predicates"]:
            kind, content = split_enum(predicate)
            subject = content["lifetime"] if kind == "lifetime_predicate" else self.type(content["type"])
            bounds += self.bounds_on(subject, content)
        return f" where {', '.join(sorted(bounds))}" if bounds else ""

    def bounds_on(self, subject: str, content: Json) -> list[str]:
        bounds = [self.bound(bound) for bound in content.get("bounds", [])] + content.get("outlives", [])
        return [f"{subject}: {bound}" for bound in bounds]

    def generics(self, generics: Json) -> str:
        return self.parameters(generics) + self.where_clause(generics)

    def function(self, function: Json) -> str:
        """Prints the signature of a function, a method or a function pointer."""
        qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if function["header"][f"is_{word}"])
        generics = function.get("generics", {"params": [], "where_predicates": []})
        inputs = ", ".join(
            ("self: " if name == "self" else "") + self.type(value) for name, value in function["sig"]["inputs"]
        )
        output = self.output(function["sig"]["output"])
        return f"{qualifiers}fn{self.parameters(generics)}({inputs}){output}{self.where_clause(generics)}"
