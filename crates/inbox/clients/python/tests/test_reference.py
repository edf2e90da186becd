"""Compares the reference in the manual with the code. Needs DOCS, the folder of the manual."""

import dataclasses
import inspect
import os
import re
import unittest
from importlib import import_module
from pathlib import Path


def parameters(function):
    """The signature without annotations and without `self`."""
    kept = [it.replace(annotation=it.empty) for it in inspect.signature(function).parameters.values()]
    return (
        str(inspect.Signature([it for it in kept if it.name != "self"]))
        .replace("'", '"')
        .replace("datetime.", "")
    )


def entries(name, value):
    if inspect.isfunction(value):
        yield name + parameters(value)
    elif not inspect.isclass(value) or not value.__module__.startswith("postrider"):
        yield name
    else:
        if dataclasses.is_dataclass(value):
            for field in dataclasses.fields(value):
                default = "" if field.default is dataclasses.MISSING else f" = {field.default!r}"
                yield f"{name}.{field.name}{default}".replace("'", '"')
        has_constructor = "__init__" in vars(value) and not getattr(value, "_is_protocol", False)
        yield name + (
            parameters(value.__init__) if has_constructor and not dataclasses.is_dataclass(value) else ""
        )
        for member, item in vars(value).items():
            if not member.startswith("_") and member not in getattr(value, "__dataclass_fields__", ()):
                yield from entries(f"{name}.{member}", item)


def api(module):
    module = import_module(module)
    return {entry for name in module.__all__ for entry in entries(name, getattr(module, name))}


def documented(heading):
    """The code spans with which the items of a list begin."""
    page = Path(os.environ["DOCS"], "api-python.md").read_text()
    section = page.split(f"\n## `{heading}`\n")[1].split("\n## ")[0]
    starts = re.findall(r"^ *- ((?:`[^`]+`,?\s*)+):", section, re.MULTILINE)
    return {" ".join(span.split()) for start in starts for span in re.findall("`([^`]+)`", start)}


class Reference(unittest.TestCase):
    def test_the_reference_lists_exactly_the_public_names_and_signatures(self):
        for module in ("postrider", "postrider.testing"):
            self.assertEqual(documented(module), api(module))

    def test_the_adapters_are_listed(self):
        for module in ("postrider.django", "postrider.sqlalchemy"):
            members = vars(import_module(module)).items()
            own = [(name, it) for name, it in members if getattr(it, "__module__", "") == module]
            self.assertEqual(
                documented(module), {next(entries(*it)) for it in own if not it[0].startswith("_")}
            )

    def test_the_asyncio_api_differs_only_as_described(self):
        shared = ("Message", "Inbox", "Limits", "Status", "OnOutcome", r"\w+Error", "Database.release")
        blocking = {
            it.replace(", stop=None", "") for it in api("postrider") if not re.match("|".join(shared), it)
        }
        self.assertEqual(api("postrider.aio"), blocking)
        self.assertEqual(api("postrider.aio.testing"), api("postrider.testing"))
