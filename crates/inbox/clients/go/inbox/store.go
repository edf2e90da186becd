package inbox

import (
	"context"
	"errors"
	"strings"
)

// This file has what a consumer notes about an attempt outside the handler's transaction.

// noteStart makes an attempt count even if the process dies. It returns a result if the handler must not run.
func (c *calls) noteStart(ctx context.Context, j *job, claimed claim) (*result, error) {
	if err := c.setBaseline(ctx, j); err != nil {
		return nil, err
	}
	const query = "select concat_ws('|', verdict, last_error) from postrider.inbox_start_in_order($1, $2, $3, $4, $5)"
	answer, err := c.fetchImpatiently(ctx, query, c.inbox.Consumer, claimed.ID, claimed.Aggregate, j.alone(), claimed.source)
	if err != nil {
		return nil, err
	}
	switch verdict, text, _ := strings.Cut(answer, "|"); verdict {
	case "defer":
		return &result{kind: kindBehind, err: errDefer}, nil
	case "alone":
		return &result{kind: kindSuspect}, nil
	case "exhausted":
		crashed := resultOf(kindCrashed, errors.New(text))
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
