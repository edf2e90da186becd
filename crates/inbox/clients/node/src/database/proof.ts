/**
 * Asks PostgreSQL whether a transaction was committed, so that no adapter has to be trusted.
 *
 * The server answers COMMIT in an aborted transaction with a rollback and no error, and the drivers return normally.
 * The first statement of a transaction therefore also fetches a ticket, which names the transaction and the run of the
 * server. After the commit, the library asks what has become of that ticket.
 *
 * The libraries of all languages send the same statements, which are in crates/inbox/tests/commits.json.
 */

/**
 * Another server, or the same one after a crash, can give the id to another transaction. The crash of a single process
 * keeps the start time, but resets the statistics. Before version 15, reading those is slow.
 */
const SERVER_RUN =
  "concat(extract(epoch from pg_postmaster_start_time()), '/'," +
  " case when current_setting('server_version_num')::integer >= 150000" +
  ' then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)';

const TICKET = `concat(pg_current_xact_id(), ' ', ${SERVER_RUN})`;

/** The answer `nested` means that the adapter has used a savepoint in the transaction of a test. */
export const QUESTION =
  `select case when split_part(ticket, ' ', 2) <> ${SERVER_RUN} then 'unknown'` +
  " when split_part(ticket, ' ', 1) = pg_current_xact_id_if_assigned()::text then 'nested'" +
  " else pg_xact_status(split_part(ticket, ' ', 1)::xid8) end" +
  ' from (select $1::text as ticket) as asked';

/** The driver or the adapter has reported a commit, but the server has not committed. */
export class RolledBackError extends Error {
  constructor() {
    super(
      'PostgreSQL rolled the transaction back instead of committing it: look for a callback or a cursor that ' +
        'ignores an SQL error, or rolls back, just before the commit',
    );
  }
}

/**
 * The server has not said whether it committed. This costs no attempt, and the next claim decides. The error has no
 * cause, because the SQLSTATE of that would be blamed on the message.
 */
export class UnknownOutcomeError extends Error {
  constructor(reason: string) {
    super(`cannot tell whether the transaction was committed: ${reason}`);
  }
}

/** What has to be proven about one call of an adapter. If that repeats the work, the last run counts. */
export class Proof {
  /** Is set if the commit can lead to an acknowledgement. */
  ticket?: string;
  isWaived = false;
  private runs = 0;

  /** Splits the result of a claim or of a query from `withTicket`, and returns the query's own value. */
  takeTicket(answer: string): string {
    const [value = '', ticket] = answer.split('@');
    [this.ticket, this.isWaived] = [ticket, false];
    this.runs += 1;
    return value;
  }

  /** A duplicate is the server's word about an earlier commit, unless an earlier run may have made the claim. */
  waiveForDuplicates(): void {
    this.isWaived = this.runs === 1;
  }
}

/** Appends the ticket to the single value of a query, which must not contain `@`. */
export function withTicket(query: string): string {
  return `select concat((${query}), '@', ${TICKET})`;
}

/** Interprets an answer to `QUESTION`. */
export function meaningOf(answer: string): 'committed' | 'rolled_back' | 'unknown' {
  if (answer === 'committed' || answer === 'nested') return 'committed';
  return answer === 'aborted' ? 'rolled_back' : 'unknown';
}
