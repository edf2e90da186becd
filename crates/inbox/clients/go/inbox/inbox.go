// Package inbox handles each message once, by recording it in the transaction that does its work.
//
// [Inbox.Consume] is a complete consumer. [Inbox.ConsumeWith] adds workers, batches and all AMQP properties, and
// [ConsumeIn] does so for database/sql or an ORM.
//
// Inside a framework's handler, use a [Processor], or [Inbox.Claim]
// if you manage the transaction. [Inbox.Begin] is for side effects outside the database.
package inbox

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"
)

// Message is a delivered message. The inbox identifies it by ID and compares copies by Body.
type Message struct {
	ID      string
	Type    string
	Headers map[string]any
	Body    []byte
}

// Delivery is a [Message] with its other AMQP properties. It may gain fields, so name them in a literal.
type Delivery struct {
	Message

	// Redelivered is whether RabbitMQ has delivered it before. Only then does a crash count as an attempt.
	Redelivered     bool
	Exchange        string
	RoutingKey      string
	CorrelationID   string
	ReplyTo         string
	ContentType     string
	ContentEncoding string
	DeliveryMode    uint8
	Priority        uint8
	Expiration      string
	Timestamp       time.Time
	UserID          string
	AppID           string
}

// Inbox is a consumer name with options.
type Inbox struct {
	Consumer string
	// Source separates senders whose message ids could collide.
	Source string
	// CheckSequence handles the messages of an aggregate only in the order of their aggregate_seq header.
	CheckSequence bool
	// StartAtOne expects each aggregate to start at 1 instead of at the first number seen.
	StartAtOne bool
}

// Verdict is the inbox's decision about a message.
type Verdict string

// Stale needs CheckSequence. Only [Inbox.Begin] returns InProgress and Reconcile.
const (
	Process    Verdict = "process"
	Duplicate  Verdict = "duplicate"
	Stale      Verdict = "stale"
	InProgress Verdict = "in_progress"
	Reconcile  Verdict = "reconcile"
)

// After these errors, a message must not be acknowledged. A handler wraps ErrPoison to skip the remaining
// attempts.
var (
	ErrMismatch = errors.New("a message with this id and a different body was already handled")
	ErrEarly    = errors.New("earlier messages of this aggregate are missing")
	ErrPoison   = errors.New("the message can never be handled")
)

// New returns the inbox of a consumer, with default options.
func New(consumer string) Inbox {
	return Inbox{Consumer: consumer}
}

// Claim claims a message. Call it first in the transaction that handles the message. It returns false and
// no error if the message was already handled.
func (i Inbox) Claim(ctx context.Context, tx pgx.Tx, m Message) (bool, error) {
	return i.claimWith(m, func(query statement) row { return tx.QueryRow(ctx, query.text, query.arguments...) })
}

// ClaimSQL is like [Inbox.Claim], for database/sql and the ORMs that are built on it.
func (i Inbox) ClaimSQL(ctx context.Context, tx SQLTx, m Message) (bool, error) {
	if _, isTransaction := tx.(interface{ Commit() error }); !isTransaction {
		return false, errors.New("a claim must commit with the handler's work: call it in a transaction")
	}
	return i.claimWith(m, func(query statement) row { return tx.QueryRowContext(ctx, query.text, query.arguments...) })
}

type row interface{ Scan(...any) error }

func (i Inbox) claimWith(m Message, query func(statement) row) (bool, error) {
	arguments, err := i.claimArguments(m)
	if err != nil {
		return false, err
	}
	var verdict string
	if err := query(claim(arguments, anyIsolation)).Scan(&verdict); err != nil {
		return false, err
	}
	return Verdict(verdict) == Process, Verdict(verdict).err()
}

// claimArguments returns the arguments of claim, or ErrPoison if the message cannot be claimed.
func (i Inbox) claimArguments(m Message) ([]any, error) {
	if m.ID == "" || !isText(m.ID) {
		return nil, fmt.Errorf("%w: its id is missing or is not valid text", ErrPoison)
	}
	arguments := []any{i.Consumer, m.ID, i.Source, i.StartAtOne, m.hash()}
	kind, id, seq := m.Headers["aggregate_type"], m.Headers["aggregate_id"], m.Headers["aggregate_seq"]
	if !i.CheckSequence || kind == nil || id == nil || seq == nil {
		return append(arguments, nil, nil), nil
	}
	if number := reflect.ValueOf(seq); !number.CanInt() && !number.CanUint() {
		return nil, fmt.Errorf("%w: its aggregate_seq header is not an integer", ErrPoison)
	}
	aggregate := aggregateName(kind, id)
	if !isText(aggregate) {
		return nil, fmt.Errorf("%w: its aggregate is not valid text", ErrPoison)
	}
	return append(arguments, aggregate, fmt.Sprintf("%d", seq)), nil
}

// anyIsolation is a source for claim that allows it at every isolation level.
const anyIsolation = "set_config('postrider.any_isolation', 'on', true)"

// claim claims a message and returns the verdict. The source prepares the transaction for that.
func claim(arguments []any, source string) statement {
	const call = "postrider.inbox_claim($1, $2, $3, null, $6, $7::text::bigint, $4, decode($5, 'hex'))"
	return statement{"select " + call + " from " + source, arguments}
}

// declareClaims prepares claims, given their claimArguments. Each is made only when it is fetched from
// postrider_claims.
func (i Inbox) declareClaims(claims [][]any) statement {
	const query = `declare postrider_claims no scroll cursor for
		select postrider.inbox_claim($1::text, id, $2::text, null, aggregate, seq, $3::boolean, decode(hash, 'hex'))
		from json_to_recordset($4::text::json) as message (id text, hash text, aggregate text, seq bigint)`
	type row struct {
		ID        any `json:"id"`
		Hash      any `json:"hash"`
		Aggregate any `json:"aggregate"`
		Seq       any `json:"seq"`
	}
	rows := make([]row, len(claims))
	for n, arguments := range claims {
		rows[n] = row{arguments[1], arguments[4], arguments[5], arguments[6]}
	}
	encoded, _ := json.Marshal(rows) // Strings always have an encoding.
	return statement{query, []any{i.Consumer, i.Source, i.StartAtOne, string(encoded)}}
}

func isText(text string) bool {
	return utf8.ValidString(text) && !strings.Contains(text, "\x00")
}

// Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
var escapeAggregateType = strings.NewReplacer(`\`, `\\`, `/`, `\/`)

func aggregateName(kind, id any) string {
	return fmt.Sprintf("%s/%v", escapeAggregateType.Replace(fmt.Sprint(kind)), id)
}

func (m Message) hash() string {
	sum := sha256.Sum256(m.Body)
	return hex.EncodeToString(sum[:])
}

func (v Verdict) err() error {
	switch v {
	case "mismatch":
		return ErrMismatch
	case "early":
		return ErrEarly
	}
	return nil
}

// describe returns the error's text without NULs and invalid UTF-8, which PostgreSQL cannot store.
func describe(err error) string {
	return strings.ReplaceAll(strings.ToValidUTF8(fmt.Sprint(err), "?"), "\x00", " ")
}
