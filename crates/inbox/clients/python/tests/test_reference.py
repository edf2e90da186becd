"""Checks the public API. Ruff's rules for docstrings skip the private modules that define it."""

import dataclasses
import inspect
import re
import unittest
from importlib import import_module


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


class Reference(unittest.TestCase):
    def test_the_public_functions_and_classes_have_docstrings(self):
        for module in ("postrider", "postrider.testing", "postrider.aio", "postrider.aio.testing"):
            for name in import_module(module).__all__:
                value = getattr(import_module(module), name)
                if inspect.isfunction(value) or inspect.isclass(value):
                    # A dataclass without a docstring gets its signature as one.
                    self.assertNotRegex(value.__doc__ or "", rf"^({name}\(|$)", f"{module}.{name}")

    def test_the_asyncio_api_differs_only_as_described(self):
        shared = ("Message", "Inbox", "Limits", "Status", "OnOutcome", r"\w+Error", "Database.release")
        blocking = {
            it.replace(", stop=None", "") for it in api("postrider") if not re.match("|".join(shared), it)
        }
        self.assertEqual(api("postrider.aio"), blocking)
        self.assertEqual(api("postrider.aio.testing"), api("postrider.testing"))
