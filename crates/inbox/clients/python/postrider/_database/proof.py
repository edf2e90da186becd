"""Asks PostgreSQL whether a transaction was committed, so that no adapter has to be trusted.

The server answers COMMIT in an aborted transaction with a rollback and no error, and most drivers return
normally. The first statement of a transaction therefore also fetches a ticket, which names the transaction
and the run of the server. After the commit, the library asks what has become of that ticket.

The libraries of all languages send the same statements, which are in crates/inbox/tests/commits.json.
"""

from collections.abc import Callable, Sequence

from . import errors, sql
from .routing import on_primary

# Another server, or the same one after a crash, can give the id to another transaction. The crash of a
# single process keeps the start time, but resets the statistics. Before version 15, reading those is slow.
_SERVER_RUN = (
    "concat(extract(epoch from pg_postmaster_start_time()), '/',"
    " case when current_setting('server_version_num')::integer >= 150000"
    " then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)"
)

TICKET = f"concat(pg_current_xact_id(), ' ', {_SERVER_RUN})"

#: The answer "nested" means that the adapter has used a savepoint in the transaction of a test.
QUESTION = sql.Inline(
    f"select case when split_part(ticket, ' ', 2) <> {_SERVER_RUN} then 'unknown'"
    " when split_part(ticket, ' ', 1) = pg_current_xact_id_if_assigned()::text then 'nested'"
    " else pg_xact_status(split_part(ticket, ' ', 1)::xid8) end"
    " from (select %s::text as ticket) as asked"
)

#: Runs a query with its parameters, and returns its first value.
Ask = Callable[[str, Sequence[object]], object]


class RolledBackError(RuntimeError):
    """The adapter has reported a commit, but the server has not committed."""

    def __init__(self) -> None:
        super().__init__(
            "PostgreSQL rolled the transaction back instead of committing it: look for a callback or a"
            " cursor that ignores an SQL error, or rolls back, just before the commit"
        )


class UnknownOutcomeError(ConnectionError):
    """The server has not said whether it committed. This costs no attempt, and the next claim decides."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"cannot tell whether the transaction was committed: {reason}")


class Proof:
    """What the server has said about one transaction."""

    def __init__(self) -> None:
        #: Set for as long as the commit still has to be proven.
        self.ticket: str | None = None

    def take_ticket(self, answer: object) -> str:
        """Splits the result of `with_ticket` or `sql.claim_guarded`, and returns the query's own value."""
        value, _, ticket = str(answer or "").partition("@")
        self.ticket = ticket or None
        return value

    def accept(self, answer: object) -> None:
        """Raises unless the answer to `QUESTION` allows an acknowledgement."""
        if answer == "aborted":
            raise RolledBackError
        if answer not in ("committed", "nested"):
            raise UnknownOutcomeError(f"its status is {answer or 'unknown'}")
        self.ticket = None

    def confirm(self, ask: Ask, ask_in_transaction: Ask) -> None:
        """Asks the question on a connection that an adapter still holds.

        `ask` must use a transaction too, unless it sends one message of the simple protocol. Otherwise a
        pooler can change the server between preparing and executing, and run another client's statement.
        """
        if self.ticket is None:
            return
        try:
            answer = ask(on_primary(QUESTION), [self.ticket])
            if answer == "unknown":  # Other load balancers keep only transactions on the primary.
                answer = ask_in_transaction(on_primary(QUESTION), [self.ticket])
        except Exception as error:
            raise UnknownOutcomeError(errors.explain(error)) from None
        self.accept(answer)


def with_ticket(query: str) -> str:
    """Appends the ticket to the single value of a query, which must not contain "@"."""
    return type(query)(f"select concat(({query}), '@', {TICKET})")
