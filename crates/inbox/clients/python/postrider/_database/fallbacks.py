"""Keeps a consumer working on the inbox of an earlier release."""

from collections.abc import Iterator
from contextlib import contextmanager

from .._telemetry.log import WarnOnce
from . import errors


class Fallbacks:
    def __init__(self) -> None:
        #: Whether `postrider.inbox_guard` is missing.
        self.avoid_one_call = False
        #: Whether the inbox is too old for other isolation levels.
        self.read_committed = False
        #: Whether the role's transactions are read-only by default, which a function cannot override.
        self.read_only_role = False
        self._warn_once = WarnOnce()

    def adapt(self, error: Exception, one_call: bool, read_committed: bool) -> bool:
        """Returns whether a claim that has failed can succeed with another setup, and selects that."""
        code = errors.sqlstate(error)
        if code == "PR001" and not read_committed:
            self.read_committed = True
            self._warn_once(
                "handlers run in READ COMMITTED instead of the configured isolation level, because the inbox"
                " is too old: run `postrider init --inbox` and restart the consumer"
            )
            return True
        self.avoid_one_call = one_call and self._is_missing("inbox_guard", error)
        return self.avoid_one_call

    @contextmanager
    def optional(self, function: str) -> Iterator[None]:
        """Skips the rest of the block if the inbox does not have the function that it calls."""
        try:
            yield
        except Exception as error:
            if not self._is_missing(function, error):
                raise

    def _is_missing(self, function: str, error: Exception) -> bool:
        if errors.sqlstate(error) != "42883":
            return False
        self._warn_once(f"postrider.{function} is missing: run `postrider init --inbox`")
        return True
