package inbox

import (
	"context"
	"encoding/json"
	"errors"
	"time"
)

var errDefer = errors.New("earlier messages of this aggregate are deferred")

// deferrals are the deferred messages of one consumer and queue. The rules are in inbox_deferred.sql.
type deferrals struct {
	*calls
	queue    string
	bookmark *string
}

// taken is a result of postrider.inbox_take.
type taken struct {
	Verdict    string
	Bookmark   *string
	Number     int64
	Attempt    int64
	Source     string
	ID         string
	Aggregate  *string
	Seq        *string
	Properties []byte
	Body       []byte

	alone  bool  // The attempt holds the gate exclusively.
	defect error // Why the stored message cannot be read, if that is so.
}

// save performs actionStore, which also removes the note of the attempt.
func (d *deferrals) save(ctx context.Context, j *job) (result, error) {
	write := d.deferDelivery
	if j.taken != nil {
		write = d.settle
	}
	state, err := write(ctx, j)
	if err != nil {
		return result{}, err
	}
	j.noted = false
	return result{kind: kind(state)}, nil
}

func (d *deferrals) deferDelivery(ctx context.Context, j *job) (string, error) {
	const query = `select postrider.inbox_defer($1, $2, $3, $4, $5::bigint * interval '1 microsecond',
		nullif($6::text, ''), nullif($7::text, ''), queue => $8, source => $9, aggregate => $10, seq => $11::text::bigint)
		from set_config('postrider.may_hold', 'on', true)`
	m := j.message.clone()
	id, properties := m.usableID(), encodeProperties(m)
	aggregate, seq, _ := d.inbox.position(j.message.Message, true) // The claim has reported the error.
	call := func(text string) (string, error) {
		arguments := []any{d.inbox.Consumer, id, m.Body, properties, d.config.RetryFor.Microseconds(),
			j.step.reason, text, d.queue, d.inbox.Source, aggregate, seq}
		return d.call(ctx, callOptions{needsProof: true}, statement{query, arguments})
	}
	state, err := withStorable(j.step.cause.text, call)
	if isUnrepresentable(err) {
		id, aggregate, seq = nil, nil, nil
		return call(toASCII(j.step.cause.text))
	}
	return state, err
}

// settle ends a retry. It needs no proof, because the message stays in the database if this transaction is lost.
func (d *deferrals) settle(ctx context.Context, j *job) (string, error) {
	const query = `select postrider.inbox_settle($1, $2, $3::bigint * interval '1 microsecond',
		nullif($4::text, ''), nullif($5::text, '')) from set_config('postrider.serial', $6, true)`
	serial := "off"
	if d.config.Workers == 1 {
		serial = "on"
	}
	return withStorable(j.step.cause.text, func(text string) (string, error) {
		return d.fetch(ctx, query, j.taken.Number, j.taken.Attempt, d.config.RetryFor.Microseconds(), j.step.reason, text, serial)
	})
}

// supportedInbox keeps a retry from starting on an inbox on which it could not be claimed. The server resolves the name
// when it parses a statement, so nothing runs on such an inbox.
const supportedInbox = " where 'postrider.inbox_claim_guarded'::regproc is not null"

// take calls postrider.inbox_take. Only one goroutine at a time may use it.
func (d *deferrals) take(ctx context.Context, alone bool) (*taken, error) {
	const query = `select json_build_object('Verdict', verdict, 'Bookmark', bookmark, 'Number', number, 'Attempt', attempt,
		'Source', source, 'ID', message_id, 'Aggregate', aggregate, 'Seq', seq::text,
		'Properties', encode(properties, 'base64'), 'Body', encode(body, 'base64'))::text
		from postrider.inbox_take($1, $2, $3, $4)` + supportedInbox
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	// An attempt whose start was committed but never seen would look like a crash.
	ctx, cancel := withGrace(ctx, time.Second)
	defer cancel()
	answer, err := d.fetch(ctx, query, d.inbox.Consumer, d.queue, alone, d.bookmark)
	if err != nil {
		return nil, err
	}
	t := &taken{alone: alone}
	err = json.Unmarshal([]byte(answer), t)
	d.bookmark = t.Bookmark
	return t, err
}
