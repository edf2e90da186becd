/**
 * The exchange and routing key of a message that has returned to a queue through the default exchange.
 *
 * The libraries of all languages are tested against the same cases, in crates/inbox/tests/routes.json.
 */

import type { Delivered } from './message';

interface Route {
  exchange: string;
  routingKey: string;
}

export function withOriginalRoute(message: Delivered): Delivered {
  if (message.exchange) return message;
  const { headers } = message;
  const parked = parkedRoute(message);
  const resent = asRoute(headers.postrider_exchange, headers.postrider_routing_key);
  const queue = (parked ?? message).routingKey ?? '';
  // A route through the default exchange comes last, because it may be that of an earlier return.
  const route = parked?.exchange ? parked : (resent ?? deadRoute(headers, queue) ?? parked);
  return route ? { ...message, ...route } : message;
}

/** Ignores headers that were copied from another message. Releases before 0.12 recorded no id. */
function parkedRoute({ id, routingKey, headers }: Delivered): Route | undefined {
  const parkedId = headers.inbox_parked_message_id;
  const isOwn = parkedId === undefined ? headers.inbox_parked_queue === (routingKey ?? '') : parkedId === id;
  return isOwn ? asRoute(headers.inbox_parked_exchange, headers.inbox_parked_routing_key) : undefined;
}

/** The route by which the message had reached `queue` before the broker dead-lettered it. */
function deadRoute(headers: Record<string, unknown>, queue: string): Route | undefined {
  const deaths = headers['x-death'];
  if (!Array.isArray(deaths)) return undefined;
  return deaths
    .filter((death) => death?.queue === queue && Array.isArray(death['routing-keys']))
    .map((death) => asRoute(death.exchange, death['routing-keys'][0]))
    .find((route) => route?.exchange);
}

function asRoute(exchange: unknown, routingKey: unknown): Route | undefined {
  const isText = typeof exchange === 'string' && typeof routingKey === 'string';
  return isText ? { exchange, routingKey } : undefined;
}
