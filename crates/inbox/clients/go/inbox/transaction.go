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
)

// progress is how far one transaction has come.
type progress struct {
	oneCall  bool      // It was set up by postrider.inbox_guard, which cannot set a savepoint.
	verdicts []Verdict // Of the jobs that it has claimed, which are the first of the batch.
	failure  error     // Of the last claimed job's handler. It wraps errEnded if that ended the transaction.
	lost     bool      // The connection was lost with that failure.
}

// handleAll handles the first job, which has been claimed, and then claims and handles one job after another.
//
// The batch ends early before a message that cannot be handled now, and the work done until then is committed.
// After a handler's failure, handleAll sets p.failure and returns errRollback.
func (p *progress) handleAll(t *watch, inbox Inbox, inOrder bool, jobs []*job, handle func(*job) error) error {
	var claims []claim
	for _, j := range jobs[1:] {
		c, err := inbox.newClaim(j.message.Message, inOrder)
		if err != nil {
			break // The error is reported when this message is the first of a transaction.
		}
		claims = append(claims, c)
	}
	if len(claims) > 0 {
		jobs[1].tried = true // From here on, an error may concern any message of the batch.
		declare := inbox.declareClaims(claims)
		if err := t.exec(declare.text, declare.arguments...); err != nil {
			return err
		}
	}
	for i, j := range jobs[:1+len(claims)] {
		if i > 0 {
			j.tried = true
			verdict, err := t.fetch(nil, statement{text: claimNext})
			if err != nil {
				return p.afterStatement(t, err)
			}
			if Verdict(verdict).err() != nil {
				break
			}
			p.verdicts = append(p.verdicts, Verdict(verdict))
		}
		if p.verdicts[i] == Process {
			if err := handle(j); err != nil {
				return p.fail(t, err)
			}
		}
	}
	return p.afterStatement(t, t.finish(releaseGuard))
}

// afterStatement blames the preceding handler for the errors that show that it broke or ended the transaction.
func (p *progress) afterStatement(t *watch, err error) error {
	if err != nil && p.verdicts[len(p.verdicts)-1] == Process && slices.Contains([]string{"", "25P02", "34000"}, sqlstate(err)) {
		return p.fail(t, err)
	}
	return err
}

// fail records a handler's failure, and examines the state in which it left the transaction.
func (p *progress) fail(t *watch, failure error) error {
	examine := examineGuard
	if p.oneCall {
		examine = checkGuard
	}
	err := t.exec(examine)
	code, aborted := sqlstate(err), sqlstate(err) == "25P02"
	if aborted {
		// An aborted transaction without the savepoint cannot be examined, so its error has to tell.
		code = sqlstate(failure)
	}
	if p.failure = failure; slices.Contains(gone, code) || errors.Is(err, sql.ErrTxDone) {
		p.failure = fmt.Errorf("%w: %w", errEnded, failure)
	} else {
		// pgx also closes the connection when the handler's own deadline passes, which is not an outage.
		p.lost = err != nil && !aborted && !errors.Is(failure, context.DeadlineExceeded)
	}
	return errRollback
}
