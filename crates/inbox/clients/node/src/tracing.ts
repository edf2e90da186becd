/** Carries the W3C trace context from `emit` to the handler, if `@opentelemetry/api` is installed. */

import type * as Api from '@opentelemetry/api';
import { describe } from './errors';
import type { Message } from './inbox';

const api = load();

function load(): typeof Api | undefined {
  try {
    return require('@opentelemetry/api');
  } catch {
    return undefined;
  }
}

export function traceparent(): string | undefined {
  const span = api?.trace.getActiveSpan()?.spanContext();
  if (!span || !api?.isSpanContextValid(span)) return undefined;
  return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, '0')}`;
}

/** Runs a handler in a span that is a child of the span that emitted the message. */
export function inSpan(consumer: string, message: Message, handle: () => Promise<unknown>): Promise<unknown> {
  const parent =
    api && /^00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})$/.exec(`${message.headers?.traceparent}`);
  if (!api || !parent) return handle();
  const [, traceId = '', spanId = '', flags = ''] = parent;
  const remote = { traceId, spanId, traceFlags: Number.parseInt(flags, 16), isRemote: true };
  const context = api.trace.setSpanContext(api.context.active(), remote);
  const options = { kind: api.SpanKind.CONSUMER, attributes: { 'messaging.message.id': message.id } };
  return api.trace
    .getTracer('postrider')
    .startActiveSpan(`process ${consumer}`, options, context, async (span) => {
      try {
        return await handle();
      } catch (error) {
        span.setStatus({ code: api.SpanStatusCode.ERROR, message: describe(error) });
        throw error;
      } finally {
        span.end();
      }
    });
}
