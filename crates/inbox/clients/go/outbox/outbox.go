// Package outbox writes events that the Postrider relay publishes after they are committed.
package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/propagation"
)

// Event is a row of postrider.outbox. Fields with their zero value take the table's defaults.
type Event struct {
	AggregateType string
	AggregateID   string
	EventType     string
	// Payload is encoded with encoding/json. Use json.RawMessage for text that is already JSON.
	Payload any

	ID            string
	EventVersion  int32
	Headers       map[string]any
	OccurredAt    time.Time
	AggregateSeq  int64
	CorrelationID string
	CausationID   string
	// Traceparent defaults to the OpenTelemetry span in the context.
	Traceparent string
	RoutingKey  string
	Exchange    string
	ContentType string
}

const emit = `select postrider.emit($1, $2, $3, nullif($4, 'null')::json,
	id => coalesce($5::uuid, gen_random_uuid()), event_version => $6, headers => nullif($7, 'null')::jsonb,
	occurred_at => coalesce($8, now()), aggregate_seq => $9, correlation_id => $10, causation_id => $11,
	traceparent => $12, routing_key => $13, exchange => $14, content_type => $15`

const cancel = "select postrider.cancel($1::text)::text"

// SQLTx is a transaction of database/sql: a [*sql.Tx], or the Statement.ConnPool of a GORM transaction.
type SQLTx interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Emit writes an event in the caller's transaction and returns its id.
func Emit(ctx context.Context, tx pgx.Tx, e Event) (string, error) {
	return EmitAt(ctx, tx, e, time.Time{})
}

// EmitAt writes an event that is not sent before dueAt. The zero time means at once.
func EmitAt(ctx context.Context, tx pgx.Tx, e Event, dueAt time.Time) (string, error) {
	return e.write(ctx, dueAt, func(query string, arguments ...any) pgx.Row { return tx.QueryRow(ctx, query, arguments...) })
}

// EmitSQL is like [Emit], for database/sql and the ORMs that are built on it.
func EmitSQL(ctx context.Context, tx SQLTx, e Event) (string, error) {
	return EmitAtSQL(ctx, tx, e, time.Time{})
}

// EmitAtSQL is like [EmitAt], for database/sql and the ORMs that are built on it.
func EmitAtSQL(ctx context.Context, tx SQLTx, e Event, dueAt time.Time) (string, error) {
	if _, isTransaction := tx.(interface{ Commit() error }); !isTransaction {
		slog.WarnContext(ctx, "an event was emitted outside a transaction, so it commits even if your other writes do not")
	}
	return e.write(ctx, dueAt, func(query string, arguments ...any) pgx.Row {
		return tx.QueryRowContext(ctx, query, arguments...)
	})
}

// Cancel cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored.
func Cancel(ctx context.Context, tx pgx.Tx, id string) error {
	return tx.QueryRow(ctx, cancel, id).Scan(new(any))
}

// CancelSQL is like [Cancel], for database/sql and the ORMs that are built on it.
func CancelSQL(ctx context.Context, tx SQLTx, id string) error {
	return tx.QueryRowContext(ctx, cancel, id).Scan(new(any))
}

func (e Event) write(ctx context.Context, dueAt time.Time, queryRow func(string, ...any) pgx.Row) (string, error) {
	payload, err := json.Marshal(e.Payload)
	if err != nil {
		return "", fmt.Errorf("encode the payload: %w", err)
	}
	headers, err := json.Marshal(e.Headers)
	if err != nil {
		return "", fmt.Errorf("encode the headers: %w", err)
	}
	trace := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, trace)
	e.Traceparent = cmp.Or(e.Traceparent, trace["traceparent"])
	query, arguments := emit, []any{orNull(e.AggregateType), orNull(e.AggregateID), orNull(e.EventType),
		string(payload), orNull(e.ID), cmp.Or(e.EventVersion, 1), string(headers), orNull(e.OccurredAt),
		orNull(e.AggregateSeq), orNull(e.CorrelationID), orNull(e.CausationID), orNull(e.Traceparent),
		orNull(e.RoutingKey), orNull(e.Exchange), orNull(e.ContentType)}
	if !dueAt.IsZero() { // Older schemas do not have this argument.
		query, arguments = query+", due_at => $16", append(arguments, dueAt)
	}
	var id string
	err = queryRow(query+")::text", arguments...).Scan(&id)
	return id, err
}

func orNull[T comparable](value T) *T {
	var zero T
	if value == zero {
		return nil
	}
	return &value
}
