/** Tells what a database's error means, by its SQLSTATE. */

import { sqlstate } from '../model/errors';

/** Whether PostgreSQL aborted the transaction for a serialization failure or a deadlock. */
export function isConflict(error: unknown): boolean {
  return ['40001', '40P01'].includes(sqlstate(error));
}

/** Whether an error may mean that the connection is lost or was never made. */
export function isConnectionError(error: unknown): boolean {
  return /^($|08|57P)/.test(sqlstate(error));
}

/** Whether an error can mean that a pool, a pooler or the server has no connection to spare. */
export function isRefusal(error: unknown): boolean {
  return isConnectionError(error) || sqlstate(error) === '53300';
}

/** Whether a statement has reached its time limit, or that for a lock. */
export function isTimeout(error: unknown): boolean {
  return ['55P03', '57014'].includes(sqlstate(error));
}

/** Whether the server has ended a session that was idle for longer than a handler may run. */
export function isIdleTimeout(error: unknown): boolean {
  return sqlstate(error) === '25P03';
}

/** Whether a function of the inbox, or its schema, does not exist. */
export function isMissingInbox(error: unknown): boolean {
  return ['42883', '3F000'].includes(sqlstate(error));
}

/** Whether one of the library's statements has failed as it does on a standby. */
export function isStandby(error: unknown): boolean {
  return ['25006', '0A000', '55000'].includes(sqlstate(error));
}

/** Whether the database refused a message's own id or sequence number, so that waiting does not help. */
export function isAboutTheMessage(error: unknown): boolean {
  return /^(22P0[25]|22021|22003|PR00[45])$/.test(sqlstate(error));
}
