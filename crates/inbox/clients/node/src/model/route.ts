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
  const resent = asRoute(headers.postrider_exchange, headers.postrider_routing_key);
  return { ...message, ...(resent ?? deadRoute(headers, message.routingKey ?? '')) };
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
