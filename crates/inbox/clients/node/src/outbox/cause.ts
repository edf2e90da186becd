/** Carries the ids of the message that is being handled to `emit` and `schedule`. */

import { AsyncLocalStorage } from 'node:async_hooks';
import type { Delivered } from '../model/message';

interface Cause {
  correlationId?: string;
  causationId?: string;
}

const storage = new AsyncLocalStorage<Cause>();

export function currentCause(): Cause {
  return storage.getStore() ?? {};
}

export async function causedBy<R>({ id, correlationId }: Delivered, handle: () => Promise<R>): Promise<R> {
  // PostgreSQL cannot store a NUL, so such an id would make every `emit` of the handler fail.
  const storable = correlationId && !`${correlationId}`.includes('\0');
  const cause: Cause = { correlationId: storable ? correlationId : undefined, causationId: id };
  try {
    return await storage.run(cause, handle);
  } finally {
    // Timers and sockets that the handler has created keep its context after it has returned.
    cause.correlationId = cause.causationId = undefined;
  }
}
