package inbox

import (
	"context"
	"errors"
)

// ending says how the transaction of an attempt has ended.
type ending int

const (
	endingCommitted     ending = iota
	endingInterrupted          // The attempt's context has ended.
	endingHandlerFailed        // The record has the failure.
	endingOutage               // The database has not answered, had no free connection, or has left the commit in doubt.
	endingBeforeHandler        // A statement has failed before any handler ran.
	endingBatchFailed          // A statement or the commit has failed, and any of several jobs may be the cause.
	endingCommitFailed         // The commit has failed after the handler of the only job.
)

// ending classifies the error with which the transaction has ended.
func (r *record) ending(ctx context.Context, err error) ending {
	isOutage := err == errNoAnswer || errors.Is(err, errCrowded) || errors.Is(err, errUnknownOutcome)
	// An outage excuses a handler's failure only if it may have caused that.
	failureStands := r.failure != nil && (r.failedByItself || !isOutage)
	switch {
	case err == nil:
		return endingCommitted
	case ctx.Err() != nil:
		return endingInterrupted
	case failureStands:
		return endingHandlerFailed
	case isOutage:
		return endingOutage
	case r.suspect == suspectDatabase:
		return endingBeforeHandler
	case r.suspect == suspectBatch:
		return endingBatchFailed
	}
	return endingCommitFailed
}
