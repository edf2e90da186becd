package inbox

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// claim has the arguments of a claim that differ between messages.
type claim struct {
	ID        string  `json:"id"`
	Hash      string  `json:"hash"`
	Aggregate *string `json:"aggregate"`
	Seq       *string `json:"seq"`

	source string
	taken  *int64 // The number of the deferred message that is being retried.
}

// newClaim returns ErrPoison if the message cannot be claimed. With inOrder, the claim respects deferred messages.
func (i Inbox) newClaim(m Message, inOrder bool) (claim, error) {
	if m.usableID() == nil {
		return claim{}, fmt.Errorf("%w: its id is missing or is not valid text", ErrPoison)
	}
	aggregate, seq, err := i.position(m, inOrder)
	return claim{ID: m.ID, Hash: m.hash(), Aggregate: aggregate, Seq: seq, source: i.Source}, err
}

// position returns the aggregate and the sequence number to pass to the database. With inOrder, the aggregate is
// returned whenever the message has one, even together with an error.
func (i Inbox) position(m Message, inOrder bool) (aggregate, seq *string, err error) {
	header := m.Headers["aggregate_seq"]
	numbered := i.CheckSequence && header != nil
	if !numbered && !inOrder {
		return nil, nil, nil
	}
	name, found := m.aggregate()
	if !found {
		return nil, nil, nil
	}
	if numbered {
		digits := fmt.Sprintf("%d", header)
		parsed, overflow := strconv.ParseInt(digits, 10, 64)
		switch number := reflect.ValueOf(header); {
		case !number.CanInt() && !number.CanUint():
			err = fmt.Errorf("%w: its aggregate_seq header is not an integer", ErrPoison)
		case !isText(name):
			err = fmt.Errorf("%w: its aggregate is not valid text", ErrPoison)
		case overflow != nil || parsed < 1 || len(name) > 1000:
			err = fmt.Errorf("%w: its aggregate_seq header must be from 1 to 2^63 - 1, and its aggregate at most 1000 bytes", ErrPoison)
		default:
			return &name, &digits, nil
		}
	}
	// Map also replaces invalid UTF-8.
	name = strings.Map(func(r rune) rune {
		if r == 0 {
			return utf8.RuneError
		}
		return r
	}, name)
	return &name, nil, err
}

// claimStatement makes the application's own claim, at any isolation level, and returns the verdict.
func (i Inbox) claimStatement(c claim) statement {
	const query = "select postrider.inbox_claim($1, $2, $3, null, $6, $7::text::bigint, $4, decode($5, 'hex'))" +
		" from set_config('postrider.any_isolation', 'on', true)"
	return statement{query, []any{i.Consumer, c.ID, c.source, i.StartAtOne, c.Hash, c.Aggregate, c.Seq}}
}

// guardedClaim prepares a transaction for a handler, makes its first claim, and returns the verdict with a ticket.
func (a *attempt[T]) guardedClaim(c claim, serial, takeTurn bool, timeout time.Duration) statement {
	const query = "select postrider.inbox_claim_guarded($1, $2, $3, $4, $5, $6, $7, $8, $9::text::bigint, $10, $11, $12, $12, $13)"
	return statement{query, []any{
		a.store.queue, serial, a.inbox.Consumer, c.source, a.inbox.StartAtOne, c.ID, c.Hash, c.Aggregate, c.Seq, c.taken,
		takeTurn, timeout.Milliseconds(), a.idleLimit().Milliseconds(),
	}}
}

// batchClaim claims the further messages of a batch, and returns the verdicts on as many as can join it.
func (a *attempt[T]) batchClaim(claims []claim) statement {
	const query = "select postrider.inbox_claim_batch($1, $2, $3, $4, $5, $6)"
	encoded, _ := json.Marshal(claims) // Strings always have an encoding.
	return statement{query, []any{a.store.queue, a.isSerial(), a.inbox.Consumer, a.inbox.Source, a.inbox.StartAtOne, string(encoded)}}
}

// isSerial reports whether retries and deliveries exclude each other, in all processes.
func (c *calls) isSerial() bool {
	return c.config.Workers == 1
}

// Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
var escapeAggregateType = strings.NewReplacer(`\`, `\\`, `/`, `\/`)

// aggregate returns the name of the message's aggregate, if it has one.
func (m Message) aggregate() (name string, found bool) {
	kind, id := m.Headers["aggregate_type"], m.Headers["aggregate_id"]
	if kind == nil || id == nil {
		return "", false
	}
	return fmt.Sprintf("%s/%v", escapeAggregateType.Replace(fmt.Sprint(kind)), id), true
}
