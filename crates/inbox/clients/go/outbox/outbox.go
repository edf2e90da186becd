// Package outbox writes events that the Postrider relay publishes after they are committed.
package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/propagation"

	"postrider/internal/cause"
	"postrider/internal/routing"
	"postrider/internal/txerror"
)

// Event is a row of postrider.outbox. Fields with their zero value take the table's defaults.
type Event struct {
	AggregateType string
	AggregateID   string
	EventType     string
	// Payload is encoded with encoding/json. Use json.RawMessage for text that is already JSON.
	Payload any

	ID           string
	EventVersion int32
	// Headers should have strings, numbers, booleans or nil as values after encoding/json has encoded them.
	Headers      map[string]any
	OccurredAt   time.Time
	AggregateSeq int64
	// CorrelationID defaults to that of the message whose handler received the context.
	CorrelationID string
	// CausationID defaults to the id of that message.
	CausationID string
	// Traceparent defaults to the OpenTelemetry span in the context.
	Traceparent string
	RoutingKey  string
	Exchange    string
	ContentType string
}

// newID is the expression of postrider.uuidv7, which the schemas of releases before 0.4 lack.
const newID = `(lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0')
	|| '7' || substr(gen_random_uuid()::text, 16))::uuid`

// columns are the arguments that postrider.emit and postrider.schedule share.
const columns = `$1, $2, $3, nullif($4, 'null')::json,
	id => coalesce($5::uuid, ` + newID + `), event_version => $6, headers => nullif($7, 'null')::jsonb,
	occurred_at => coalesce($8, now()), aggregate_seq => $9, correlation_id => $10, causation_id => $11,
	traceparent => $12, routing_key => $13, exchange => $14, content_type => $15`

const cancel = "select postrider.cancel($1::text)::text"

const cancelTimer = "select postrider.cancel($1::text, $2::text, $3::text)::text"

// SQLTx is a transaction of database/sql: a [*sql.Tx], or the Statement.ConnPool of a GORM transaction.
// The functions return an error for a value that is not a transaction, which they recognize by its method Commit.
type SQLTx interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Emit writes an event in the caller's transaction and returns its id.
func Emit(ctx context.Context, tx pgx.Tx, e Event) (string, error) {
	return EmitAt(ctx, tx, e, time.Time{})
}

// EmitAt writes an event that is not sent before dueAt. The zero time means at once.
func EmitAt(ctx context.Context, tx pgx.Tx, e Event, dueAt time.Time) (string, error) {
	return e.write(ctx, dueAt, nil, onPgx(ctx, tx))
}

// EmitSQL is like [Emit], for database/sql and the ORMs that are built on it.
func EmitSQL(ctx context.Context, tx SQLTx, e Event) (string, error) {
	return EmitAtSQL(ctx, tx, e, time.Time{})
}

// EmitAtSQL is like [EmitAt], for database/sql and the ORMs that are built on it.
func EmitAtSQL(ctx context.Context, tx SQLTx, e Event, dueAt time.Time) (string, error) {
	return e.write(ctx, dueAt, nil, onSQL(ctx, tx))
}

// Schedule sets a timer in the caller's transaction, replacing its pending event, and returns the new event's id.
// The name identifies the timer within its aggregate. If it is empty, the event type is used.
func Schedule(ctx context.Context, tx pgx.Tx, e Event, dueAt time.Time, name string) (string, error) {
	return e.write(ctx, dueAt, &name, onPgx(ctx, tx))
}

// ScheduleSQL is like [Schedule], for database/sql and the ORMs that are built on it.
func ScheduleSQL(ctx context.Context, tx SQLTx, e Event, dueAt time.Time, name string) (string, error) {
	return e.write(ctx, dueAt, &name, onSQL(ctx, tx))
}

// CancelTimer cancels the pending event of a timer, if there is one, in the caller's transaction.
func CancelTimer(ctx context.Context, tx pgx.Tx, aggregateType, aggregateID, name string) error {
	return onPgx(ctx, tx).scan(new(any), cancelTimer, aggregateType, aggregateID, name)
}

// CancelTimerSQL is like [CancelTimer], for database/sql and the ORMs that are built on it.
func CancelTimerSQL(ctx context.Context, tx SQLTx, aggregateType, aggregateID, name string) error {
	return onSQL(ctx, tx).scan(new(any), cancelTimer, aggregateType, aggregateID, name)
}

// Cancel cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored.
func Cancel(ctx context.Context, tx pgx.Tx, id string) error {
	return onPgx(ctx, tx).scan(new(any), cancel, id)
}

// CancelSQL is like [Cancel], for database/sql and the ORMs that are built on it.
func CancelSQL(ctx context.Context, tx SQLTx, id string) error {
	return onSQL(ctx, tx).scan(new(any), cancel, id)
}

type rowQuery func(result any, query string, arguments ...any) error

func (q rowQuery) scan(result any, query string, arguments ...any) error {
	return txerror.Explain(q(result, query, arguments...))
}

func onPgx(ctx context.Context, tx pgx.Tx) rowQuery {
	return func(result any, query string, arguments ...any) error {
		return tx.QueryRow(ctx, routing.OnPrimary(query), arguments...).Scan(result)
	}
}

func onSQL(ctx context.Context, tx SQLTx) rowQuery {
	return func(result any, query string, arguments ...any) error {
		if _, isTransaction := tx.(interface{ Commit() error }); !isTransaction {
			return errors.New("an event must commit with your other writes: call this function in a transaction")
		}
		return tx.QueryRowContext(ctx, routing.OnPrimary(query), arguments...).Scan(result)
	}
}

// write calls postrider.schedule if timer points to a name, and otherwise postrider.emit.
func (e Event) write(ctx context.Context, dueAt time.Time, timer *string, queryRow rowQuery) (string, error) {
	payload, err := json.Marshal(e.Payload)
	if err != nil {
		return "", fmt.Errorf("encode the payload: %w", err)
	}
	headers, err := encodeHeaders(ctx, e.Headers)
	if err != nil {
		return "", err
	}
	ids := cause.From(ctx)
	e.CorrelationID, e.CausationID = cmp.Or(e.CorrelationID, ids.Correlation), cmp.Or(e.CausationID, ids.Causation)
	trace := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, trace)
	e.Traceparent = cmp.Or(e.Traceparent, trace["traceparent"])
	query, arguments := "select postrider.emit("+columns, []any{orNull(e.AggregateType), orNull(e.AggregateID), orNull(e.EventType),
		string(payload), orNull(e.ID), cmp.Or(e.EventVersion, 1), string(headers), orNull(e.OccurredAt),
		orNull(e.AggregateSeq), orNull(e.CorrelationID), orNull(e.CausationID), orNull(e.Traceparent),
		orNull(e.RoutingKey), orNull(e.Exchange), orNull(e.ContentType)}
	if timer != nil {
		query = "select postrider.schedule(" + columns + ", due_at => $16, name => $17"
		arguments = append(arguments, orNull(dueAt), orNull(*timer))
	} else if !dueAt.IsZero() { // Older schemas do not have this argument.
		query, arguments = query+", due_at => $16", append(arguments, dueAt)
	}
	var id string
	err = queryRow.scan(&id, query+")::text", arguments...)
	return id, err
}

func orNull[T comparable](value T) *T {
	var zero T
	if value == zero {
		return nil
	}
	return &value
}
