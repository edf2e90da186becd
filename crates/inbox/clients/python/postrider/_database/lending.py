"""The connection that a handler receives from the library's own pool."""

import os
import re
import sys
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from . import drivers

#: What a handler's leftover thread or task is told.
ATTEMPT_ENDED = "the transaction has ended: the handler has returned, so its connection can no longer be used"

#: A plain statement is one query or change of data. It can neither end a transaction nor use a savepoint.
_PLAIN = re.compile(r"\s*(select|insert|update|delete|merge|with)\s", re.ASCII | re.IGNORECASE)


class Lent:
    """A second object for an open psycopg connection, which stops working when its handler has returned.

    Otherwise a thread or task that outlives the handler would write outside the transaction, or in that of
    another message. psycopg does all I/O of a connection and its cursors in `wait`.
    """

    def __init__(self, connection: Any) -> None:
        vars(self).update(vars(connection))
        self._lender = connection
        self._returned = False
        self._is_plain = True
        self._process = os.getpid()

    def __del__(self, *_: object, **__: object) -> None:
        """The connection stays open, so psycopg's warning about that does not apply."""

    def _take_back(self) -> None:
        self._returned = True
        # The garbage collector can close a cursor on a thread that is holding the real connection's lock.
        drivers.replace_lock(self)

    @property
    def pgconn(self) -> Any:
        """An application can keep this object, and send statements that `wait` does not see."""
        if not sys._getframe(1).f_globals.get("__name__", "").startswith(("psycopg.", "postrider.")):
            self._lender._is_exposed = True
        return self._lender.pgconn

    @property
    def info(self) -> psycopg.ConnectionInfo:
        """This object leads to `pgconn` too."""
        self._lender._is_exposed = True
        return psycopg.ConnectionInfo(self._lender.pgconn)

    def wait(self, gen: Any, *arguments: Any, **options: Any) -> Any:
        if self._returned:
            raise psycopg.InterfaceError(ATTEMPT_ENDED)
        if self._process != os.getpid():
            raise psycopg.InterfaceError("a forked process cannot use the handler's connection: open another")
        if not _sends_plain_statement(gen):
            self._is_plain = False
        return super().wait(gen, *arguments, **options)  # type: ignore[misc]


def has_run_only_plain_statements(argument: object) -> bool:
    """Whether the handler that has received this argument has certainly left its transaction intact."""
    if not isinstance(argument, Lent):
        return False
    connection = argument._lender
    # The lock comes first, because a leftover thread that holds it may not have reached `wait` yet.
    return (
        not connection.lock.locked()
        and argument._is_plain
        and not getattr(connection, "_is_exposed", False)
        and connection.pgconn.transaction_status == TransactionStatus.INTRANS
    )


def _sends_plain_statement(generator: Any) -> bool:
    """Recognises the generator of `Cursor.execute`, which `Connection.execute` uses too."""
    if getattr(generator, "__qualname__", "") != "BaseCursor._execute_gen":
        return False
    text = generator.gi_frame.f_locals.get("query")
    return isinstance(text, str) and ";" not in text and _PLAIN.match(text) is not None
