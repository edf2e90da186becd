package inbox

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	// The time between two probes of the database in a loop that has nothing else to do.
	probeInterval = 5 * time.Second
	// The time after which RabbitMQ no longer counts the consumers that have just left.
	departure = time.Second
)

// intake is the event loop of a consumer. It hands deliveries to the workers, and stays subscribed for as long as it can
// work. The workers and their calls outlast a subscription.
type intake[T any] struct {
	*consumer[T]
	scheduler scheduler
	handover  handover
	current   *subscription // Nil between two subscriptions.
	finished  chan []*job
	dropped   []*job // The returned jobs whose notes are still to be cancelled.

	// Subscribing and probing are chores. Each runs in a goroutine, and sends the function that applies its result.
	chores                   chan func()
	isSubscribing, isProbing bool
	subscribeAt, probeAt     time.Time
	outages                  int
	probe                    *job // Owns the problem that a probe has found, so that any claim clears it.
}

// keepSubscribed returns when ctx has ended and no worker is busy.
func (c *consumer[T]) keepSubscribed(ctx context.Context) {
	in := &intake[T]{
		consumer: c, scheduler: scheduler{config: c.config},
		handover: handover{deadline: c.deadline(), partitions: c.config.Partitions > 0, defers: c.retries != nil},
		finished: make(chan []*job, c.config.Workers), chores: make(chan func()), probe: &job{},
	}
	// The workers outlast their jobs, because growing a new stack for each message is expensive.
	work := make(chan []*job, c.config.Workers)
	defer close(work)
	for range c.config.Workers {
		go func() {
			for jobs := range work {
				c.advance(ctx, jobs, c.handler, c.publishParked)
				in.finished <- jobs
			}
		}()
	}
	in.run(ctx, work)
	in.drain()
	c.abandon(ctx, append(in.dropped, in.scheduler.jobs...)...)
	in.unsubscribe()
}

func (in *intake[T]) run(ctx context.Context, work chan<- []*job) {
	timer, ticker := time.NewTimer(time.Hour), time.NewTicker(tick)
	defer timer.Stop()
	defer ticker.Stop()
	in.startChore(ctx)
	for in.acceptArrived(); ctx.Err() == nil; in.acceptArrived() {
		jobs, wait := in.scheduler.take()
		var arrivals <-chan *job
		if s := in.current; s != nil {
			if s.acks.wait(time.Now()) <= 0 || in.scheduler.needsAcknowledgements(jobs) {
				s.acknowledge()
			}
			arrivals, wait = s.arrivals, min(wait, s.acks.wait(time.Now()))
		}
		if jobs != nil {
			work <- jobs
			continue
		}
		timer.Reset(wait)
		select {
		case <-ctx.Done():
		case <-timer.C:
		case jobs := <-in.finished:
			in.settle(jobs)
		case j := <-arrivals:
			in.accept(j)
		case apply := <-in.chores:
			apply()
		case <-ticker.C:
			in.resignIfUnable(ctx)
			in.startChore(ctx)
		}
	}
}

// drain waits for the workers and the chores after a shutdown.
func (in *intake[T]) drain() {
	stuck := in.watchdog.whenStuck()
	for in.scheduler.running > 0 || in.isSubscribing || in.isProbing {
		if in.current != nil {
			in.current.acknowledge()
		}
		select {
		case jobs := <-in.finished:
			in.settle(jobs)
		case apply := <-in.chores:
			apply()
		case <-stuck:
			stuck = nil
			in.unsubscribe()
		}
	}
	if in.current != nil {
		in.current.acknowledge()
	}
}

func (in *intake[T]) startChore(ctx context.Context) {
	switch now := time.Now(); {
	case in.isSubscribing:
	case in.current == nil && now.After(in.subscribeAt) && in.scheduler.canSubscribe():
		in.isSubscribing = true
		dropped := in.dropped
		in.dropped = nil
		go func() {
			in.abandon(ctx, dropped...)
			in.chores <- in.checkAndSubscribe(ctx)
		}()
	// With RetryFor, the search for retries reveals an outage.
	case in.current != nil && in.retries == nil && !in.isProbing && now.After(in.probeAt) && len(in.scheduler.jobs) == 0:
		in.isProbing = true
		go func() { in.chores <- in.probeDatabase(ctx) }()
	}
}

func (in *intake[T]) checkAndSubscribe(ctx context.Context) func() {
	if err := in.prepare(ctx); err != nil {
		return func() { in.afterSubscribing(ctx, nil, ReasonDatabase, err) }
	}
	in.reporter.problems.clear(in.probe)
	s, err := in.subscribe(ctx, false)
	return func() {
		in.handover.joinedAt = time.Now()
		in.afterSubscribing(ctx, s, ReasonBroker, err)
	}
}

func (in *intake[T]) afterSubscribing(ctx context.Context, s *subscription, reason string, err error) {
	in.isSubscribing, in.current, in.probeAt = false, s, time.Now().Add(probeInterval)
	if err == nil {
		in.reporter.problems.clear(in.consumer)
	} else if ctx.Err() == nil && err != errResigned {
		in.retryAfter(reason, err)
	}
}

// probeDatabase lets an idle loop notice an outage before it is given messages.
func (in *intake[T]) probeDatabase(ctx context.Context) func() {
	err := in.probeInbox(ctx)
	return func() {
		in.isProbing, in.probeAt = false, time.Now().Add(probeInterval)
		if err == nil {
			in.reporter.problems.clear(in.probe)
		} else if ctx.Err() == nil && !errors.Is(err, errCrowded) {
			in.config.Logger.Warn("cannot use the database", "error", err)
			in.reporter.problems.set(in.probe, ReasonDatabase, describe(err))
		}
	}
}

// resignIfUnable lets another process take the queue over.
func (in *intake[T]) resignIfUnable(ctx context.Context) {
	unable, detail := in.reporter.problems.unableFor()
	if in.current == nil || !in.handover.isTimeToCount(unable, in.scheduler.holds()) {
		return
	}
	consumers := in.current.countConsumers(in.sources[0].queue)
	in.acceptArrived() // The messages of a consumer that has just left may have arrived.
	if in.current == nil || !in.handover.mustResign(unable, in.scheduler.holds(), consumers) {
		return
	}
	in.config.Logger.Warn("giving up the subscription to "+in.config.Queue, "error", detail)
	in.retryAfter(ReasonStarting, fmt.Errorf("%w: %s", errResigned, detail))
	in.unsubscribe()
	if !mayReturn(in.handover.defers, in.handover.partitions) {
		return
	}
	// Only leaving shows whether the queue has another consumer.
	in.isSubscribing = true
	go func() {
		sleep(ctx, departure)
		s, err := in.subscribe(ctx, true)
		in.chores <- func() { in.afterSubscribing(ctx, s, ReasonBroker, err) }
	}()
}

func (in *intake[T]) retryAfter(reason string, err error) {
	if !errors.Is(err, errCrowded) {
		in.reporter.problems.set(in.consumer, reason, describe(err))
	}
	in.outages++
	in.config.Logger.Warn("cannot consume from "+in.config.Queue+", retrying", "error", err)
	in.subscribeAt = time.Now().Add(backoff(in.outages, 5*time.Second))
}

func (in *intake[T]) unsubscribe() {
	if in.current != nil {
		in.current.close()
		in.current = nil
		in.forget(in.scheduler.endSubscription())
	}
}

func (in *intake[T]) forget(dropped []*job) {
	for _, j := range dropped {
		in.reporter.problems.clear(j)
		if j.noted {
			in.dropped = append(in.dropped, j)
		}
	}
}

func (in *intake[T]) acceptArrived() {
	for in.current != nil && len(in.current.arrivals) > 0 {
		in.accept(<-in.current.arrivals)
	}
}

func (in *intake[T]) accept(j *job) {
	if err := in.current.problemWith(j); err != nil {
		in.retryAfter(ReasonBroker, err)
		in.unsubscribe()
		return
	}
	if j.message.Redelivered {
		in.handover.redeliveredAt = time.Now()
	}
	in.scheduler.add(j)
}

func (in *intake[T]) settle(jobs []*job) {
	returned := jobs[0].returned
	settled := in.scheduler.giveBack(jobs)
	in.probeAt = time.Now().Add(probeInterval)
	if returned {
		in.forget(in.scheduler.dropReturned())
		return
	}
	for _, j := range settled {
		in.current.acks.settle(j.delivery.DeliveryTag, j.delivery.ConsumerTag, time.Now())
		in.outages = 0
		if j.result.kind == kindParked || j.result.kind == kindStopped {
			in.current.acknowledge() // After a crash, the message could be parked or stored a second time.
		}
	}
}
