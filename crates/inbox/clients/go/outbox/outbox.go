// Package outbox writes events that the Postrider relay publishes after they are committed.
package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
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
	Traceparent   string
	RoutingKey    string
	Exchange      string
	ContentType   string
}

const emit = `select postrider.emit($1, $2, $3, nullif($4, 'null')::json,
	id => coalesce($5::uuid, gen_random_uuid()), event_version => $6, headers => nullif($7, 'null')::jsonb,
	occurred_at => coalesce($8, now()), aggregate_seq => $9, correlation_id => $10, causation_id => $11,
	traceparent => $12, routing_key => $13, exchange => $14, content_type => $15)::text`

// Emit writes an event in the caller's transaction and returns its id.
func Emit(ctx context.Context, tx pgx.Tx, e Event) (string, error) {
	payload, err := json.Marshal(e.Payload)
	if err != nil {
		return "", fmt.Errorf("encode the payload: %w", err)
	}
	headers, err := json.Marshal(e.Headers)
	if err != nil {
		return "", fmt.Errorf("encode the headers: %w", err)
	}
	var id string
	err = tx.QueryRow(ctx, emit, orNull(e.AggregateType), orNull(e.AggregateID), orNull(e.EventType),
		string(payload), orNull(e.ID), cmp.Or(e.EventVersion, 1), string(headers), orNull(e.OccurredAt),
		orNull(e.AggregateSeq), orNull(e.CorrelationID), orNull(e.CausationID), orNull(e.Traceparent),
		orNull(e.RoutingKey), orNull(e.Exchange), orNull(e.ContentType)).Scan(&id)
	return id, err
}

func orNull[T comparable](value T) *T {
	var zero T
	if value == zero {
		return nil
	}
	return &value
}
