package inbox

import (
	"context"
	"errors"
	"log/slog"
	"time"
)

// With RetryFor, a rejected message is stored in the database instead of being parked. The reasons for a rejection
// are then those of postrider.inbox_defer, and this one for the verdict of the same name.
const reasonDefer = "defer"

var errDefer = errors.New("earlier messages of this aggregate are deferred")

const fullDetail = "the deferred messages have reached their limit, so no further message is consumed: " +
	"see `postrider inbox list`, or raise the limit in postrider.inbox_limit"

func (a *attempts[T]) defers() bool {
	return a.config.RetryFor > 0
}

// store makes one try at storing a rejected message. The job is left with an outcome or the time of its next try.
func (a *attempts[T]) store(ctx context.Context, j *job) {
	defer a.watch(ctx)()
	state, err := a.callDefer(ctx, j)
	switch {
	case err != nil && ctx.Err() != nil:
	case sqlstate(err) == "55P03" || isConflict(err):
		// Only this aggregate is locked, so the others continue.
		a.log(slog.LevelWarn, j, "cannot store the message, retrying", "error", err)
		j.outages++
		j.due = time.Now().Add(backoff(j.outages, 5*time.Second))
	case err != nil:
		a.afterOutage(j, err)
	case state == "full":
		if a.problems.set(j, "full", fullDetail) {
			a.log(slog.LevelError, j, fullDetail)
		}
		j.full, j.outages, j.due = true, 0, time.Now().Add(time.Second)
	default:
		a.problems.clear(j)
		j.full, j.noted = false, false
		if state == string(Duplicate) || state == string(Stale) {
			j.outcome = Verdict(state)
			a.report(j, state)
			return
		}
		j.outcome = Deferred
		a.metrics.deferred()
		a.reportState(j, state)
	}
}

func (a *attempts[T]) callDefer(ctx context.Context, j *job) (string, error) {
	const query = `select postrider.inbox_defer($1, $2, $3, $4, $5::bigint * interval '1 microsecond', $6, $7,
		queue => $8, source => $9, aggregate => $10, seq => $11::text::bigint)`
	m := j.message.clone()
	id, properties := m.usableID(), encodeProperties(m)
	aggregate, seq, _ := a.inbox.position(j.message.Message, true) // The claim has reported the error.
	reason, text := j.failureArguments()
	call := func() (string, error) {
		return a.fetch(ctx, query, a.inbox.Consumer, id, m.Body, properties, a.config.RetryFor.Microseconds(),
			reason, text, a.retryQueue(), a.inbox.Source, aggregate, seq)
	}
	state, err := call()
	if isUnrepresentable(err) && text != nil {
		*text = toASCII(*text)
		state, err = call()
	}
	if isUnrepresentable(err) {
		id, aggregate, seq = nil, nil, nil
		state, err = call()
	}
	return state, err
}

// retryQueue returns the name that tells whose retries a deferred message belongs to.
func (a *attempts[T]) retryQueue() string {
	if a.config.Queue != "" {
		return a.config.Queue
	}
	return a.inbox.Source
}

// failureArguments returns the reason and the error for postrider.inbox_defer and postrider.inbox_settle.
func (j *job) failureArguments() (reason, text *string) {
	if j.rejection == nil || j.rejection.Reason == reasonDefer {
		return nil, nil
	}
	description := j.rejectionText()
	return &j.rejection.Reason, &description
}

// reportState reports an attempt that has left a rejected message stored in the given state.
func (a *attempts[T]) reportState(j *job, state string) {
	reason := j.rejection.Reason
	switch {
	case state == "stopped":
		a.logRejection(slog.LevelError, j, reason+", stopped: see `postrider inbox list`")
		a.report(j, "stopped")
	case state == "retrying" && (reason == "failed" || reason == "early"):
		a.logRejection(slog.LevelWarn, j, reason+", deferred for a retry")
		a.report(j, "retry")
	default:
		if reason != reasonDefer {
			a.logRejection(slog.LevelWarn, j, reason+", deferred")
		}
		a.report(j, string(Deferred))
	}
}
