package inbox

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"

	"postrider/internal/routing"
	"postrider/internal/txerror"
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
	Deferred   Verdict = "deferred"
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
	c, err := i.newClaim(m, false)
	if err != nil {
		return false, err
	}
	var verdict string
	call := i.claimStatement(c)
	call.text = routing.OnPrimary(call.text)
	if err := query(call).Scan(&verdict); err != nil {
		return false, txerror.Explain(err)
	}
	return Verdict(verdict) == Process, Verdict(verdict).err()
}

func isText(text string) bool {
	return utf8.ValidString(text) && !strings.Contains(text, "\x00")
}

// usableID returns nil for an id that cannot be passed to the database.
func (m Message) usableID() *string {
	if m.ID == "" || !isText(m.ID) {
		return nil
	}
	return &m.ID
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
	case "defer":
		return errDefer
	}
	return nil
}
