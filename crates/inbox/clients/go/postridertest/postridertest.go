// Package postridertest has helpers for an application's tests. They need PostgreSQL, but no relay, broker or
// replication.
//
// The argument db is a connection, pool or transaction of either pgx or database/sql.
package postridertest

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"postrider/inbox"
	"postrider/internal/header"
	"postrider/internal/routing"
)

// Event is an event in the outbox. It may gain fields.
type Event struct {
	ID            string
	AggregateType string
	AggregateID   string
	EventType     string
	Payload       json.RawMessage
	// DueAt is the zero time unless the event is scheduled.
	DueAt time.Time
	// Cancelled is whether it was cancelled, or replaced by another event of its timer, before it was due.
	Cancelled bool
	// Message is what a relay with the default configuration publishes for it.
	Message inbox.Delivery
}

// Install creates the outbox and the inbox, or brings them up to date. A Go module cannot contain the SQL, so pass
// schema.sql, inbox.sql and inbox_deferred.sql, in this order. `postrider sql NAME` prints each file.
func Install(ctx context.Context, db any, scripts ...string) error {
	if len(scripts) == 0 {
		return errors.New("pass schema.sql, inbox.sql and inbox_deferred.sql: `postrider sql NAME` prints each file")
	}
	script, lock := strings.Join(scripts, "\n"), ""
	// The files of releases before 0.4 do not serialize concurrent runs themselves.
	if !strings.Contains(script, "'postrider init'") {
		lock = "perform pg_advisory_xact_lock(hashtextextended('postrider init', 0));"
	}
	// The scripts are encoded, so that no driver finds placeholders in them.
	return run(ctx, db, fmt.Sprintf("do $$ begin %s execute convert_from(decode('%x', 'hex'), 'utf8'); end $$", lock, script), nil)
}

// Reset deletes all events, timers and cancellations, and the inbox's handled and deferred messages.
func Reset(ctx context.Context, db any) error {
	return run(ctx, db, `do $$ begin
		if to_regclass('postrider.outbox') is not null then
			delete from postrider.outbox; delete from postrider.timer; delete from postrider.cancellation;
		end if;
		if to_regclass('postrider.inbox') is not null then
			delete from postrider.inbox; delete from postrider.inbox_sequence;
		end if;
		if to_regclass('postrider.inbox_deferred') is not null then
			delete from postrider.inbox_deferred; delete from postrider.inbox_discarded_seq;
			delete from postrider.inbox_usage; delete from postrider.inbox_turn;
		end if;
	end $$`, nil)
}

// Emitted returns the events in the outbox, in the order in which they were written.
func Emitted(ctx context.Context, db any) ([]Event, error) {
	var text string
	const query = "select coalesce(json_agg(e order by e.number), '[]')::text from postrider.emitted() e"
	if err := run(ctx, db, query, &text); err != nil {
		return nil, err
	}
	var rows []row
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	if err := decoder.Decode(&rows); err != nil {
		return nil, err
	}
	events := make([]Event, len(rows))
	for i, r := range rows {
		events[i] = r.event()
		if err := events[i].requireFlat(); err != nil {
			return nil, err
		}
	}
	return events, nil
}

// Deliver runs the handler once through the inbox, on a new pgx connection, and commits. Any error is returned at once,
// after the handler's work has been rolled back.
func Deliver(ctx context.Context, databaseURL string, in inbox.Inbox, e Event, handler inbox.Handler) (inbox.Verdict, error) {
	return DeliverWith(ctx, databaseURL, in, e, func(ctx context.Context, m inbox.Delivery, tx pgx.Tx) error {
		return handler(ctx, m.Message, tx)
	})
}

// DeliverWith is like [Deliver], for a handler of [inbox.Inbox.ConsumeWith].
func DeliverWith(ctx context.Context, databaseURL string, in inbox.Inbox, e Event, handler inbox.HandlerOf[pgx.Tx]) (inbox.Verdict, error) {
	if err := e.requireFlat(); err != nil {
		return "", err
	}
	return in.ProcessOnce(ctx, e.Message, handler, options(databaseURL))
}

// DeliverIn is like [Deliver], but uses the transactions of database/sql or an ORM.
func DeliverIn[T any](ctx context.Context, database inbox.Database[T], in inbox.Inbox, e Event, handler inbox.HandlerOf[T]) (inbox.Verdict, error) {
	if err := e.requireFlat(); err != nil {
		return "", err
	}
	return inbox.ProcessOnceIn(ctx, in, database, e.Message, handler, options(""))
}

// requireFlat refuses an event that a relay with the default configuration quarantines for a nested header.
func (e Event) requireFlat() error {
	if e.ID == "" {
		return nil // The test has built a message, which need not come from the relay.
	}
	for name, value := range e.Message.Headers {
		switch value.(type) {
		case map[string]any, []any:
			if !header.IsReserved(name) {
				return fmt.Errorf("event %s (%s): %s", e.ID, e.EventType, header.DescribeNested(name))
			}
		}
	}
	return nil
}

// options turns the log off, because every error is returned.
func options(databaseURL string) inbox.Options {
	return inbox.Options{DatabaseURL: databaseURL, Logger: slog.New(slog.DiscardHandler)}
}

// row is a row of postrider.emitted().
type row struct {
	ID            string         `json:"id"`
	AggregateType string         `json:"aggregate_type"`
	AggregateID   string         `json:"aggregate_id"`
	EventType     string         `json:"event_type"`
	Body          string         `json:"body"`
	DueMicros     *int64         `json:"due_us"`
	Cancelled     bool           `json:"cancelled"`
	CorrelationID string         `json:"correlation_id"`
	Exchange      string         `json:"exchange"`
	RoutingKey    string         `json:"routing_key"`
	ContentType   string         `json:"content_type"`
	Headers       map[string]any `json:"headers"`
}

func (r row) event() Event {
	for name, value := range r.Headers {
		// The relay sends integers as such, and other numbers as strings.
		if number, isNumber := value.(json.Number); isNumber {
			if integer, err := number.Int64(); err != nil {
				r.Headers[name] = number.String()
			} else if name == "event_version" {
				r.Headers[name] = int32(integer)
			} else {
				r.Headers[name] = integer
			}
		}
	}
	e := Event{
		ID: r.ID, AggregateType: r.AggregateType, AggregateID: r.AggregateID, EventType: r.EventType,
		Payload: json.RawMessage(r.Body), Cancelled: r.Cancelled,
		Message: inbox.Delivery{
			Message:  inbox.Message{ID: r.ID, Type: r.EventType, Headers: r.Headers, Body: []byte(r.Body)},
			Exchange: r.Exchange, RoutingKey: r.RoutingKey, CorrelationID: r.CorrelationID, ContentType: r.ContentType,
			DeliveryMode: 2, AppID: "postrider",
		},
	}
	occurredAt, _ := r.Headers["occurred_at"].(string)
	if moment, err := time.Parse(time.RFC3339, occurredAt); err == nil && moment.Unix() >= 0 {
		e.Message.Timestamp = time.Unix(moment.Unix(), 0)
	}
	if r.DueMicros != nil {
		e.DueAt = time.UnixMicro(*r.DueMicros)
	}
	return e
}

type pgxConnection interface {
	Exec(ctx context.Context, query string, args ...any) (pgconn.CommandTag, error)
	QueryRow(ctx context.Context, query string, args ...any) pgx.Row
}

type sqlConnection interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// run executes a statement, and stores its only value in result unless that is nil.
func run(ctx context.Context, db any, statement string, result *string) (err error) {
	statement = routing.OnPrimary(statement)
	switch db := db.(type) {
	case pgxConnection:
		if result != nil {
			return db.QueryRow(ctx, statement, pgx.QueryExecModeExec).Scan(result)
		}
		_, err = db.Exec(ctx, statement)
	case sqlConnection:
		if result != nil {
			return db.QueryRowContext(ctx, statement).Scan(result)
		}
		_, err = db.ExecContext(ctx, statement)
	default:
		err = fmt.Errorf("expected a connection, pool or transaction of pgx or database/sql, got %T", db)
	}
	return err
}
