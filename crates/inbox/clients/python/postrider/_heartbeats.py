"""Shows other processes that slow transactions are alive, and checks that their sessions are alive too.

A handler's statements have no deadline. The server's view of the session tells a slow statement from a
connection that has gone silent.
"""

import json
import math
from typing import TYPE_CHECKING

from . import _drivers, _sql, _tracing
from ._retry import explain, log
from ._runtime import Runtime
from ._watch import Watch
from ._watchdog import NoConnectionError

if TYPE_CHECKING:
    from ._calls import Calls

#: The seconds between heartbeats. postrider.inbox_heartbeat allows 20.
INTERVAL = 3.0

_LOCKS = "select pid from pg_locks where locktype = 'advisory' and classid = 1886352244 and objsubid = 2"
_NUMBERS = "json_array_elements_text(%s::text::json) as number"

# Ending a session that waits for a synchronous standby would reveal a commit that a failover can still lose.
_TERMINATE = (
    "select count(pg_terminate_backend(pid)) from pg_stat_activity"
    " where datname = current_database() and wait_event is distinct from 'SyncRep'"
)
_BEAT = f"select json_agg(pid)::text from {_NUMBERS}, postrider.inbox_heartbeat(number::int) as pid"
_END_FROZEN = f"{_TERMINATE} and pid in (select number::int from {_NUMBERS})"
_END_ABANDONED = (
    f"{_TERMINATE} and usename = session_user"
    f" and pid in ({_LOCKS} and objid::text in (select number from {_NUMBERS}))"
)

# The seconds for which each session has been idle, and those of a statement that waits for its client. Both
# are null if the session is gone. The lock finds a session behind a pooler, and the pid finds one whose
# handler has ended the transaction.
_IDLE_TIMES = f"""
    select json_object_agg(ours.number, (
        select array[
            min(case when left(state, 4) = 'idle' then seconds else 0 end),
            min(case when state = 'active' and wait_event_type = 'Client' then seconds else 0 end)]
        from (select *, extract(epoch from now() - state_change) as seconds from pg_stat_activity) a
        where a.pid in ({_LOCKS} and objid = ours.number::oid)
            or (a.pid = ours.backend and usename = session_user
                and backend_start < now() - make_interval(secs => ours.age - 1))))::text
    from json_to_recordset(%s::text::json) as ours (number int, backend int, age float8)"""


class Heartbeats:
    def __init__(self, calls: "Calls", runtime: Runtime) -> None:
        self._calls = calls
        self._runtime = runtime
        #: For how many deadlines a large result or a COPY may last while both sides wait for each other.
        #: A slow network looks the same, so the number doubles whenever such a statement has been ended.
        self._patience = 1

    async def run(self) -> None:
        """Runs in the background for as long as a transaction is slow or has been abandoned."""
        watchdog, failures = self._calls.watchdog, 0
        try:
            while (slow := watchdog.slow()) or watchdog.abandoned:
                try:
                    with _tracing.suppressed():
                        await self._beat([watch.number for watch in slow])
                        await self._inspect(slow)
                        await self._end_abandoned()
                    failures = 0
                except Exception as error:
                    log.warning("cannot check for frozen consumers: %s", explain(error))
                    if _sql.is_connection_error(error) and not _is_pool_exhausted(error):
                        failures += 1
                        self._after_failure(error, failures)
                await self._runtime.pause(INTERVAL)
        finally:
            self._runtime.release()

    async def look_for_frozen(self) -> None:
        """Checks on other processes whose retries are slow."""
        try:
            with _tracing.suppressed():
                await self._beat([0])
        except Exception as error:
            log.warning("cannot check for frozen consumers: %s", explain(error))

    async def _beat(self, numbers: list[int]) -> None:
        with self._calls.fallbacks.optional("inbox_heartbeat"):
            frozen = await self._call(_BEAT, numbers, as_login=False) if numbers else None
            if frozen and (ended := await self._call(_END_FROZEN, json.loads(str(frozen)))):
                log.warning("terminated %s database sessions of a frozen consumer", ended)

    async def _end_abandoned(self) -> None:
        abandoned = self._calls.watchdog.abandoned
        if numbers := list(abandoned):
            try:
                await self._call(_END_ABANDONED, numbers)
            except Exception as error:
                if _sql.sqlstate(error) != "42501":
                    raise
                log.warning("cannot end the session of a lost connection: %s", explain(error))
            abandoned.difference_update(numbers)

    async def _inspect(self, slow: list[Watch]) -> None:
        watchdog = self._calls.watchdog
        if not (watches := [watch for watch in slow if watchdog.limit_of(watch) == math.inf]):
            return
        rows = [
            {"number": it.number, "backend": _drivers.backend_pid(it.driver), "age": it.age} for it in watches
        ]
        idle_times = json.loads(str(await self._call(_IDLE_TIMES, rows)))
        transfer_limit = watchdog.deadline * self._patience
        has_ended_transfer = False
        for watch in watches:
            (idle, transfer), is_waiting = idle_times[str(watch.number)], _drivers.is_waiting(watch.driver)
            if idle is None:
                self._judge(watch, is_waiting is not False)
            elif not watch.expired:
                is_stalled = transfer > transfer_limit
                self._judge(watch, bool(is_waiting) and (idle > watchdog.deadline or is_stalled))
                has_ended_transfer |= is_stalled and watch.expired
        if has_ended_transfer:
            self._patience *= 2

    def _after_failure(self, error: Exception, failures: int) -> None:
        """One failure may only show that the heartbeat's own connection was dead."""
        watchdog = self._calls.watchdog
        # A server that refuses further connections may still be working on the handler's statement.
        is_silent = any(isinstance(it, OSError) or _is_named(it, "ConnectionTimeout") for it in _chain(error))
        for watch in watchdog.slow():
            if failures > 1:
                watchdog.report(explain(error))
            if is_silent and watch.waited > watchdog.deadline:
                self._judge(watch, _drivers.is_waiting(watch.driver) is True)

    def _judge(self, watch: Watch, is_dead: bool) -> None:
        watch.strikes = watch.strikes + 1 if is_dead else 0
        if watch.strikes >= 2:
            self._calls.watchdog.expire(watch)

    async def _call(self, query: str, argument: object, as_login: bool = True) -> object:
        statement = _sql.Inline(query), [json.dumps(argument)]
        return await self._calls.call(statement, is_heartbeat=True, as_login=as_login)


def _is_pool_exhausted(error: Exception) -> bool:
    kind = type(error)
    return (
        kind is NoConnectionError
        or (kind.__module__, kind.__name__) == ("sqlalchemy.exc", "TimeoutError")
        or any(_is_named(it, "PoolTimeout", "TooManyRequests") for it in _chain(error))
    )


def _chain(error: Exception) -> tuple[BaseException | None, ...]:
    """An ORM's error and that of its driver."""
    return error, error.__cause__


def _is_named(error: BaseException | None, *names: str) -> bool:
    """Recognises the errors of packages that may not be installed."""
    return type(error).__name__ in names
