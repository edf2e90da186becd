package inbox

import (
	"context"
	"crypto/rand"
	"errors"
	"math"
	"strconv"
	"strings"
	"time"
)

// store writes about a message outside the handler's transaction.
type store interface {
	// inOrder reports whether a claim must stay behind the deferred messages of its aggregate.
	inOrder() bool
	// start returns the verdict on a redelivery and its details, as selectStart selects them.
	start(ctx context.Context, c claim, alone bool) (string, error)
	// save performs actionStore, which also removes the note of the attempt.
	save(ctx context.Context, j *job) (result, error)
}

const selectStart = "select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint, last_error) from "

// failures is the store without RetryFor. It counts failures in the inbox, and the broker keeps the message.
type failures struct{ *calls }

func (failures) inOrder() bool { return false }

func (f failures) start(ctx context.Context, c claim, alone bool) (string, error) {
	return f.fetchImpatiently(ctx, selectStart+"postrider.inbox_start_attempt($1, $2, $3, $4, $5)",
		f.inbox.Consumer, c.ID, min(f.config.Attempts, math.MaxInt32), alone, c.source)
}

func (f failures) save(ctx context.Context, j *job) (result, error) {
	const query = `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
		from postrider.inbox_record_failure($1, $2, $3, $4)`
	if err := f.setBaseline(ctx, j); err != nil {
		return result{}, err
	}
	answer, err := withStorable(j.step.cause.text, func(text string) (string, error) {
		arguments := []any{f.inbox.Consumer, j.message.ID, text, f.inbox.Source}
		return f.call(ctx, callOptions{lockLimit: lockWait, needsProof: true}, statement{query, arguments})
	})
	if isAboutTheMessage(err) {
		return invalid(err), nil
	} else if err != nil {
		return result{}, err
	}
	j.noted = false
	if attempts, since, found := strings.Cut(answer, " "); found {
		return result{kind: kindCounted}.withCount(attempts, since), nil
	}
	return result{kind: kindHandled}, nil
}

// noteStart makes an attempt count even if the process dies. It returns a result if the handler must not run.
func (c *calls) noteStart(ctx context.Context, s store, j *job, claimed claim, alone bool) (*result, error) {
	if err := c.setBaseline(ctx, j); err != nil {
		return nil, err
	}
	answer, err := s.start(ctx, claimed, alone)
	if err != nil {
		return nil, err
	}
	switch fields := strings.Split(answer, "|"); fields[0] {
	case "defer":
		return &result{kind: kindBehind, err: errDefer}, nil
	case "alone":
		return &result{kind: kindSuspect}, nil
	case "exhausted":
		crashed := resultOf(kindCrashed, errors.New(fields[3])).withCount(fields[1], fields[2])
		return &crashed, nil
	case "start":
		j.noted = true
	}
	return nil, nil
}

func (c *calls) cancelNote(ctx context.Context, j *job) (err error) {
	if j.noted {
		_, err = c.fetch(ctx, cancelAttempt, c.inbox.Consumer, j.message.ID, c.inbox.Source)
		j.noted = err != nil
	}
	return err
}

const cancelAttempt = "select postrider.inbox_cancel_attempt($1, $2, $3)::text"

// probeInbox returns an error unless the inbox is usable. Unlike a trial claim, it writes nothing.
func (c *calls) probeInbox(ctx context.Context) error {
	_, err := c.fetch(untraced(ctx), cancelAttempt, c.inbox.Consumer, rand.Text(), c.inbox.Source)
	return explain(err)
}

// setBaseline makes a message the next one of an aggregate that has no sequence number yet. A claim that is rolled
// back takes its baseline with it. Without this call, the next message would set the baseline, and this one would be
// stale when it comes again.
func (c *calls) setBaseline(ctx context.Context, j *job) error {
	if j.hasBaseline || c.inbox.StartAtOne {
		return nil
	}
	aggregate, seq, _ := c.inbox.position(j.message.Message, false)
	if seq == nil {
		return nil
	}
	const query = "select postrider.inbox_set_baseline($1, $2, $3, $4::text::bigint, $5)::text"
	_, err := c.fetchImpatiently(ctx, query, c.inbox.Consumer, j.message.usableID(), aggregate, seq, c.inbox.Source)
	if isUnrepresentable(err) {
		_, err = c.fetchImpatiently(ctx, query, c.inbox.Consumer, nil, aggregate, seq, c.inbox.Source)
	}
	if err != nil && !isUnrepresentable(err) {
		return err
	}
	j.hasBaseline = true
	return nil
}

// withStorable makes a call with an error's text, and again in ASCII if the database's encoding lacks a character.
func withStorable(text string, call func(string) (string, error)) (string, error) {
	answer, err := call(text)
	if isUnrepresentable(err) {
		return call(toASCII(text))
	}
	return answer, err
}

// withCount adds the number of attempts and the time of the first failure, as the inbox has returned them.
func (r result) withCount(attempts, epoch string) result {
	seconds, _ := strconv.ParseInt(epoch, 10, 64)
	r.attempts, _ = strconv.Atoi(attempts)
	r.firstFailedAt = time.Unix(seconds, 0)
	return r
}
