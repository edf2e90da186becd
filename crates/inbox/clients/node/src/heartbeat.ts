/** The statements by which a process shows that it is alive, and learns what the server is doing for it. */

import { fetch } from './database';
import type { Fallbacks } from './fallbacks';
import type { Reporter } from './reporter';
import type { Session } from './session';
import { setup } from './transaction';
import type { Work } from './watchdog';

/** `hidden` means that pg_stat_activity does not show the state of the session. */
export type Activity = 'working' | 'waiting' | 'hidden';

/** Limits the list during a long outage. postrider.inbox_heartbeat finds the others if they block anything. */
const ABANDONED_MAX = 1000;

const SET_ROLE = "select set_config('role', $1::text, true)";

export class Heartbeat {
  /** The numbers of transactions that were given up, and may still hold locks on the server. */
  private readonly abandoned: number[] = [];

  constructor(
    private readonly timeoutMs: number,
    private readonly fallbacks: Fallbacks,
    private readonly reporter: Reporter,
  ) {}

  /** Makes the next heartbeat terminate the session on the server. */
  abandon({ number }: Session): void {
    if (this.abandoned.length < ABANDONED_MAX) this.abandoned.push(number);
  }

  /** Returns the activity of each session that the server still has, by its number. */
  async send(
    sessions: Session[],
    transact: (work: Work<unknown>) => Promise<void>,
  ): Promise<Record<number, Activity>> {
    const abandoned = [...this.abandoned];
    const ask = async (findFrozen: boolean) => {
      let answer = '';
      await transact(async (_, sql, own) => {
        const live = (sessions.length > 0 ? sessions : [own]).map(({ number }) => number);
        const found = await fetch(sql, [announce(live, findFrozen)], setup(own, this.timeoutMs, 'call'));
        const [role, frozen]: [string, number[]] = JSON.parse(found);
        // After SET ROLE, only the login's own role can see and terminate its other sessions.
        if (role !== 'none') await fetch(sql, [SET_ROLE, ['none']]);
        answer = await fetch(sql, [examine(live, abandoned, frozen)]);
        if (role !== 'none') await fetch(sql, [SET_ROLE, [role]]);
      });
      return answer;
    };
    const answer = (await this.fallbacks.optional('inbox_heartbeat', ask(true))) || (await ask(false));
    const { frozen, activities } = JSON.parse(answer);
    this.abandoned.splice(0, abandoned.length);
    if (frozen > 0) this.reporter.warn(`terminated ${frozen} database sessions of a frozen consumer`);
    return activities ?? {};
  }
}

/** Selects the current role, and the backends of frozen processes. */
function announce(live: number[], findFrozen: boolean): string {
  const frozen = `array(select postrider.inbox_heartbeat(process) from unnest('{${live}}'::integer[]) as process)`;
  return `select json_build_array(current_setting('role'), ${findFrozen ? frozen : "'{}'::integer[]"})::text`;
}

/** A commit that waits for a synchronous standby is never terminated, because it would become visible unreplicated. */
function examine(live: number[], abandoned: number[], frozen: number[]): string {
  const ours = `'{${live}}'::integer[]`;
  return `with held as materialized (
      select l.objid::integer as number, pid, a.usename, a.state, coalesce(a.wait_event, '') as wait_event
      from pg_locks l left join pg_stat_activity a using (pid)
      where l.locktype = 'advisory' and l.classid = 1886352244 and l.objsubid = 2
        and l.database = (select oid from pg_database where datname = current_database()))
    select json_build_object(
      'frozen', (select count(pg_terminate_backend(pid)) from held
        where pid = any ('{${frozen}}'::integer[]) and number <> all (${ours}) and wait_event <> 'SyncRep'),
      'abandoned', (select count(pg_terminate_backend(pid)) from held
        where number = any ('{${abandoned}}'::integer[]) and pg_has_role(usename, 'usage') and wait_event <> 'SyncRep'),
      'activities', (select json_object_agg(number, case
          when state is null or state = 'disabled' then 'hidden'
          when state = 'active' and wait_event not in ('ClientRead', 'ClientWrite', 'SyncRep') then 'working'
          else 'waiting' end)
        from held where number = any (${ours})))::text`;
}
