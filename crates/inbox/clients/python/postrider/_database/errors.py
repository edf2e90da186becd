"""Classifies and describes the errors of drivers and ORMs."""

from contextlib import suppress

from .._model import describe


def sqlstate(error: BaseException | None) -> str:
    """The SQLSTATE of a driver's error, which an ORM or a task group may have wrapped, or an empty text."""
    # The attributes of an application's error can be properties that raise.
    with suppress(Exception):
        for _ in range(20):
            if code := getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
                return str(code)
            members = getattr(error, "exceptions", None)
            error = (
                members[0] if isinstance(members, tuple) and members else getattr(error, "__cause__", None)
            )
            if error is None:
                break
    return ""


def is_conflict(error: BaseException) -> bool:
    """Whether PostgreSQL aborted the transaction for a serialization failure or a deadlock."""
    return sqlstate(error) in ("40001", "40P01")


def is_connection_error(error: BaseException) -> bool:
    return not (code := sqlstate(error)) or code.startswith(("08", "57P"))


def is_refusal(error: BaseException) -> bool:
    """Whether the error can mean that a pool, a pooler or the server has no connection to spare."""
    return is_connection_error(error) or sqlstate(error) == "53300"


def is_timeout(error: BaseException) -> bool:
    return sqlstate(error) in ("55P03", "57014")


def is_from_standby(error: BaseException) -> bool:
    """Whether one of the library's own statements has failed as it does on a standby."""
    return sqlstate(error) in ("25006", "0A000", "55000")


def is_about_the_message(error: BaseException) -> bool:
    """Whether the database refused a message's own id or sequence number, so that waiting does not help."""
    return sqlstate(error).startswith(("22P05", "22021", "22P02", "22003", "PR004", "PR005"))


def is_unrepresentable(error: BaseException) -> bool:
    """Whether the encoding of the database or the connection lacks a character of a parameter."""
    return sqlstate(error) in ("22P05", "22021") or isinstance(error, UnicodeEncodeError)


def explain(error: BaseException) -> str:
    """Describes an error of a server."""
    # SQLAlchemy's own text would include the statement's parameters, such as a message's body.
    text = describe(getattr(error, "orig", None) or error)
    if sqlstate(error) in ("42883", "3F000"):
        return f"the inbox is missing or too old, run `postrider init --inbox`: {text}"
    return text
