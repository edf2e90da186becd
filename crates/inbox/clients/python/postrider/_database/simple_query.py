"""Sends the library's statements on its own connections, where a cursor would be most of their CPU time."""

from collections.abc import Sequence
from typing import Any

from psycopg import AsyncConnection, Connection, generators
from psycopg.abc import PQGen
from psycopg.adapt import Transformer
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus


def simple_query(
    connection: Connection[Any] | AsyncConnection[Any], statements: str, parameters: Sequence[object]
) -> PQGen[Any]:
    """Writes the parameters into the statements, and returns the first value of the last one, if any.

    Pass the result to `connection.wait` while holding `connection.lock`.
    """
    transformer = Transformer(connection)
    message = statements.encode(transformer.encoding)
    if parameters:
        message %= tuple([b"null" if it is None else transformer.as_literal(it) for it in parameters])
    connection.pgconn.send_query(message)
    results = yield from generators.execute(connection.pgconn)
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, transformer.encoding)
    if not results[-1].ntuples:
        return None
    transformer.set_pgresult(results[-1])
    return transformer.load_row(0, tuple)[0]
