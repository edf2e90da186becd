"""Keeps row data out of the errors that are stored, logged and traced.

Drivers and ORMs put the server's primary message on the first line. The lines after it can have the failing
row, the statement and its parameters.
"""

from collections.abc import Iterator
from contextlib import suppress

from ._model import PoisonError, describe

#: How many errors of a chain or a group are examined. A chain can be a cycle.
_LIMIT = 50


def describe_failure(error: BaseException) -> str:
    """The text to store. It begins with the error's type, because a text like "'currency'" says little."""
    name, text = type(error).__name__, describe_redacted(error)
    if isinstance(error, PoisonError):
        return text
    return name if text in (name, f"{name}()") else f"{name}: {text}"


def describe_redacted(error: BaseException) -> str:
    if not _involves_database(error):
        return describe(error)
    # SQLAlchemy can put a remark of its own before the driver's text.
    original = vars(error).get("orig")
    return describe(original if isinstance(original, BaseException) else error).partition("\n")[0]


def redacted(error: BaseException, depth: int = 0) -> BaseException:
    """The error itself, or a stand-in with the same type name, stack and causes, but without row data."""
    if not _involves_database(error):
        return error
    kind = type(error)
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    stand_in: BaseException = type(kind.__name__, (Exception,), names)(describe_redacted(error))
    # Of a group, the first member that is a database error stands for all.
    member = next(filter(_involves_database, _members(error)), None)
    if depth < _LIMIT:
        if cause := member or error.__cause__:
            stand_in.__cause__ = redacted(cause, depth + 1)
        elif error.__context__ and not error.__suppress_context__:
            stand_in.__context__ = redacted(error.__context__, depth + 1)
    return stand_in.with_traceback(error.__traceback__)


def _involves_database(error: BaseException) -> bool:
    """An error that was raised because of the database's often quotes that one's text."""
    # The attributes of an application's error can be properties that raise.
    with suppress(Exception):
        for related in _related(error):
            is_reported = getattr(related, "sqlstate", None) or getattr(related, "pgcode", None)
            if is_reported or type(related).__module__.startswith("sqlalchemy."):
                return True
    return False


def _related(error: BaseException) -> Iterator[BaseException]:
    pending = [error]
    for _ in range(_LIMIT):
        if not pending:
            return
        yield (current := pending.pop(0))
        pending += [it for it in (current.__cause__ or current.__context__, *_members(current)) if it]


def _members(error: BaseException) -> tuple[BaseException, ...]:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()
