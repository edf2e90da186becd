/**
 * Keeps Postgres.js from using the connection of a transaction after that connection has closed.
 *
 * The driver rejects such a transaction at once, but still sends its remaining statements and its COMMIT or ROLLBACK.
 * They end the process with a TypeError, or become part of another transaction if the connection has been reopened.
 */

import { setImmediate } from 'node:timers/promises';
import { Guard, withClient } from './revocable';

export function isPostgresJs(client: unknown): boolean {
  return typeof client === 'function' && 'unsafe' in client && 'begin' in client;
}

/**
 * Cancels what a transaction of Drizzle on Postgres.js 4 is waiting for, because that driver hides its socket. It
 * closes the connection if the server does not answer the request.
 */
export function cancelStatements(transaction: unknown): void {
  const client = Object(transaction).session?.client;
  if (typeof client === 'function' && 'unsafe' in client) client.cancel?.()?.catch(() => {});
}

/** Runs `work` in a transaction of Drizzle on Postgres.js. */
export async function whileConnected<T extends object>(
  database: { transaction(work: (transaction: T) => Promise<void>): Promise<unknown> },
  work: (transaction: T) => Promise<void>,
): Promise<unknown> {
  const guard = new Guard('the driver has finished it');
  try {
    return await database.transaction(async (transaction) => {
      try {
        await work(withClient(transaction as Record<string, unknown>, (client) => guard.client(client)) as T);
      } finally {
        // A statement can fail before the transaction is rejected.
        await setImmediate();
        // The driver would send COMMIT or ROLLBACK as soon as this function had finished.
        if (guard.isRevoked) await new Promise(() => {});
      }
    });
  } finally {
    guard.isRevoked = true;
  }
}
