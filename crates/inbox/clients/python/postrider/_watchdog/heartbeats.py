"""Shows other processes that slow transactions are alive, and asks the server what their sessions are doing.

The libraries of all languages send the same two statements, which are in crates/inbox/tests/watchdog.json.
Both leave a role that the application has assumed, because that can neither see nor end its login's sessions.
"""

import json
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

from .._database import drivers, errors, sql
from .._telemetry import tracing
from .._telemetry.log import log
from .judge import Seen
from .patrol import Watchdog
from .runtime import Runtime

#: The seconds between heartbeats. postrider.inbox_heartbeat allows 20.
INTERVAL = 3.0

# The lock finds a session behind a pooler, and the pid finds one whose handler has ended the transaction. The
# answer to a statement that has just ended may be on its way, so that session counts as working.
OBSERVE = """select (
    with marked as materialized (
        select pid, objid::bigint as number from pg_locks
        where locktype = 'advisory' and classid = 1886352244 and objsubid = 2)
    select coalesce(json_object_agg(ours.number, coalesce((
        select case
            when a.wait_event = 'SyncRep' then 'committing'
            when a.state is null or a.state = 'disabled' then 'unknown'
            when a.state_change > clock_timestamp() - interval '2 seconds' then 'working'
            when left(a.state, 4) = 'idle' then 'idle'
            when a.wait_event_type = 'Client' then 'transferring'
            else 'working' end
        from pg_stat_activity a left join marked on marked.pid = a.pid and marked.number = ours.number
        where a.datname = current_database() and (marked.pid is not null or a.pid = ours.backend
            and a.usename = session_user and a.backend_start < now() - make_interval(secs => ours.age - 1))
        order by marked.pid limit 1), 'gone')), '{}')::text
    from json_to_recordset(login.request) as ours (number bigint, backend integer, age float8))
from (select %s::text::json as request, set_config('role', 'none', true) offset 0) as login"""

# Sends the heartbeats, and terminates the sessions of frozen consumers and of our aborted transactions. The
# proof and the termination are one statement, because a pooler can give a session to another client at any
# time. Only a session that waits for its client is terminated, and so never a commit that awaits a standby.
TERMINATE = """with request as materialized (
    select * from json_to_record(%s::text::json) as request (live integer[], abandoned integer[])
), beat as materialized (
    select live, abandoned,
        array(select pid from unnest(live) as number, postrider.inbox_heartbeat(number) as pid) as silent
    from request
), login as materialized (
    select *, set_config('role', 'none', true) as role, set_config('synchronous_commit', 'local', true)
    from beat
)
select (
    with doomed as materialized (
        select a.pid, l.objid::bigint <> all (login.abandoned) as is_frozen
        from pg_locks l join pg_stat_activity a on a.pid = l.pid
        where l.locktype = 'advisory' and l.classid = 1886352244 and l.objsubid = 2
            and a.datname = current_database() and pg_has_role(a.usesysid, 'usage')
            and a.wait_event_type = 'Client' and l.objid::bigint <> all (login.live)
            and (l.objid::bigint = any (login.abandoned)
                or a.pid = any (login.silent) and a.state_change < clock_timestamp() - interval '10 seconds'))
    select count(case when pg_terminate_backend(pid) and is_frozen then 1 end)::text from doomed)
from login"""


class Heartbeats:
    def __init__(
        self,
        watchdog: Watchdog,
        send: Callable[[sql.Statement], Awaitable[object]],
        runtime: Runtime,
    ) -> None:
        """`send` runs a statement in a transaction of its own."""
        self._watchdog = watchdog
        self._send = send
        self._runtime = runtime
        #: Set while no heartbeat is using the database.
        self.idle = threading.Event()
        self.idle.set()

    async def run(self) -> None:
        """Runs in the background for as long as a transaction is slow or has been abandoned."""
        try:
            while await self._send_if_needed():
                await self._runtime.pause(INTERVAL)
        finally:
            self._runtime.release()

    async def look_for_frozen(self) -> None:
        """Terminates the sessions of a frozen process that blocks this one or is retrying a message."""
        watchdog = self._watchdog
        live = [watch.number for watch in watchdog.live()]
        request = {"live": live or [0], "abandoned": list(watchdog.abandoned)}
        try:
            if (ended := await self._call(TERMINATE, request)) != "0":
                log.warning("terminated %s database sessions of a frozen consumer", ended)
        except Exception as error:
            log.warning("cannot check for frozen consumers: %s", errors.explain(error))

    async def _send_if_needed(self) -> bool:
        # This precedes the decision, so that a thread that closes the processor cannot miss a heartbeat.
        self.idle.clear()
        try:
            is_needed = bool(self._watchdog.slow() or self._watchdog.abandoned)
            if is_needed and await self._observe():
                await self.look_for_frozen()
            return is_needed
        finally:
            self.idle.set()

    async def _observe(self) -> bool:
        """Tells each slow transaction what its session is doing. Returns whether the server has answered."""
        watchdog = self._watchdog
        waits, abandoned = {watch: watch.wait for watch in watchdog.slow()}, list(watchdog.abandoned)
        request = [
            {"number": it.number, "backend": drivers.backend_pid(it.driver), "age": it.age} for it in waits
        ]
        sessions: dict[str, Seen] = {}
        is_reachable = True
        try:
            sessions = json.loads(await self._call(OBSERVE, request + [{"number": it} for it in abandoned]))
        except Exception as error:
            log.warning("cannot send a heartbeat: %s", errors.explain(error))
            is_reachable = not errors.is_connection_error(error)
        for watch, wait in waits.items():
            wait.seen = [*wait.seen[-1:], sessions.get(str(watch.number), "unknown")]
            if wait.seen[-1] == "working":
                watch.note_answer()
        for number in abandoned:
            if sessions.get(str(number)) == "gone":
                with suppress(ValueError):  # The processor has been closed.
                    watchdog.abandoned.remove(number)
        return is_reachable

    async def _call(self, query: str, request: object) -> str:
        with tracing.suppressed():
            return str(await self._send((sql.Inline(query), [json.dumps(request)])))
