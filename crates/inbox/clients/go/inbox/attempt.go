package inbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync/atomic"
	"time"
)

// For how long batches take turns after one of them had a conflict.
const turns = 30 * time.Second

// Half of the deliveries after which a quorum queue of RabbitMQ 4 drops a message by default.
const wornDeliveries = 10

var errContended = errors.New("another transaction holds this message or its aggregate")

// attempt runs handlers in an inbox transaction, and says how that has ended for each message. It is safe for
// concurrent use, as long as each job has one caller at a time.
type attempt[T any] struct {
	*calls
	database   transactor[T]
	store      *deferrals
	reporter   *reporter
	turnsUntil atomic.Pointer[time.Time]

	hasReadOnlyRole atomic.Bool // The role's transactions are read-only by default.
}

type jobResult struct {
	job    *job
	result result
}

// check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (a *attempt[T]) check(ctx context.Context, timeout time.Duration) error {
	trial, err := a.inbox.newClaim(Message{ID: rand.Text()}, true)
	if err == nil {
		err = a.claimAnd(ctx, nil, trial, &record{}, timeout, false, func(T, *watch) error { return errRollback })
	}
	if errors.Is(err, errRollback) {
		return nil
	}
	return explain(err)
}

// run returns the results of the jobs that were committed, or that of the one that has failed. A job has no result if
// it was not reached, or was rolled back for a shutdown or for another job.
func (a *attempt[T]) run(ctx context.Context, jobs []*job, handler HandlerOf[T]) []jobResult {
	first, started := jobs[0], time.Now()
	first.tried = true
	var happened record
	results, err := a.handle(ctx, jobs, handler, &happened)
	if err != nil && ctx.Err() == nil {
		results = []jobResult{{first, a.withoutHandler(ctx, err)}}
	}
	if len(results) == 0 {
		return nil
	}
	switch r := results[0].result; r.kind {
	case kindConflict:
		if len(jobs) > 1 {
			a.split(r.err)
		}
	case kindStale, kindEarly, kindMismatch, kindInvalid, kindContended:
		if err := a.cancelNote(ctx, first); err != nil {
			results[0].result = beforeHandler(err)
		}
	}
	jobs = jobs[:1+happened.reached]
	share := time.Since(started) / time.Duration(len(jobs))
	for _, j := range jobs {
		j.duration = share
	}
	return results
}

// withoutHandler classifies an error that is not held against a handler.
func (a *attempt[T]) withoutHandler(ctx context.Context, err error) result {
	// The trial claim tells a lock on one message from a locked table or an overloaded server.
	if isTimeout(err) && a.check(ctx, lockWait) == nil {
		return resultOf(kindContended, errContended)
	}
	return beforeHandler(err)
}

// handle claims, handles and commits. It returns an error if it has not reached a handler, if the outcome is unknown,
// or if ctx has ended.
func (a *attempt[T]) handle(ctx context.Context, jobs []*job, handler HandlerOf[T], r *record) ([]jobResult, error) {
	first := jobs[0]
	c, err := a.claimOf(first)
	if err != nil {
		return nil, err
	}
	if first.message.Redelivered && !first.noted && first.taken == nil {
		if isWorn(first.message) {
			return []jobResult{{first, result{kind: kindWorn}}}, nil
		}
		refusal, err := a.noteStart(ctx, first, c)
		if err != nil {
			return nil, err
		}
		if refusal != nil {
			return []jobResult{{first, *refusal}}, nil
		}
	}
	until := a.turnsUntil.Load()
	takeTurn := len(jobs) > 1 && until != nil && time.Now().Before(*until)
	err = a.claimAnd(ctx, first, c, r, a.timeout(), takeTurn, func(argument T, t *watch) error {
		a.reporter.databaseWorks(first)
		if err := a.claimOthers(t, r, jobs); err != nil {
			return err
		}
		return r.handleAll(t, func(j *job) error {
			return t.runHandler(func(ctx context.Context) <-chan error { return a.start(ctx, handler, j.message, argument, t.session) })
		})
	})
	switch r.ending(ctx, err) {
	case endingCommitted:
		return r.claimed, nil
	case endingHandlerFailed:
		return a.blame(r), nil
	case endingCommitFailed:
		r.failure = &jobResult{first, a.afterHandler(err, isDisconnection(err))}
		return a.blame(r), nil
	case endingBatchFailed:
		a.split(err)
		return nil, nil
	default: // endingInterrupted, endingOutage and endingBeforeHandler are not held against a handler.
		return nil, err
	}
}

// isWorn reports whether a message is stored before any handler runs. Each crash costs all prefetched messages a
// delivery, so the broker could otherwise drop it.
func isWorn(m Delivery) bool {
	count := reflect.ValueOf(m.Headers["x-delivery-count"])
	return (count.CanInt() && count.Int() >= wornDeliveries) || (count.CanUint() && count.Uint() >= wornDeliveries)
}

// blame returns the recorded failure, unless an earlier handler of the batch may have caused it. The jobs before the
// one that has failed can share a transaction again.
func (a *attempt[T]) blame(r *record) []jobResult {
	for _, earlier := range r.claimed[:r.reached] {
		earlier.job.tried = false
	}
	if !r.failureCounts() {
		a.config.Logger.Warn("a handler failed in a batch, so its message is handled singly", "error", r.failure.result.err)
		return nil
	}
	return []jobResult{*r.failure}
}

// claimOf returns the claim for a job, or ErrPoison if it cannot be claimed.
func (a *attempt[T]) claimOf(j *job) (claim, error) {
	c, err := a.inbox.newClaim(j.message.Message, true)
	if t := j.taken; t != nil {
		c.ID, c.Aggregate, c.Seq, c.source, c.taken = t.ID, t.Aggregate, t.Seq, t.Source, &t.Number
		err = cmp.Or(t.defect, err)
	}
	return c, err
}

// claimAnd claims a message in a new transaction and calls work. A trial claim has no job.
func (a *attempt[T]) claimAnd(ctx context.Context, j *job, c claim, r *record, timeout time.Duration, takeTurn bool,
	work func(T, *watch) error,
) error {
	query := a.guardedClaim(c, j != nil && a.isSerial(), takeTurn, timeout) // A trial does not wait for retries.
	for readOnly := a.hasReadOnlyRole.Load(); ; readOnly = true {
		*r = record{}
		err := transactAndProve(ctx, a.calls, a.database, func(argument T, t *watch) error {
			*r = record{} // A Database may repeat its transaction.
			verdict, err := t.fetchWithTicket(a.claimFrame(timeout, readOnly, takeTurn), query)
			if err = cmp.Or(err, Verdict(verdict).err()); err != nil {
				return err
			}
			r.claim(j, verdict)
			return work(argument, t)
		})
		if len(r.claimed) > 0 || a.ownPool || readOnly || sqlstate(err) != "25006" {
			return err
		}
		// A function cannot override a role's default. A standby raises the same error, but only for a while.
		setting, err := a.fetch(ctx, "select current_setting('default_transaction_read_only')")
		if err != nil {
			return err
		}
		a.hasReadOnlyRole.Store(setting == "on")
	}
}

// claimFrame returns the statements around the first claim. database/sql needs a round trip for each.
func (a *attempt[T]) claimFrame(timeout time.Duration, readOnly, takeTurn bool) (around frame) {
	if a.ownPool {
		around.after = []string{markGuard}
	} else if readOnly {
		around.before = []string{"set transaction read write"}
	}
	// The role's statement timeout would otherwise apply to the claim, which can wait long for its turn.
	if a.ownPool || readOnly || takeTurn {
		around.before = append(around.before, fmt.Sprintf("set local statement_timeout = %d", timeout.Milliseconds()))
	}
	return around
}

// claimOthers claims the jobs after the first, up to one that cannot join the batch.
func (a *attempt[T]) claimOthers(t *watch, r *record, jobs []*job) error {
	var claims []claim
	for _, j := range jobs[1:] {
		c, err := a.claimOf(j)
		if err != nil {
			break // The error is reported when this message is the first of a transaction.
		}
		claims = append(claims, c)
	}
	if len(claims) == 0 {
		return nil
	}
	r.suspect = suspectBatch
	verdicts, err := t.fetch(frame{}, a.batchClaim(claims))
	if err != nil {
		for i, j := range jobs[:1+len(claims)] {
			r.reach(j, i)
		}
		return err
	}
	for i, verdict := range strings.Fields(verdicts) {
		r.claim(jobs[1+i], verdict)
	}
	return nil
}

// split deals with an error of a batch that costs no attempt. The jobs that it reached are now marked as tried.
func (a *attempt[T]) split(err error) {
	a.config.Logger.Warn("a batch failed, so its messages are handled singly", "error", err)
	if isConflict(err) {
		// Concurrent batches that update the same rows would deadlock again and again.
		until := time.Now().Add(turns)
		a.turnsUntil.Store(&until)
	}
}

// beforeHandler classifies an error of the claim.
func beforeHandler(err error) result {
	switch {
	case errors.Is(err, errDefer):
		return resultOf(kindBehind, err)
	case errors.Is(err, ErrEarly):
		return resultOf(kindEarly, err)
	case errors.Is(err, ErrMismatch):
		return resultOf(kindMismatch, err)
	case errors.Is(err, ErrPoison), isAboutTheMessage(err):
		return resultOf(kindInvalid, err)
	case isConflict(err):
		return resultOf(kindConflict, err)
	}
	return unavailable(err)
}

// afterHandler classifies an error of the handler or the commit.
func (c *calls) afterHandler(err error, lost bool) result {
	if sqlstate(err) == "25P03" { // The server has enforced the time limit, because this process was stalled.
		err = timeoutError(c.config.HandlerTimeout)
	}
	_, timedOut := err.(timeoutError)
	r := result{kind: kindFailed, err: err, text: describeFailure(err)}
	switch {
	case timedOut:
		r.kind = kindTimeout
	case lost:
		r.kind = kindLost
	// After errEnded, another attempt could repeat what the handler wrote outside the transaction.
	case errors.Is(err, ErrPoison), errors.Is(err, errEnded):
		r.kind = kindPoison
	case isConflict(err):
		r.kind = kindConflict
	}
	return r
}
