package inbox

import "errors"

// result is what an attempt or a step tells the policy.
type result struct {
	kind kind
	err  error
	text string // The description that is stored with the message.
}

// kind has the same text as the verdicts and states that the SQL functions return.
type kind string

// An attempt has committed, with this verdict.
const (
	kindProcess   kind = "process"
	kindDuplicate kind = "duplicate"
	kindStale     kind = "stale"
)

// An attempt has ended before the handler.
const (
	kindEarly     kind = "early"     // A lower sequence number is missing.
	kindMismatch  kind = "mismatch"  // The id was handled with another body.
	kindInvalid   kind = "invalid"   // The id, the sequence number or the stored form is unusable.
	kindBehind    kind = "behind"    // The aggregate has deferred messages.
	kindSuspect   kind = "suspect"   // A process died while this handler and others were running.
	kindCrashed   kind = "crashed"   // Crashes have used up the attempts.
	kindContended kind = "contended" // Another transaction holds the message or its aggregate.
	kindWorn      kind = "worn"      // The message has used up many of its deliveries.
)

// An attempt was rolled back.
const (
	kindFailed      kind = "failed"
	kindPoison      kind = "poison"      // The handler returned ErrPoison or ended the transaction.
	kindConflict    kind = "conflict"    // A serialization failure or a deadlock occurred.
	kindLost        kind = "lost"        // The handler lost its connection.
	kindTimeout     kind = "timed_out"   // The handler has exceeded its time limit.
	kindInterrupted kind = "interrupted" // A shutdown has ended a retry.
)

// Storing has ended.
const (
	kindHandled  kind = "handled"  // The message is completed, so there is nothing to store.
	kindRetrying kind = "retrying" // This and the next two are the states of a deferred message.
	kindBlocked  kind = "blocked"
	kindStopped  kind = "stopped"
	kindHold     kind = "hold"   // Nothing was stored, because the aggregate is catching up.
	kindFull     kind = "full"   // The deferred messages are at their limit.
	kindLocked   kind = "locked" // Another transaction has locked the aggregate.
)

// An attempt or a step could not use the database.
const (
	kindOutage  kind = "outage"
	kindCrowded kind = "crowded" // It got no connection, although the database is answering the loop's other ones.
)

// unavailable returns the result for an error that says nothing about the message.
func unavailable(err error) result {
	if errors.Is(err, errCrowded) {
		return resultOf(kindCrowded, err)
	}
	return resultOf(kindOutage, explain(err))
}

// resultOf returns a result for an error that did not come from the handler.
func resultOf(k kind, err error) result {
	return result{kind: k, err: err, text: describe(err)}
}
