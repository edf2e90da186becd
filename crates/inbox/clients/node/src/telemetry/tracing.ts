/** Carries the W3C trace context from `emit` to the handler, if `@opentelemetry/api` is installed. */

import { describe, stackOf, typeOf } from '../model/errors';
import type { Delivered } from '../model/message';
import { api } from './api';

export function traceparent(): string | undefined {
  const span = api?.trace.getSpan(api.context.active())?.spanContext();
  if (!span || !api?.isSpanContextValid(span)) return undefined;
  return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, '0')}`;
}

/** Keeps the instrumentation of pg or an ORM from recording the library's periodic statements. */
export function untraced<R>(work: () => R): R {
  if (!api) return work();
  // This is the key of `suppressTracing` in @opentelemetry/core, which the application need not have.
  const key = api.createContextKey('OpenTelemetry SDK Context Key SUPPRESS_TRACING');
  return api.context.with(api.context.active().setValue(key, true), work);
}

/** Runs a handler in a span that is a child of the span that emitted the message, or else a root. */
export function inSpan(
  consumer: string,
  queue: string,
  message: Delivered,
  handle: () => Promise<unknown>,
): Promise<unknown> {
  if (!api) return handle();
  const { context, trace, SpanKind, SpanStatusCode } = api;
  const [, traceId, spanId = '', flags = ''] =
    /^00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})$/.exec(`${message.headers.traceparent}`) ?? [];
  const remote = traceId && { traceId, spanId, traceFlags: Number.parseInt(flags, 16), isRemote: true };
  const parent = remote ? trace.setSpanContext(context.active(), remote) : context.active();
  const attributes = {
    'messaging.system': 'rabbitmq',
    'messaging.operation.type': 'process',
    'messaging.operation.name': 'process',
    'messaging.destination.name': queue || undefined,
    'messaging.consumer.group.name': consumer,
    'messaging.message.id': message.id,
    'messaging.message.conversation_id': message.correlationId,
    'messaging.message.body.size': message.body.length,
    'messaging.rabbitmq.destination.routing_key': message.routingKey,
  };
  const options = { kind: SpanKind.CONSUMER, root: !remote, attributes };
  return trace
    .getTracer('postrider')
    .startActiveSpan(`process ${queue || consumer}`, options, parent, async (span) => {
      try {
        return await handle();
      } catch (error) {
        span.setAttribute('error.type', typeOf(error));
        span.recordException({ name: typeOf(error), message: describe(error), stack: stackOf(error) });
        span.setStatus({ code: SpanStatusCode.ERROR, message: describe(error) });
        throw error;
      } finally {
        span.end();
      }
    });
}
