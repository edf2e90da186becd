package inbox

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"sync/atomic"
	"time"
)

// runner performs the steps that the policy chooses. The consumer loop and the processors share it. It is safe for
// concurrent use, as long as each job has one caller at a time.
type runner[T any] struct {
	*calls
	attempt   *attempt[T]
	policy    *policy
	deferrals *deferrals
	reporter  *reporter
	retries   *retries[T]
	gate      gate

	lookedForStranded atomic.Bool
}

func newRunner[T any](inbox Inbox, database transactor[T], config Options) (*runner[T], error) {
	// The database would raise the same error as for a bad message id, and every message would stop.
	if inbox.Consumer == "" || max(len(inbox.Consumer), len(inbox.Source)) > 255 {
		return nil, errors.New("the consumer name must have 1 to 255 bytes, and the source at most 255")
	}
	if min(config.Attempts, config.Workers, config.BatchSize) < 0 {
		return nil, errors.New("the settings Attempts, Workers and BatchSize must not be negative")
	}
	if config.RetryFor < 0 {
		return nil, errors.New("the setting RetryFor must not be negative")
	}
	if len(config.Queue) > 255 || !isText(config.Queue) {
		return nil, errors.New("the setting Queue must be valid text of at most 255 bytes")
	}
	if config.Partitions < 0 || config.Partitions > math.MaxUint16 {
		return nil, errors.New("the setting Partitions must be from 1 to 65535, or 0 for a queue without partitions")
	}
	if config.Partitions > 0 && len(config.partition(config.Partitions)) > 255 {
		return nil, errors.New("the setting Queue must leave room for a partition's number within 255 bytes")
	}
	if config.HandlerTimeout < 0 || config.HandlerTimeout > longestTimeout {
		return nil, errors.New("the setting HandlerTimeout must be positive, and at most 24 days")
	}
	config = config.withDefaults()
	c := &calls{inbox: inbox, config: config}
	_, c.ownPool = any(database).(*pool)
	c.transact = func(ctx context.Context, work func(*watch) error) error {
		return transactAndProve(ctx, c, database, func(_ T, t *watch) error { return work(t) })
	}
	r := &runner[T]{calls: c, reporter: newReporter(inbox.Consumer, config)}
	c.supervisor = newSupervisor(c, &r.reporter.problems)
	r.policy, r.retries = &policy{attempts: config.Attempts}, &retries[T]{r}
	r.deferrals = &deferrals{calls: c, queue: cmp.Or(config.Queue, inbox.Source)}
	r.attempt = &attempt[T]{calls: c, database: database, store: r.deferrals, reporter: r.reporter}
	return r, nil
}

// warnOfStranded logs once if the consumer has deferred messages that it will not retry with these settings.
func (r *runner[T]) warnOfStranded(ctx context.Context) {
	if r.lookedForStranded.Swap(true) {
		return
	}
	switch warning, err := r.fetch(ctx, "select postrider.inbox_stranded($1, $2)", r.inbox.Consumer, r.deferrals.queue); {
	case warning != "":
		r.config.Logger.Warn(warning)
	case isUnreachable(err):
		r.lookedForStranded.Store(false)
	case err != nil:
		r.config.Logger.Warn("cannot look for stranded messages", "error", explain(err))
	}
}

// advance performs the first job's steps until it is done or has to pause. The others share its attempt.
//
// A later job is stored only in its own turn. It would otherwise overtake the earlier messages of its
// aggregate, which were rolled back with it.
func (r *runner[T]) advance(ctx context.Context, jobs []*job, handler HandlerOf[T]) {
	j := jobs[0]
	if j.step.action == actionWait {
		r.attemptInTurn(ctx, jobs, handler)
	}
	if j.step.action == actionStore && ctx.Err() == nil {
		res, err := r.deferrals.save(ctx, j)
		r.afterStep(ctx, j, res, err)
	}
}

// decide asks the policy for the job's next step, and reports the result.
func (r *runner[T]) decide(j *job, res result) {
	_, hasAggregate := j.message.aggregate()
	j.history.inPlace = r.config.Workers == 1 && !j.history.isRetry && !hasAggregate
	j.result = res
	j.step = r.policy.next(j.step, &j.history, res)
	j.due = time.Now().Add(jittered(j.step.pause))
	r.reporter.report(j)
}

// awaitShutdown reports the end of the consumer, and waits for its tasks, whose context has ended.
func (r *runner[T]) awaitShutdown(tasks ...<-chan struct{}) {
	r.reporter.problems.set(r, ReasonStopped, "")
	for _, ended := range tasks {
		select {
		case <-ended:
		case <-r.supervisor.whenOverdue():
		}
	}
}

// abandon gives up unfinished jobs, so that a shutdown is not counted as a crash. It works after ctx has ended.
func (r *runner[T]) abandon(ctx context.Context, jobs ...*job) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	for _, j := range jobs {
		if err := r.giveUp(ctx, j); err != nil {
			r.reporter.log(slog.LevelWarn, j, "the shutdown may count as an attempt", "error", err)
		}
		r.reporter.problems.clear(j)
	}
}

func (r *runner[T]) giveUp(ctx context.Context, j *job) error {
	if j.taken == nil {
		return r.cancelNote(ctx, j)
	}
	r.decide(j, result{kind: kindInterrupted})
	res, err := r.deferrals.save(ctx, j)
	if err == nil {
		r.decide(j, res)
	}
	return err
}

func (r *runner[T]) attemptInTurn(ctx context.Context, jobs []*job, handler HandlerOf[T]) {
	if first := jobs[0]; first.taken == nil { // A retry has entered the gate before it was taken.
		alone := first.alone()
		r.gate.enter(alone)
		defer r.gate.leave(alone)
	}
	for _, reached := range r.attempt.run(ctx, jobs, handler) {
		r.decide(reached.job, reached.result)
	}
}

// afterStep passes the result of a step, or its error from the database, to the policy.
func (r *runner[T]) afterStep(ctx context.Context, j *job, res result, err error) {
	switch {
	case err == nil:
	case ctx.Err() != nil:
		return
	case sqlstate(err) == "55P03" || isConflict(err):
		res = resultOf(kindLocked, err)
	default:
		res = unavailable(err)
	}
	r.decide(j, res)
}
