package inbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
)

// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
// library's transaction, so they also reveal that a handler has replaced it.
var guard = []statement{
	{text: "declare postrider_guard cursor with hold for select current_setting('postrider: a handler must not commit')"},
	{text: "savepoint postrider_guard"},
}

const (
	checkGuard   = "move 0 in postrider_guard"
	releaseGuard = "close postrider_guard"
	examineGuard = "rollback to savepoint postrider_guard"

	// Like the guard, the cursor exists only in the library's transaction, so this claim cannot commit by itself.
	claimNext = "fetch postrider_claims"
)

// The SQLSTATEs for a missing cursor, a missing savepoint and a missing transaction.
var gone = []string{"34000", "3B001", "25P01"}

var (
	errRollback = errors.New("rolled back by the inbox")
	errEnded    = errors.New("the handler committed or rolled back, and may have written outside the transaction")
	errLeftOpen = errors.New("the handler has left a result or a COPY open: finish or close it before you return")
)

// record is what has happened in one transaction.
type record struct {
	oneCall bool        // It was set up by postrider.inbox_guard, which cannot set a savepoint.
	claimed []jobResult // The verdicts on the first jobs of the batch.
	reached int         // How many jobs after the first it has begun to claim.
	suspect suspect
	failure *jobResult // Of a handler.

	handlers       int  // How many have been called.
	failedByItself bool // The failure is not the result of an abort, even if one has followed.
}

// suspect is whom an error of a statement or of the commit concerns from now on.
type suspect int

const (
	suspectDatabase suspect = iota // No handler has run.
	suspectHandler                 // That of the only job has.
	suspectBatch                   // The error may concern any of several jobs.
)

func (r *record) claim(j *job, verdict string) {
	r.claimed = append(r.claimed, jobResult{j, result{kind: kind(verdict)}})
}

// reach notes that the transaction now involves the job with this index, which is not the first.
func (r *record) reach(jobs []*job, index int) {
	r.suspect, r.reached, jobs[index].tried = suspectBatch, index, true
}

// failureCounts reports whether the failure is its job's result. Otherwise an earlier handler may have caused it.
//
// A handler that has ended the transaction or exceeded its time must not run again at once, and a conflict costs no
// attempt anyway.
func (r *record) failureCounts() bool {
	failed := r.failure.result
	return r.handlers <= 1 || errors.Is(failed.err, errEnded) || failed.kind == kindConflict || failed.kind == kindTimeout
}

// handleAll handles the first job, which has been claimed, and then claims and handles one job after another.
//
// The batch ends early before a message that cannot be handled now, and the work done until then is committed.
// After a handler's failure, handleAll sets r.failure and returns errRollback.
func (r *record) handleAll(t *watch, inbox Inbox, from *origin, jobs []*job, handle func(*job) error) error {
	var claims []claim
	for _, j := range jobs[1:] {
		c, err := inbox.newClaim(j.message.Message, from)
		if err != nil {
			break // The error is reported when this message is the first of a transaction.
		}
		claims = append(claims, c)
	}
	if len(claims) > 0 {
		r.reach(jobs, 1)
		declare := inbox.declareClaims(claims)
		if err := t.exec(declare.text, declare.arguments...); err != nil {
			return err
		}
	}
	for i, j := range jobs[:1+len(claims)] {
		if i > 0 {
			r.reach(jobs, i)
			verdict, err := t.fetch(nil, statement{text: claimNext})
			if err != nil {
				return r.afterStatement(t, err)
			}
			if Verdict(verdict).err() != nil {
				break
			}
			r.claim(j, verdict)
		}
		if r.claimed[i].result.kind == kindProcess {
			r.handlers++
			if err := handle(j); err != nil {
				r.failedByItself = true
				return r.fail(t, j, err)
			}
			r.suspect = max(r.suspect, suspectHandler)
		}
	}
	if r.reached > 0 {
		if err := t.exec(checkClaims(r.reached)); err != nil {
			return r.afterStatement(t, err)
		}
	}
	if !slices.ContainsFunc(r.claimed, func(c jobResult) bool { return c.result.kind != kindDuplicate }) {
		t.proof.acceptDuplicates()
	}
	return r.afterStatement(t, t.finish(releaseGuard))
}

// afterStatement blames the preceding handler for the errors that show that it broke or ended the transaction.
func (r *record) afterStatement(t *watch, err error) error {
	last := r.claimed[len(r.claimed)-1]
	if err != nil && last.result.kind == kindProcess && slices.Contains([]string{"", "25P02", "25P03", "34000"}, sqlstate(err)) {
		return r.fail(t, last.job, err)
	}
	return err
}

// fail records a handler's failure, after examining the state in which it left the transaction.
func (r *record) fail(t *watch, j *job, failure error) error {
	r.failure = &jobResult{j, t.supervisor.afterHandler(failure, true)} // This stands if the driver panics in the examination.
	if r.failure.result.kind == kindTimeout {
		r.failedByItself = true
		return errRollback
	}
	examine := examineGuard
	if r.oneCall {
		examine = checkGuard
	}
	err := t.exec(examine)
	code, aborted := sqlstate(err), sqlstate(err) == "25P02"
	if aborted {
		// An aborted transaction without the savepoint cannot be examined, so its error has to tell.
		code = sqlstate(failure)
	}
	switch {
	// database/sql also ends a transaction whose context has ended.
	case slices.Contains(gone, code), errors.Is(err, sql.ErrTxDone) && t.Err() == nil:
		r.failedByItself = true
		r.failure = &jobResult{j, t.supervisor.afterHandler(fmt.Errorf("%w: %w", errEnded, failure), false)}
	case err != nil && sqlstate(err) == "" && t.Err() == nil && t.session.isBusy(t):
		t.update(t.disconnect) // A rollback would have to read the rest of the result first.
		if !r.failedByItself {
			failure = errLeftOpen // The handler has returned nil, and the driver has refused the next statement.
		}
		r.failedByItself = true
		r.failure = &jobResult{j, t.supervisor.afterHandler(failure, false)}
	default:
		// pgx also closes the connection when the handler's own deadline passes, which is not an outage.
		lost := err != nil && !aborted && !errors.Is(failure, context.DeadlineExceeded)
		r.failure = &jobResult{j, t.supervisor.afterHandler(failure, lost)}
	}
	return errRollback
}
