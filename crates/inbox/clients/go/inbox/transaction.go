package inbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"time"
)

// The first claim declares the cursor postrider_guard, which makes a commit fail. The cursor and the savepoint exist only
// in the library's transaction, so they also reveal that a handler has replaced it. Only the library's own pool sets the
// savepoint, because database/sql would need another round trip.
const (
	markGuard    = "savepoint postrider_guard"
	checkGuard   = "move 0 in postrider_guard"
	releaseGuard = "close postrider_guard"
	examineGuard = "rollback to savepoint postrider_guard"

	// This fails if a handler has ended or aborted the transaction, or has rolled back to an earlier handler's savepoint.
	checkBatch = "move postrider_batch"
)

// A batch is checked at least this often. The server's idle limit runs from the last statement, so the times of handlers
// that send nothing would otherwise add up.
const checkPause = time.Second

// The SQLSTATEs for a missing cursor, a missing savepoint and a missing transaction.
var gone = []string{"34000", "3B001", "25P01"}

var (
	errRollback = errors.New("rolled back by the inbox")
	errEnded    = errors.New("the handler committed or rolled back, and may have written outside the transaction")
	errLeftOpen = errors.New("the handler has left a result or a COPY open: finish or close it before you return")
)

// record is what has happened in one transaction.
type record struct {
	claimed []jobResult // The verdicts on the first jobs of the batch.
	reached int         // The index of the last job whose turn has come.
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

// reach notes that the transaction now involves the job with this index.
func (r *record) reach(j *job, index int) {
	r.reached, j.tried = index, true
}

// failureCounts reports whether the failure is its job's result. Otherwise an earlier handler may have caused it.
//
// A handler that has ended the transaction or exceeded its time must not run again at once, and a conflict costs no
// attempt anyway.
func (r *record) failureCounts() bool {
	failed := r.failure.result
	return r.handlers <= 1 || errors.Is(failed.err, errEnded) || failed.kind == kindConflict || failed.kind == kindTimeout
}

// handleAll runs the handlers of the claimed jobs. The transaction must not commit unless all of them have run.
//
// After a handler's failure, handleAll sets r.failure and returns errRollback.
func (r *record) handleAll(t *watch, handle func(*job) error) error {
	checked := time.Now()
	for i, c := range r.claimed {
		if err := t.Err(); err != nil {
			return err
		}
		if r.reach(c.job, i); c.result.kind != kindProcess {
			continue
		}
		r.handlers++
		if err := handle(c.job); err != nil {
			r.failedByItself = true
			return r.fail(t, c.job, err)
		}
		r.suspect = max(r.suspect, suspectHandler)
		if len(r.claimed) == 1 || (time.Since(checked) < checkPause && t.session.hasRunOnlyPlainStatements()) {
			continue
		}
		if err := t.exec(checkBatch); err != nil {
			return r.afterStatement(t, err)
		}
		checked = time.Now()
	}
	if !slices.ContainsFunc(r.claimed, func(c jobResult) bool { return c.result.kind != kindDuplicate }) {
		t.proof.acceptDuplicates()
	}
	err := t.finish(releaseGuard)
	if len(r.claimed) > 1 {
		return err // Any handler whose check was skipped may be the cause.
	}
	return r.afterStatement(t, err)
}

// afterStatement blames the preceding handler for the errors that show that it broke or ended the transaction.
func (r *record) afterStatement(t *watch, err error) error {
	last := r.claimed[r.reached]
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
	examine := checkGuard
	if t.supervisor.ownPool {
		examine = examineGuard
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
