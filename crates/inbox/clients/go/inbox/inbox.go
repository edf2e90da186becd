// Package inbox handles each message once, by recording it in the transaction that does its work.
//
// [Inbox.Consume] is a complete consumer. Inside a framework's handler, use a [Processor], or [Inbox.Claim]
// if you manage the transaction. [Inbox.Begin] is for side effects outside the database.
package inbox

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"reflect"
	"strings"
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
	verdict, err := i.claim(m, func(query string, arguments []any, columns ...any) error {
		return tx.QueryRow(ctx, query, arguments...).Scan(columns...)
	})
	return verdict == Process, err
}

// fetchRow runs a query that returns one row, and stores its columns.
type fetchRow func(query string, arguments []any, columns ...any) error

func (i Inbox) claim(m Message, fetch fetchRow) (verdict Verdict, err error) {
	if m.ID == "" || !utf8.ValidString(m.ID) {
		return "", fmt.Errorf("%w: its id is missing or is not valid text", ErrPoison)
	}
	aggregate, seq, err := i.sequence(m)
	if err != nil {
		return "", err
	}
	const query = `select postrider.inbox_claim($1, $2, source => $3, content_sha256 => $4,
		aggregate => $5, seq => $6, start_at_one => $7)`
	arguments := []any{i.Consumer, m.ID, i.Source, m.hash(), aggregate, seq, i.StartAtOne}
	if err := fetch(query, arguments, &verdict); err != nil {
		return "", err
	}
	return verdict, verdict.err()
}

// Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
var escapeAggregateType = strings.NewReplacer(`\`, `\\`, `/`, `\/`)

// sequence returns nils for a message whose order is not checked.
func (i Inbox) sequence(m Message) (aggregate, seq any, err error) {
	kind, id, seq := m.Headers["aggregate_type"], m.Headers["aggregate_id"], m.Headers["aggregate_seq"]
	if !i.CheckSequence || kind == nil || id == nil || seq == nil {
		return nil, nil, nil
	}
	if number := reflect.ValueOf(seq); !number.CanInt() && !number.CanUint() {
		return nil, nil, fmt.Errorf("%w: its aggregate_seq header is not an integer", ErrPoison)
	}
	return fmt.Sprintf("%s/%v", escapeAggregateType.Replace(fmt.Sprint(kind)), id), seq, nil
}

func (m Message) hash() []byte {
	sum := sha256.Sum256(m.Body)
	return sum[:]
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
