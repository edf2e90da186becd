/**
 * Shows other processes that slow transactions are alive, and asks the server what their sessions are doing.
 *
 * The libraries of all languages send the same two statements, which are in crates/inbox/tests/watchdog.json. Both
 * leave a role that the application has assumed, because that can neither see nor end its login's sessions.
 */

import { isConnectionError } from '../database/errors';
import { describe } from '../model/errors';
import type { Log } from '../telemetry/log';
import { untraced } from '../telemetry/tracing';
import type { Seen } from './judge';
import type { Watchdog } from './patrol';
import { setup } from './setup';

/**
 * The lock finds a session behind a pooler, and the pid finds one whose handler has ended the transaction. The answer
 * to a statement that has just ended may be on its way, so that session counts as working.
 */
export const OBSERVE = `select (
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
from (select $1::text::json as request, set_config('role', 'none', true) offset 0) as login`;

/**
 * Sends the heartbeats, and terminates the sessions of frozen consumers and of our aborted transactions. The proof and
 * the termination are one statement, because a pooler can give a session to another client at any time. Only a session
 * that waits for its client is terminated, and so never a commit that awaits a standby.
 */
export const TERMINATE = `with request as materialized (
    select * from json_to_record($1::text::json) as request (live integer[], abandoned integer[])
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
from login`;

export class Heartbeats<T> {
  constructor(
    private readonly watchdog: Watchdog<T>,
    private readonly timeoutMs: number,
    private readonly log: Log,
  ) {}

  /** It never rejects. */
  async beat(): Promise<void> {
    if (await this.observe()) await this.lookForFrozen();
  }

  /** Terminates the sessions of a frozen process that blocks this one or is retrying a message. */
  async lookForFrozen(): Promise<void> {
    const live = this.watchdog.live().map(({ number }) => number);
    const request = { live: live.length > 0 ? live : [0], abandoned: [...this.watchdog.abandoned] };
    try {
      const frozen = await this.call(TERMINATE, request);
      if (Number(frozen) > 0) this.log.warn(`terminated ${frozen} database sessions of a frozen consumer`);
    } catch (error) {
      this.log.warn(`cannot check for frozen consumers: ${describe(error)}`);
    }
  }

  /** Tells each slow transaction what its session is doing. Returns whether the server has answered. */
  private async observe(): Promise<boolean> {
    const slow = this.watchdog.slow().map((watch) => ({ watch, wait: watch.wait }));
    const abandoned = [...this.watchdog.abandoned];
    const request = [
      ...slow.map(({ watch: { number, connection, ageMs } }) => ({
        number,
        backend: Object(connection?.client).processID ?? null,
        age: ageMs / 1000,
      })),
      ...abandoned.map((number) => ({ number })),
    ];
    let sessions: Record<number, Seen> = {};
    let isReachable = true;
    try {
      sessions = JSON.parse((await this.call(OBSERVE, request)) || '{}');
    } catch (error) {
      this.log.warn(`cannot send a heartbeat: ${describe(error)}`);
      isReachable = !isConnectionError(error);
    }
    for (const { watch, wait } of slow) {
      wait.seen = [...wait.seen.slice(-1), sessions[watch.number] ?? 'unknown'];
      if (wait.seen.at(-1) === 'working') watch.noteAnswer();
    }
    for (const number of abandoned) if (sessions[number] === 'gone') this.watchdog.abandoned.delete(number);
    return isReachable;
  }

  /** Returns an empty text after the watchdog was closed. */
  private async call(query: string, request: object): Promise<string> {
    let value = '';
    await untraced(() =>
      this.watchdog.transactHeartbeat(async (_, watch) => {
        value = await watch.fetch([query, [JSON.stringify(request)]], setup(watch, this.timeoutMs, 'call'));
      }),
    );
    return value;
  }
}
