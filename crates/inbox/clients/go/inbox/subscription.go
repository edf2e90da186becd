package inbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// subscription handles the deliveries of one channel, from the queue or from all its partitions.
type subscription[T any] struct {
	*consumer[T]
	link      *link
	scheduler scheduler
	acks      *acknowledgements
	arrivals  chan *job // A nil job says that RabbitMQ has stopped delivering from a queue.
	finished  chan []*job
	ended     error // Why no further delivery is accepted.
	dropped   []*job
}

// subscribe returns the error that ended the subscription, once no worker is busy.
func (c *consumer[T]) subscribe(ctx context.Context, l *link, arguments amqp.Table) error {
	s := &subscription[T]{
		consumer: c, link: l, scheduler: scheduler{config: c.config}, acks: newAcknowledgements(c.config.subscriptionPrefetch()),
		arrivals: make(chan *job, c.config.Prefetch), finished: make(chan []*job, c.config.Workers),
	}
	closed := l.channel.NotifyClose(make(chan *amqp.Error, 1))
	over := make(chan struct{})
	defer close(over)
	if err := s.open(ctx, arguments, over); err != nil {
		return err
	}
	c.reporter.problems.clear(c)
	s.run(ctx)
	c.abandon(ctx, append(s.dropped, s.scheduler.jobs...)...)
	if l.channel.IsClosed() && !errors.Is(s.ended, errResigned) {
		return fmt.Errorf("the channel was closed: %v", <-closed)
	}
	return s.ended
}

// open subscribes to each queue, and forwards its deliveries until over is closed.
func (s *subscription[T]) open(ctx context.Context, shared amqp.Table, over <-chan struct{}) error {
	defer context.AfterFunc(ctx, s.link.cut)()
	if err := s.checkPartitions(s.link); err != nil {
		return err
	}
	if err := s.link.call(func() error { return s.link.channel.Qos(s.acks.prefetch, 0, false) }); err != nil {
		return err
	}
	for _, from := range s.sources {
		arguments := amqp.Table{}
		maps.Copy(arguments, shared)
		maps.Copy(arguments, from.arguments)
		err := s.link.call(func() error {
			// ConsumeWithContext would cancel the consumer at shutdown, which can reorder a quorum queue.
			deliveries, err := s.link.channel.Consume(from.queue, "", false, false, false, false, arguments)
			if err == nil {
				go s.forward(deliveries, over)
			}
			return err
		})
		if err != nil {
			return s.suggestPartitions(s.link, err)
		}
	}
	return nil
}

func (s *subscription[T]) forward(deliveries <-chan amqp.Delivery, over <-chan struct{}) {
	send := func(j *job) {
		select {
		case s.arrivals <- j:
		case <-over:
		}
	}
	for d := range deliveries {
		send(&job{message: toDelivery(d).withOriginalRoute(), delivery: d})
	}
	send(nil)
}

func (s *subscription[T]) run(ctx context.Context) {
	// The workers outlast their jobs, because growing a new stack for each message is expensive.
	work := make(chan []*job, s.config.Workers)
	defer close(work)
	for range s.config.Workers {
		go func() {
			for jobs := range work {
				s.advance(ctx, jobs, s.handler, s.publishParked)
				s.finished <- jobs
			}
		}()
	}
	subscribed, timer, ticker := time.Now(), time.NewTimer(time.Hour), time.NewTicker(tick)
	defer timer.Stop()
	defer ticker.Stop()
	for s.acceptArrived(); ctx.Err() == nil && (s.ended == nil || len(s.scheduler.jobs) > 0); s.acceptArrived() {
		jobs, wait := s.scheduler.take()
		if s.acks.wait(time.Now()) <= 0 || s.scheduler.needsAcknowledgements(jobs) {
			s.acknowledge()
		}
		if jobs != nil {
			work <- jobs
			continue
		}
		timer.Reset(min(wait, s.acks.wait(time.Now())))
		select {
		case <-ctx.Done():
		case <-timer.C:
		case jobs := <-s.finished:
			s.settle(jobs)
		case j := <-s.arrivals:
			s.accept(j)
		case <-ticker.C:
			s.resignIfUnable(time.Since(subscribed))
		}
	}
	stuck := s.watchdog.whenStuck()
	for s.acknowledge(); s.scheduler.running > 0; s.acknowledge() {
		select {
		case jobs := <-s.finished:
			s.settle(jobs)
		case <-stuck:
			stuck = nil
			s.link.close()
		}
	}
}

// resignIfUnable lets another process take the queue over. A problem that is left from before the subscription does
// not count, because a trial claim has succeeded since.
func (s *subscription[T]) resignIfUnable(age time.Duration) {
	unable, detail := s.reporter.problems.unableFor()
	if !errors.Is(s.ended, errResigned) && mustResign(min(unable, age), s.deadline(), len(s.scheduler.jobs) > 0) {
		s.acknowledge()
		s.end(ReasonDatabase, fmt.Errorf("%w: %s", errResigned, detail))
		s.config.Logger.Warn("giving up the subscription to "+s.config.Queue, "error", detail)
		s.link.close()
	}
}

func (s *subscription[T]) acceptArrived() {
	for range len(s.arrivals) {
		s.accept(<-s.arrivals)
	}
}

func (s *subscription[T]) accept(j *job) {
	switch {
	case s.ended != nil:
	case s.link.channel.IsClosed():
		s.end(ReasonBroker, errors.New("the subscription has ended"))
	case j == nil:
		s.end(ReasonBroker, errors.New("RabbitMQ cancelled the consumer"))
	default:
		s.scheduler.add(j)
	}
}

func (s *subscription[T]) end(reason string, err error) {
	s.ended = err
	s.reporter.problems.set(s.consumer, reason, err.Error())
	s.dropReturned()
}

func (s *subscription[T]) dropReturned() {
	for _, j := range s.scheduler.dropReturned() {
		s.reporter.problems.clear(j)
		s.dropped = append(s.dropped, j)
	}
}

func (s *subscription[T]) settle(jobs []*job) {
	for _, j := range s.scheduler.giveBack(jobs) {
		s.acks.settle(j.delivery.DeliveryTag, j.delivery.ConsumerTag, time.Now())
		s.outages = 0
		if j.result.kind == kindParked || j.result.kind == kindStopped {
			s.acknowledge() // After a crash, the message could be parked or stored a second time.
		}
	}
	if s.ended != nil {
		s.dropReturned()
	}
}

func (s *subscription[T]) acknowledge() {
	for _, a := range s.acks.take() {
		// If the channel is closed, RabbitMQ delivers the messages again.
		_ = s.link.call(func() error { return s.link.channel.Ack(a.tag, a.multiple) })
	}
}
