package inbox

import (
	"cmp"
	"context"
	"strings"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"postrider/internal/cause"
)

// Handler writes through the given transaction, and neither commits nor rolls back.
type Handler func(ctx context.Context, m Message, tx pgx.Tx) error

// HandlerOf is a [Handler] that receives all properties of a message, and a transaction of any type.
type HandlerOf[T any] func(ctx context.Context, m Delivery, tx T) error

func (h Handler) ofDeliveries() HandlerOf[pgx.Tx] {
	return func(ctx context.Context, m Delivery, tx pgx.Tx) error { return h(ctx, m.Message, tx) }
}

// start runs the handler in its span and in another goroutine. The channel receives its error or its panic.
func (a *attempt[T]) start(ctx context.Context, handler HandlerOf[T], m Delivery, argument T, s session) <-chan error {
	m = m.clone() // The handler may change its message, which must be stored as it arrived.
	ids := cause.IDs{Causation: m.ID}
	// An id that cannot be stored or sent would make the handler's events fail.
	if isText(m.CorrelationID) && len(m.CorrelationID) <= 255 {
		ids.Correlation = m.CorrelationID
	}
	ctx = cause.With(ctx, ids)
	var span trace.Span
	var endMetrics func()
	lent, takeBack := lend(argument, s)
	call := func() error {
		ctx, span = a.startSpan(ctx, m)
		endMetrics = a.reporter.metrics.startHandler(ctx)
		return handler(ctx, m, lent)
	}
	return startProtected("the handler", call, func(err error) {
		defer takeBack()
		if endMetrics != nil {
			a.cleanUp(endMetrics)
		}
		if span != nil {
			a.cleanUp(func() { recordFailure(span, err) })
			a.cleanUp(func() { span.End() })
		}
	})
}

// cleanUp runs a step that follows a handler and calls the application's telemetry. A panic is only logged, so that it
// neither replaces the handler's error nor skips the next step.
func (a *attempt[T]) cleanUp(step func()) {
	defer func() {
		if value := recover(); value != nil {
			a.config.Logger.Warn("the cleanup after a handler has panicked", "panic", value)
		}
	}()
	step()
}

// startSpan starts a span by OpenTelemetry's conventions for messaging, as a child of the span that emitted the message.
func (a *attempt[T]) startSpan(ctx context.Context, m Delivery) (context.Context, trace.Span) {
	options := []trace.SpanStartOption{trace.WithSpanKind(trace.SpanKindConsumer)}
	if link := trace.LinkFromContext(ctx); link.SpanContext.IsValid() {
		options = append(options, trace.WithLinks(link)) // This is the span of a framework that calls a processor.
	}
	var parent trace.SpanContext
	if header, traced := m.Headers["traceparent"].(string); traced {
		carrier := propagation.MapCarrier{"traceparent": header}
		parent = trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier))
	}
	if parent.IsValid() {
		ctx = trace.ContextWithRemoteSpanContext(ctx, parent)
	} else {
		options = append(options, trace.WithNewRoot())
	}
	ctx, span := otel.Tracer("postrider").Start(ctx, "process "+cmp.Or(a.config.Queue, a.inbox.Consumer), options...)
	if !span.IsRecording() {
		return ctx, span
	}
	span.SetAttributes(attribute.Int("messaging.message.body.size", len(m.Body)))
	for _, pair := range [][2]string{
		{"messaging.system", "rabbitmq"},
		{"messaging.operation.type", "process"},
		{"messaging.operation.name", "process"},
		{"messaging.destination.name", a.config.Queue},
		{"messaging.consumer.group.name", a.inbox.Consumer},
		{"messaging.message.id", m.ID},
		{"messaging.message.conversation_id", m.CorrelationID},
		{"messaging.rabbitmq.destination.routing_key", m.RoutingKey},
	} {
		if pair[1] != "" {
			span.SetAttributes(attribute.String(pair[0], strings.ToValidUTF8(pair[1], "\uFFFD")))
		}
	}
	return ctx, span
}

func recordFailure(span trace.Span, err error) {
	if err != nil && span.IsRecording() {
		kind := attribute.String("exception.type", errorType(err))
		details := []attribute.KeyValue{kind, attribute.String("exception.message", describe(err))}
		if stack := stackOf(err); stack != "" {
			details = append(details, attribute.String("exception.stacktrace", strings.ToValidUTF8(stack, "?")))
		}
		// RecordError would name the type of the outermost wrapper.
		span.AddEvent("exception", trace.WithAttributes(details...))
		span.SetAttributes(attribute.String("error.type", errorType(err)))
		span.SetStatus(codes.Error, describe(err))
	}
}
