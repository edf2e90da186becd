package inbox

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"
)

// endAttempt notes that an attempt has finished. The outcome of a rejected or retried message is not known with
// RetryFor until it has been stored or settled, so it is reported then.
func (a *attempts[T]) endAttempt(j *job, duration time.Duration) {
	outcome := cmp.Or(string(j.outcome), "retry")
	j.duration = duration
	if j.rejection != nil {
		outcome, j.alone, j.due = j.rejection.Reason, false, time.Time{}
	}
	if !a.defers() || j.rejection == nil && j.taken == nil {
		a.report(j, outcome)
	}
}

// report passes the outcome of an attempt to the metrics and the application.
func (a *attempts[T]) report(j *job, outcome string) {
	a.metrics.count(outcome)
	if outcome == string(Stale) {
		a.log(slog.LevelWarn, j, "stale, so the message was not handled: its aggregate has already passed this number",
			"seq", j.message.Headers["aggregate_seq"])
	}
	if a.config.OnOutcome != nil {
		m := j.message
		if a.defers() {
			m = m.clone()
		}
		a.config.OnOutcome(m, outcome, j.duration)
	}
}

// log writes a line about a message, which names its id and its aggregate.
func (a *attempts[T]) log(level slog.Level, j *job, text string, attributes ...any) {
	ctx := context.Background()
	if !a.config.Logger.Enabled(ctx, level) {
		return
	}
	if aggregate, found := j.message.aggregate(); found {
		attributes = append([]any{"aggregate", aggregate}, attributes...)
	}
	a.config.Logger.Log(ctx, level, j.message.ID+": "+text, attributes...)
}

// logRejection is like log, and adds the error for which the message was rejected.
func (a *attempts[T]) logRejection(level slog.Level, j *job, text string) {
	if j.failure != "" {
		a.log(level, j, text, errorAttributes(j.rejection.Err)...)
	} else {
		a.log(level, j, text, "error", j.rejection.Err)
	}
}

func (a *attempts[T]) warnOnce(text string) {
	if _, warned := a.warned.LoadOrStore(text, true); !warned {
		a.config.Logger.Warn(text)
	}
}

// explain adds the fix to an error of the library's own SQL that shows that the inbox is missing or too old.
func explain(err error) error {
	if code := sqlstate(err); code == "42883" || code == "3F000" {
		return fmt.Errorf("the inbox is missing or too old, so run `postrider init --inbox`: %w", err)
	}
	return err
}
