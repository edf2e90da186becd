package inbox

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"sync"
	"time"
)

// taken is a result of postrider.inbox_take.
type taken struct {
	Verdict    string
	Bookmark   *string
	Number     int64
	Attempt    int64
	Source     string
	ID         string
	Aggregate  *string
	Seq        *string
	Properties []byte
	Body       []byte

	alone bool // The attempt holds the gate exclusively.
}

// retrier runs the retries of deferred messages. Only one goroutine at a time may call take.
type retrier[T any] struct {
	*attempts[T]
	bookmark *string
}

// poll runs the retries that are due on workers of their own. It returns when ctx has ended and all are idle.
func (r *retrier[T]) poll(ctx context.Context, handler HandlerOf[T]) {
	var workers sync.WaitGroup
	defer workers.Wait()
	busy, settled := make(chan struct{}, r.config.Workers), make(chan struct{}, 1)
	for outages := 0; ctx.Err() == nil; {
		busy <- struct{}{}
		t, err := r.take(ctx)
		if t != nil {
			workers.Add(1)
			go func() {
				defer workers.Done()
				r.retry(ctx, t, handler)
				<-busy
				select {
				case settled <- struct{}{}:
				default:
				}
			}()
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
func (r *retrier[T]) take(ctx context.Context) (*taken, error) {
	for alone := false; ctx.Err() == nil; {
		r.gate.enter(alone)
		t, err := r.callTake(ctx, alone)
		if err != nil {
			r.gate.leave(alone)
			if err = explain(err); ctx.Err() == nil {
				r.problems.set(r, "database", describe(err))
			}
			return nil, err
		}
		r.problems.clear(r)
		r.bookmark = t.Bookmark
		if t.Verdict == "retry" {
			return t, nil
		}
		r.gate.leave(alone)
		switch alone = t.Verdict == "alone"; t.Verdict {
		case "alone", "again":
		case "slow":
			r.beat(ctx)
		default:
			return nil, nil
		}
	}
	return nil, ctx.Err()
}

func (r *retrier[T]) callTake(ctx context.Context, alone bool) (*taken, error) {
	const query = `select json_build_object('Verdict', verdict, 'Bookmark', bookmark, 'Number', number, 'Attempt', attempt,
		'Source', source, 'ID', message_id, 'Aggregate', aggregate, 'Seq', seq::text,
		'Properties', encode(properties, 'base64'), 'Body', encode(body, 'base64'))::text
		from postrider.inbox_take($1, $2, $3, $4)`
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	// An attempt whose start was committed but never seen would look like a crash.
	ctx, cancel := withGrace(ctx, time.Second)
	defer cancel()
	answer, err := r.fetch(ctx, query, r.inbox.Consumer, r.retryQueue(), alone, r.bookmark)
	if err != nil {
		return nil, err
	}
	t := &taken{alone: alone}
	return t, json.Unmarshal([]byte(answer), t)
}

// retry handles and settles a message. It waits through outages, so that they do not count as crashes.
func (r *retrier[T]) retry(ctx context.Context, t *taken, handler HandlerOf[T]) {
	defer func() { r.gate.leave(t.alone) }()
	m, err := decodeProperties(t.Properties)
	m.ID, m.Body = cmp.Or(m.ID, t.ID), t.Body
	j := &job{message: m, taken: t}
	defer r.problems.clear(j)
	if err != nil {
		r.afterError([]*job{j}, fmt.Errorf("%w: its stored properties cannot be read: %w", ErrPoison, err))
	}
	for j.outcome == "" && j.rejection == nil && ctx.Err() == nil {
		sleep(ctx, time.Until(j.due))
		if j.alone && !t.alone {
			r.gate.leave(false)
			r.gate.enter(true)
			t.alone = true
		}
		r.run(ctx, []*job{j}, handler)
	}
	switch state := r.settle(ctx, j); {
	case j.outcome != "":
		r.log(slog.LevelDebug, j, string(j.outcome))
		r.report(j, string(j.outcome))
	case j.rejection == nil || state == "": // The consumer is shutting down.
	case state == "handled": // Another copy was completed in the meantime.
		r.report(j, string(Duplicate))
	default:
		r.reportState(j, state)
	}
}

// settle ends an attempt and returns the message's new state. That is empty if it has given up for a shutdown.
func (r *retrier[T]) settle(ctx context.Context, j *job) string {
	const query = "select postrider.inbox_settle($1, $2, $3::bigint * interval '1 microsecond', $4, $5)"
	lasting, cancel := withGrace(ctx, 5*time.Second)
	defer cancel()
	reason, text := j.failureArguments()
	call := func() (string, error) {
		return r.fetch(lasting, query, j.taken.Number, j.taken.Attempt, r.config.RetryFor.Microseconds(), reason, text)
	}
	for {
		stopping := ctx.Err() != nil
		state, err := call()
		if isUnrepresentable(err) && text != nil {
			*text = toASCII(*text)
			state, err = call()
		}
		if err == nil {
			return state
		}
		if stopping {
			r.log(slog.LevelWarn, j, "the shutdown may count as a crash", "error", err)
			return ""
		}
		r.afterOutage(j, err)
		sleep(ctx, time.Until(j.due))
	}
}

// gate lets a handler run while no other does, across the ordinary workers and those for retries. A handler that
// waits to run alone keeps others from starting.
type gate struct{ mutex sync.RWMutex }

func (g *gate) enter(alone bool) {
	if alone {
		g.mutex.Lock()
	} else {
		g.mutex.RLock()
	}
}

func (g *gate) leave(alone bool) {
	if alone {
		g.mutex.Unlock()
	} else {
		g.mutex.RUnlock()
	}
}
