/**
 * Keeps the library's statements on the primary when Pgpool-II balances reads.
 *
 * The libraries of all languages mark the same statements. The cases are in crates/inbox/tests/commits.json.
 */

export const ON_PRIMARY = '/*NO LOAD BALANCE*/ ';

/** Marks a query, which Pgpool-II could otherwise send to a standby even inside a transaction. */
export function onPrimary(statement: string): string {
  return /^(select|with)/.test(statement) ? ON_PRIMARY + statement : statement;
}
