package inbox

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// The time after which RabbitMQ no longer counts the consumers that have just left.
const departure = time.Second

// intake is the event loop of a consumer. It hands deliveries to the workers, and stays subscribed for as long as it can
// work. The workers and their calls outlast a subscription.
type intake[T any] struct {
	*consumer[T]
	scheduler scheduler
	handover  handover
	current   *subscription // Nil between two subscriptions.
	finished  chan []*job
	dropped   []*job // The returned jobs whose notes are still to be cancelled.

	// Subscribing runs in a goroutine, which sends the function that applies its result.
	chores        chan func()
	isSubscribing bool
	subscribeAt   time.Time
	outages       int
}

// keepSubscribed returns when ctx has ended and no worker is busy.
func (c *consumer[T]) keepSubscribed(ctx context.Context) {
	in := &intake[T]{
		consumer: c, scheduler: scheduler{config: c.config},
		handover: handover{deadline: c.deadline(), partitions: c.config.Partitions > 0},
		finished: make(chan []*job, c.config.Workers), chores: make(chan func()),
	}
	// The workers outlast their jobs, because growing a new stack for each message is expensive.
	work := make(chan []*job, c.config.Workers)
	defer close(work)
	for range c.config.Workers {
		go func() {
			for jobs := range work {
				c.advance(ctx, jobs, c.handler)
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
	in.subscribeIfAble(ctx)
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
			in.subscribeIfAble(ctx)
		}
	}
}

// drain waits for the workers and the chores after a shutdown.
func (in *intake[T]) drain() {
	overdue := in.supervisor.whenOverdue()
	for in.scheduler.running > 0 || in.isSubscribing {
		if in.current != nil {
			in.current.acknowledge()
		}
		select {
		case jobs := <-in.finished:
			in.settle(jobs)
		case apply := <-in.chores:
			apply()
		case <-overdue:
			overdue = nil
			in.unsubscribe()
		}
	}
	if in.current != nil {
		in.current.acknowledge()
	}
}

func (in *intake[T]) subscribeIfAble(ctx context.Context) {
	if in.isSubscribing || in.current != nil || time.Now().Before(in.subscribeAt) || !in.scheduler.canSubscribe() {
		return
	}
	in.isSubscribing = true
	dropped := in.dropped
	in.dropped = nil
	go func() {
		in.abandon(ctx, dropped...)
		in.chores <- in.checkAndSubscribe(ctx)
	}()
}

func (in *intake[T]) checkAndSubscribe(ctx context.Context) func() {
	if err := in.prepare(ctx); err != nil {
		return func() { in.afterSubscribing(ctx, nil, ReasonDatabase, err) }
	}
	s, err := in.subscribe(ctx, false)
	return func() {
		in.handover.joinedAt = time.Now()
		in.afterSubscribing(ctx, s, ReasonBroker, err)
	}
}

func (in *intake[T]) afterSubscribing(ctx context.Context, s *subscription, reason string, err error) {
	in.isSubscribing, in.current = false, s
	if err == nil {
		in.reporter.problems.clear(in.consumer)
	} else if ctx.Err() == nil && err != errResigned {
		in.retryAfter(reason, err)
	}
}

// resignIfUnable lets another process take the queue over.
func (in *intake[T]) resignIfUnable(ctx context.Context) {
	unable, detail := in.reporter.problems.unableFor()
	if s := in.current; s != nil && !s.isTested && unable > 0 && !in.scheduler.holds() && !in.handover.partitions {
		s.isTested, s.countsAll = true, s.link.countsAll(in.sources[0].queue)
	}
	if in.current == nil || !in.handover.isTimeToCount(unable, in.scheduler.holds()) {
		return
	}
	consumers := in.current.link.countConsumers(in.sources[0].queue)
	in.acceptArrived() // The messages of a consumer that has just left may have arrived.
	if in.current == nil || !in.handover.mustResign(unable, in.scheduler.holds(), consumers, in.current.countsAll) {
		return
	}
	in.config.Logger.Warn("giving up the subscription to "+in.config.Queue, "error", detail)
	in.retryAfter(ReasonStarting, fmt.Errorf("%w: %s", errResigned, detail))
	in.unsubscribe()
	// A loop that returns without being able to work would block a standby. Only partitions move on.
	if !in.handover.partitions {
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
	if returned {
		in.forget(in.scheduler.dropReturned())
		return
	}
	for _, j := range settled {
		in.current.acks.settle(j.delivery.DeliveryTag, j.delivery.ConsumerTag, time.Now())
		in.outages = 0
		if j.result.kind == kindStopped {
			in.current.acknowledge() // After a crash, a message without an id would be stored a second time.
		}
	}
}
