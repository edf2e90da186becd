package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// retries runs the deferred messages that are due. Only one goroutine at a time may call take.
type retries[T any] struct {
	*runner[T]
}

// poll runs the retries that are due on workers of their own. It returns when ctx has ended and all are idle.
func (r *retries[T]) poll(ctx context.Context, handler HandlerOf[T]) {
	r.supervisor.asksAboutHandlers.Store(true)
	var workers sync.WaitGroup
	defer workers.Wait()
	busy, settled := make(chan struct{}, r.config.Workers), make(chan struct{}, 1)
	for outages := 0; ctx.Err() == nil; {
		busy <- struct{}{}
		t, err := r.take(ctx)
		if t != nil {
			workers.Go(func() {
				r.retry(ctx, t, handler)
				<-busy
				select {
				case settled <- struct{}{}:
				default:
				}
			})
			continue
		}
		<-busy
		pause := time.Second
		if err == nil {
			outages = 0
		} else if ctx.Err() == nil {
			outages++
			pause = max(pause, backoff(outages, 5*time.Second))
			r.config.Logger.Warn("cannot look for deferred messages, retrying", "error", err)
		}
		select {
		case <-ctx.Done():
		case <-settled: // The next message of that aggregate is due now.
		case <-time.After(pause):
		}
	}
}

// take starts an attempt at a message that is due, and returns nil if there is none. The caller must pass the
// result to retry, which leaves the gate.
func (r *retries[T]) take(ctx context.Context) (*taken, error) {
	ctx = untraced(ctx)
	for alone := false; ctx.Err() == nil; {
		r.gate.enter(alone)
		t, err := r.deferrals.take(ctx, alone)
		if errors.Is(err, errCrowded) {
			t, err = &taken{}, nil // This finds nothing.
		}
		if err != nil {
			r.gate.leave(alone)
			if err = explain(err); ctx.Err() == nil {
				r.reporter.problems.set(r, ReasonDatabase, describe(err))
			}
			return nil, err
		}
		r.reporter.problems.clear(r)
		if t.Verdict == "retry" {
			return t, nil
		}
		r.gate.leave(alone)
		switch alone = t.Verdict == "alone"; t.Verdict {
		case "alone", "again", "slow":
		default:
			return nil, nil
		}
	}
	return nil, ctx.Err()
}

// retry handles and settles a message. It waits through outages, so that they do not count as crashes.
func (r *retries[T]) retry(ctx context.Context, t *taken, handler HandlerOf[T]) {
	defer func() { r.gate.leave(t.alone) }()
	m, err := decodeProperties(t.Properties)
	m.ID, m.Body = cmp.Or(m.ID, t.ID), t.Body
	if err != nil {
		t.defect = fmt.Errorf("%w: its stored properties cannot be read: %w", ErrPoison, err)
	}
	j := &job{message: m.withOriginalRoute(), taken: t, history: history{isRetry: true, losses: t.Attempt}}
	for ; ctx.Err() == nil; sleep(ctx, time.Until(j.due)) {
		if j.alone() && !t.alone {
			r.gate.leave(false)
			r.gate.enter(true)
			t.alone = true
		}
		r.advance(ctx, []*job{j}, handler)
		if j.done() {
			return
		}
	}
	r.abandon(ctx, j)
}
