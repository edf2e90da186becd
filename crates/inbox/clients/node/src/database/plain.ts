/** Recognises the handlers of a batch that cannot have ended the transaction or rolled back a part of it. */

import type { Client } from 'pg';

const PLAIN = /^\s*(select|insert|update|delete|merge|with)\s/i;

/** Whether the argument of `query` is one statement that reads or writes rows. A custom query can send anything. */
export function isPlain(query: unknown): boolean {
  const { text = query, submit } = Object(query);
  return !submit && typeof text === 'string' && PLAIN.test(text) && !text.includes(';');
}

/** Whether every statement has been answered, and the transaction is open and has not failed. */
export function isIdleInTransaction(client: Client): boolean {
  const { readyForQuery, _queryable: isConnected } = Object(client);
  return readyForQuery && isConnected && client.getTransactionStatus() === 'T';
}
