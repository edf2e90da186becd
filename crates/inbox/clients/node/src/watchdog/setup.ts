/** The first statements of every transaction of the library. */

/**
 * Overrides the role's defaults, locally so that a pooler can be used, and names the transaction. The server ends a
 * short call whose client has gone silent, but a handler may be idle for any time.
 */
export function setup(
  { number }: { number: number },
  timeoutMs: number,
  purpose: 'call' | 'handler',
  { lockTimeoutMs = 0 } = {},
): [string, string] {
  return [
    `set transaction ${purpose === 'call' ? 'isolation level read committed ' : ''}read write`,
    `select set_config('statement_timeout', '${timeoutMs}', true) as a,
      set_config('lock_timeout', '${lockTimeoutMs}', true) as b,
      set_config('idle_in_transaction_session_timeout', '${purpose === 'call' ? '20s' : '0'}', true) as c,
      pg_advisory_xact_lock_shared(1886352244, ${number})::text as d`,
  ];
}
