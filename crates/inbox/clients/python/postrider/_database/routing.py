"""Keeps the library's statements on the primary when Pgpool-II balances reads.

The libraries of all languages mark the same statements. The cases are in crates/inbox/tests/commits.json.
"""

from collections.abc import Sequence


def on_primary(statement: str) -> str:
    """Marks a query, which Pgpool-II could otherwise send to a standby even inside a transaction."""
    if not statement.startswith(("select", "with")):
        return statement
    return type(statement)(f"/*NO LOAD BALANCE*/ {statement}")


def in_one_message(setup: Sequence[str], query: str) -> str:
    """Joins statements. Pgpool-II sends such a message only to the primary."""
    if query.startswith("rollback to"):
        # On its own, this would also go to the standby, which has not seen the savepoint.
        query += ";select 1"
    return ";".join((*setup, query))
