"""Turns rustdoc's JSON into *facts*: lines that each name an item and state one thing that a caller can depend on.

A compatible change only adds facts. One fact therefore lists all variants of an exhaustive enum, all fields of an
exhaustive struct, or all required items of a trait. Whatever this module cannot describe raises an exception.
"""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from syntax import Json, Printer, split_enum

# This is the version that Rust 1.95 writes. .ci/steps.sh selects that compiler.
FORMAT_VERSION = 57
# Stable Rust cannot name these traits.
UNSTABLE_TRAITS = ("marker::Freeze", "marker::StructuralPartialEq", "marker::UnsafeUnpin")
# These kinds of items are described once, however many paths export them.
DEFINITIONS = ("struct", "enum", "trait", "type_alias")
# A fact with these words keeps a struct or an enum from ever growing.
EXHAUSTIVE = " is exhaustive: "


def read_facts(path: Path) -> set[str]:
    document = json.loads(path.read_text(encoding="utf-8"))
    if document["format_version"] != FORMAT_VERSION:
        raise ValueError(f"{path} has the format {document['format_version']} instead of {FORMAT_VERSION}")
    return set(Crate(document).facts())


def is_non_exhaustive(item: Json) -> bool:
    return "non_exhaustive" in item["attrs"]


class Crate:
    def __init__(self, document: Json) -> None:
        self.index: Json = document["index"]
        self.root: Json = self.index[str(document["root"])]
        self.printer = Printer(document["paths"])

    def items(self, ids: list[int]) -> list[Json]:
        return [self.index[str(item_id)] for item_id in ids]

    def facts(self) -> Iterator[str]:
        yield from self.module_facts(self.root["name"], self.root)
        # The index also has the types that appear in signatures, but that no module exports.
        names: Counter[str] = Counter()
        for item in self.index.values():
            kind, content = split_enum(item["inner"])
            if item["crate_id"] != self.root["crate_id"]:
                continue
            if kind == "impl":
                yield from self.implementation_facts(content)
            elif kind in DEFINITIONS:
                name = self.printer.name(item["id"])
                names[name] += 1
                yield from self.definition_facts(name, item)
        if repeated := [name for name, count in names.items() if count > 1]:
            raise ValueError(f"the public types of a crate need distinct names: {repeated}")

    def module_facts(self, path: str, module: Json) -> Iterator[str]:
        yield f"{path} is a module"
        for item in self.items(module["inner"]["module"]["items"]):
            kind, content = split_enum(item["inner"])
            if kind != "use":
                yield from self.export_facts(f"{path}::{item['name']}", item["id"])
            elif content["is_glob"]:
                raise NotImplementedError(f"{path} must name what it re-exports from {content['source']}")
            else:
                yield from self.export_facts(f"{path}::{content['name']}", content["id"])

    def export_facts(self, path: str, item_id: int) -> Iterator[str]:
        item = self.index.get(str(item_id))
        # The facts about another crate's item come from the JSON of that crate.
        if item is None or item["crate_id"] != self.root["crate_id"] or split_enum(item["inner"])[0] in DEFINITIONS:
            yield f"{path} exports {self.printer.name(item_id)}"
        elif "module" in item["inner"]:
            yield from self.module_facts(path, item)
        else:
            yield from self.member_facts(path, item)

    def member_facts(self, path: str, item: Json, context: str = "") -> Iterator[str]:
        """Describes a function, a constant or an associated type. `context` names its `impl` block."""
        kind, content = split_enum(item["inner"])
        match kind:
            case "function":
                yield f"{path} is {self.printer.function(content)}{context}"
                if content["header"]["is_const"]:
                    yield f"{path} can be called in constants"
            case "constant" | "assoc_const":
                yield f"{path} is a constant: {self.printer.type(content['type'])}{context}"
            case "assoc_type":
                bounds = self.printer.bounds(content["bounds"])
                yield f"{path} is a type{self.printer.generics(content['generics'])} with the bounds [{bounds}]"
            case _:
                raise NotImplementedError(f"cannot describe the {kind} {path}")

    def definition_facts(self, name: str, item: Json) -> Iterator[str]:
        kind, content = split_enum(item["inner"])
        yield f"{name} is declared as {kind}{self.printer.generics(content['generics'])}"
        match kind:
            case "struct":
                yield from self.field_facts(name, item, EXHAUSTIVE)
            case "enum":
                yield from self.variant_facts(name, item)
            case "trait":
                yield from self.trait_facts(name, content)
            case "type_alias":
                yield f"{name} stands for {self.printer.type(content['type'])}"

    def field_facts(self, name: str, item: Json, verb: str) -> Iterator[str]:
        """Describes the fields of a struct or a variant. If callers can list them all, `verb` introduces that list."""
        shape, content = split_enum(split_enum(item["inner"])[1]["kind"])
        if content is None:
            fields = []
            has_private_fields = False
            pattern = "no fields"
        elif shape == "tuple":
            fields = self.items([field for field in content if field is not None])
            has_private_fields = None in content
            pattern = f"({', '.join('_' for _ in fields)})"
        else:
            fields = self.items(content["fields"])
            has_private_fields = content["has_stripped_fields"]
            pattern = f"{{ {', '.join(sorted(field['name'] for field in fields))} }}"
        for field in fields:
            yield f"{name}.{field['name']} is a field: {self.printer.type(field['inner']['struct_field'])}"
        if not has_private_fields and not is_non_exhaustive(item):
            yield f"{name}{verb}{pattern}"

    def variant_facts(self, name: str, item: Json) -> Iterator[str]:
        variants = self.items(item["inner"]["enum"]["variants"])
        for variant in variants:
            path = f"{name}::{variant['name']}"
            if is_non_exhaustive(variant):
                yield f"{path} is a variant"
            if discriminant := variant["inner"]["variant"]["discriminant"]:
                yield f"{path} has the discriminant {discriminant['value']}"
            yield from self.field_facts(path, variant, " is a variant with ")
        # A hidden variant also breaks a `match`. The order matters to casts and to a derived `Ord`.
        if not is_non_exhaustive(item):
            hidden = " | hidden variants" if item["inner"]["enum"]["has_stripped_variants"] else ""
            yield f"{name}{EXHAUSTIVE}{' | '.join(variant['name'] for variant in variants)}{hidden}"

    def trait_facts(self, name: str, trait: Json) -> Iterator[str]:
        required = []
        for item in self.items(trait["items"]):
            yield from self.member_facts(f"{name}::{item['name']}", item)
            kind, content = split_enum(item["inner"])
            default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]
            if not content[default]:
                required.append(item["name"])
        yield f"{name} requires the items [{', '.join(sorted(required))}]"
        yield f"{name} requires the traits [{self.printer.bounds(trait['bounds'])}]"
        if trait["is_dyn_compatible"]:
            yield f"{name} is dyn-compatible"

    def implementation_facts(self, block: Json) -> Iterator[str]:
        # What a blanket implementation gives to each type follows from the other facts.
        if block["is_negative"] or block["blanket_impl"]:
            return
        subject = self.printer.type(block["for"])
        conditions = self.printer.where_clause(block["generics"])
        if block["trait"] is None:
            name = subject.partition("<")[0]
            context = "" if subject == name else f" in impl {subject}{conditions}"
            for item in self.items(block["items"]):
                yield from self.member_facts(f"{name}::{item['name']}", item, context)
            return
        trait = self.printer.path(block["trait"])
        if trait in UNSTABLE_TRAITS:
            return
        yield f"{subject} implements {trait}{conditions}"
        for item in self.items(block["items"]):
            if associated := item["inner"].get("assoc_type"):
                yield f"{subject} implements {trait} with {item['name']} = {self.printer.type(associated['type'])}"
