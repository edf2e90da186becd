package inbox

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"
)

const fullDetail = "the deferred messages have reached their limit, so no further message is consumed: " +
	"see `postrider inbox list`, or raise the limit in postrider.inbox_limit"

// reporter tells the application what happens: through the log, OnOutcome, the metrics and the status.
type reporter struct {
	config   Options
	metrics  *metrics
	problems problems
	lastFull atomic.Pointer[time.Time]
}

func newReporter(consumer string, config Options) *reporter {
	publish := func(status Status) { config.Health.status.Store(&status) }
	return &reporter{config: config, metrics: newMetrics(consumer, config.Queue), problems: problems{publish: publish}}
}

// reportConnected makes a gauge follow the status. Only a consumer loop has that gauge.
func (r *reporter) reportConnected() {
	connected, publish := r.metrics.connected(), r.problems.publish
	r.problems.publish = func(status Status) {
		connected(status)
		publish(status)
	}
}

// logReconnections logs the end of each outage. Only a consumer loop does so.
func (r *reporter) logReconnections() {
	publish := r.problems.publish
	hadOutage := false // The mutex of the problems protects this.
	r.problems.publish = func(status Status) {
		publish(status)
		if status.Reason == ReasonDatabase || status.Reason == ReasonBroker {
			hadOutage = true
		} else if hadOutage && status.Ready {
			hadOutage = false
			r.config.Logger.Warn("reconnected, and ready to handle messages")
		}
	}
}

// databaseWorks is called when a job has been claimed. That also ends the outage for the jobs that are still waiting.
func (r *reporter) databaseWorks(claimed *job) {
	r.problems.clearIf(func(p problem) bool {
		j, isJob := p.owner.(*job)
		return isJob && (j == claimed || p.reason == ReasonDatabase)
	})
}

// report reports the job's last result, and the step that the policy has chosen.
func (r *reporter) report(j *job) {
	switch j.step.problem {
	case "":
		r.problems.clear(j)
	case ReasonFull:
		r.problems.set(j, ReasonFull, fullDetail)
	default:
		r.problems.set(j, j.step.problem, j.result.text)
	}
	r.count(j)
	r.logResult(j)
	if j.step.outcome != "" && r.config.OnOutcome != nil {
		r.callOnOutcome(j)
	}
}

func (r *reporter) callOnOutcome(j *job) {
	err := protect("OnOutcome", func() error {
		r.config.OnOutcome(j.message, j.step.outcome, j.duration)
		return nil
	})
	if err != nil {
		r.log(slog.LevelError, j, "OnOutcome panicked", errorAttributes(err)...)
	}
}

func (r *reporter) count(j *job) {
	switch j.result.kind {
	case kindEarly:
		r.metrics.early()
	case kindMismatch:
		r.metrics.mismatches()
	case kindRetrying, kindBlocked, kindStopped:
		if !j.history.isRetry {
			r.metrics.deferred()
		}
	case kindFailed, kindPoison:
		if sqlstate(j.result.err) == "23505" {
			r.metrics.uniqueViolations()
		}
	}
	switch j.step.outcome {
	case "process":
		r.metrics.handled()
	case "duplicate":
		r.metrics.duplicates()
	case "stale":
		r.metrics.stale()
	case "retry":
		r.metrics.retries()
	case "stopped":
		r.metrics.stopped()
	}
}

// logResult logs a failure when it has been stored, together with what has become of the message.
func (r *reporter) logResult(j *job) {
	if j.step.outcome == "retry" && j.result.kind == j.step.cause.kind {
		r.log(slog.LevelWarn, j, "failed, retrying", errorAttributes(j.result.err)...)
		return
	}
	switch res, cause := j.result, j.step.cause; res.kind {
	case kindProcess, kindDuplicate:
		r.log(slog.LevelDebug, j, string(res.kind))
	case kindStale:
		r.log(slog.LevelWarn, j, "stale, so the message was not handled: its aggregate has already passed this number",
			"seq", j.message.Headers["aggregate_seq"])
	case kindConflict:
		r.log(slog.LevelDebug, j, "conflict", "error", res.err)
	case kindLost:
		r.log(slog.LevelWarn, j, "lost the database connection, retrying", errorAttributes(res.err)...)
	case kindOutage:
		r.log(slog.LevelWarn, j, "cannot use the database, retrying", "error", res.err)
	case kindCrowded:
		r.log(slog.LevelWarn, j, "waiting for a database connection", "error", res.err)
	case kindLocked, kindContended:
		r.log(slog.LevelWarn, j, "waiting for a lock", "error", res.err)
	case kindWorn:
		r.log(slog.LevelWarn, j, "delivered many times, so it is deferred before the broker drops it")
	case kindRetrying, kindBlocked:
		switch {
		case cause.err == nil:
			r.log(slog.LevelDebug, j, "deferred")
		case j.step.outcome == "retry":
			r.log(slog.LevelWarn, j, string(cause.kind)+", deferred for a retry", errorAttributes(cause.err)...)
		default:
			r.log(slog.LevelWarn, j, string(cause.kind)+", deferred", errorAttributes(cause.err)...)
		}
	case kindStopped:
		r.log(slog.LevelError, j, "stopped: see `postrider inbox list`", errorAttributes(cause.err)...)
	case kindFull:
		// A consumer at its limit reaches it again with almost every message.
		now := time.Now()
		if last := r.lastFull.Swap(&now); last == nil || now.Sub(*last) >= time.Minute {
			r.log(slog.LevelError, j, fullDetail)
		}
	}
}

// log writes a line about a message, which names its id and its aggregate.
func (r *reporter) log(level slog.Level, j *job, text string, attributes ...any) {
	ctx := context.Background()
	if !r.config.Logger.Enabled(ctx, level) {
		return
	}
	if aggregate, found := j.message.aggregate(); found {
		attributes = append([]any{"aggregate", aggregate}, attributes...)
	}
	r.config.Logger.Log(ctx, level, j.message.ID+": "+text, attributes...)
}
