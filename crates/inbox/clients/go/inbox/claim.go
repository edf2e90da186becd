package inbox

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf8"
)

// supportedInbox refuses an inbox before version 12, which added this function. The server resolves the name when it
// parses a statement, so nothing runs on such an inbox.
const supportedInbox = " where 'postrider.inbox_rename_queue'::regproc is not null"

// anyIsolation is a FROM clause that allows a claim at every isolation level.
const anyIsolation = "set_config('postrider.any_isolation', 'on', true)"

// claim has the arguments of postrider.inbox_claim or postrider.inbox_claim_from that differ between messages.
type claim struct {
	ID        string  `json:"id"`
	Hash      string  `json:"hash"`
	Aggregate *string `json:"aggregate"`
	Seq       *string `json:"seq"`

	source string
	origin *origin // With it, the claim respects deferred messages.
	taken  *int64  // The number of the deferred message that is being retried.
}

// origin says who makes a claim, if that is a loop or a processor.
type origin struct {
	queue  string
	serial bool // Retries and deliveries exclude each other, in all processes.
}

// newClaim returns ErrPoison if the message cannot be claimed.
func (i Inbox) newClaim(m Message, from *origin) (claim, error) {
	if m.usableID() == nil {
		return claim{}, fmt.Errorf("%w: its id is missing or is not valid text", ErrPoison)
	}
	aggregate, seq, err := i.position(m, from != nil)
	return claim{ID: m.ID, Hash: m.hash(), Aggregate: aggregate, Seq: seq, source: i.Source, origin: from}, err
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

// claimStatement makes a claim and returns the verdict. The FROM clause prepares the transaction for that.
func (i Inbox) claimStatement(c claim, from string) statement {
	const shared = "$1, $2, $3, null, $6, $7::text::bigint, $4, decode($5, 'hex')"
	arguments := []any{i.Consumer, c.ID, c.source, i.StartAtOne, c.Hash, c.Aggregate, c.Seq}
	if c.origin == nil {
		return statement{"select postrider.inbox_claim(" + shared + ") from " + from, arguments}
	}
	query := "select postrider.inbox_claim_from($9, $10, " + shared + ", $8) from " + from
	return statement{query, append(arguments, c.taken, c.origin.queue, c.origin.serial)}
}

// countClaim adds one character to a setting for each claim. A rollback to a savepoint undoes both.
const countClaim = "set_config('postrider.claims', concat(current_setting('postrider.claims', true), '.'), true) <> ''"

// declareClaims prepares at least one claim. Each is made only when it is fetched from postrider_claims.
func (i Inbox) declareClaims(claims []claim) statement {
	query := `declare postrider_claims no scroll cursor for
		select postrider.inbox_claim_from($5::text, $6::boolean,
			$1::text, id, $2::text, null, aggregate, seq, $3::boolean, decode(hash, 'hex'))
		from json_to_recordset($4::text::json) as message (id text, hash text, aggregate text, seq bigint)
		where ` + countClaim
	encoded, _ := json.Marshal(claims) // Strings always have an encoding.
	return statement{query, []any{i.Consumer, i.Source, i.StartAtOne, string(encoded), claims[0].origin.queue, claims[0].origin.serial}}
}

// checkClaims returns a statement that fails if a handler has undone a claim, by rolling back to a savepoint of an
// earlier handler. The check passes if a handler has ended the whole transaction, because the guard reports that.
func checkClaims(fetched int) string {
	return fmt.Sprintf(`select count(current_setting('postrider: a handler has rolled back the claim of a message'))::text
		from pg_cursors where name = 'postrider_claims'
		and length(current_setting('postrider.claims', true)) <> %d`, fetched)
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
