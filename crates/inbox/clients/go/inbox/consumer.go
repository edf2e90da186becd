package inbox

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	amqp "github.com/rabbitmq/amqp091-go"
)

// Consume handles each message of a queue once, and each aggregate in order. It returns nil when ctx ends, and
// an error only for an invalid configuration.
//
// A message is acknowledged only after it was committed, stored or parked, and is never requeued. If the
// broker connection is lost, Consume finishes the messages that it has begun before it subscribes again. An outage of
// the database or the parking queue therefore costs at most one delivery, however long it lasts.
func (i Inbox) Consume(ctx context.Context, handler Handler, config Config) error {
	return i.ConsumeWith(ctx, handler.ofDeliveries(), Options{Config: config})
}

// ConsumeWith is like [Inbox.Consume], with more options and all properties of each message.
func (i Inbox) ConsumeWith(ctx context.Context, handler HandlerOf[pgx.Tx], options Options) error {
	connections, err := newPool(options.DatabaseURL, options.Workers)
	if err != nil {
		return err
	}
	defer connections.close()
	return consume(ctx, i, connections.transact, handler, options)
}

// ConsumeIn is like [Inbox.ConsumeWith], but the application supplies the transactions. It ignores DatabaseURL.
func ConsumeIn[T any](ctx context.Context, inbox Inbox, database Database[T], handler HandlerOf[T], options Options) error {
	return consume(ctx, inbox, database.transact, handler, options)
}

func consume[T any](ctx context.Context, inbox Inbox, transact transactor[T], handler HandlerOf[T], config Options) error {
	brokers, err := newBrokers(config.Config)
	if err != nil {
		return err
	}
	r, err := newRunner(inbox, transact, config)
	if err != nil {
		return err
	}
	c := &consumer[T]{runner: r, handler: handler, brokers: brokers}
	r.reporter.reportConnected()
	r.reporter.problems.set(c, ReasonStarting, "")
	var polling sync.WaitGroup
	defer polling.Wait()
	defer r.reporter.problems.set(c, ReasonStopped, "")
	if r.retries != nil {
		polling.Add(1)
		go func() {
			defer polling.Done()
			r.retries.poll(ctx, handler)
		}()
	}
	for ctx.Err() == nil {
		reason, err := ReasonDatabase, r.attempt.check(ctx)
		if err == nil {
			reason, err = ReasonBroker, c.connect(ctx)
		}
		if ctx.Err() == nil {
			r.reporter.problems.set(c, reason, describe(err))
			c.outages++
			r.config.Logger.Warn("cannot consume from "+config.Queue+", retrying", "error", err)
			sleep(ctx, backoff(c.outages, 5*time.Second))
		}
	}
	return nil
}

type consumer[T any] struct {
	*runner[T]
	handler HandlerOf[T]
	brokers *brokers
	outages int
}

// connect returns the error that ended the subscription.
func (c *consumer[T]) connect(ctx context.Context) error {
	subscribe := func(arguments amqp.Table) error {
		return c.brokers.withChannel(func(channel *amqp.Channel) error { return c.subscribe(ctx, channel, arguments) })
	}
	if c.config.Prefetch > 1 {
		// When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
		// which then overtakes the others.
		err := subscribe(amqp.Table{"x-consumer-timeout": (365 * 24 * time.Hour).Milliseconds()})
		// RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
		var refusal *amqp.Error
		if !errors.As(err, &refusal) || refusal.Code != amqp.PreconditionFailed {
			return err
		}
	}
	return subscribe(nil)
}

// subscribe returns the error that ended the subscription, once no worker is busy.
func (c *consumer[T]) subscribe(ctx context.Context, channel *amqp.Channel, arguments amqp.Table) error {
	closed := channel.NotifyClose(make(chan *amqp.Error, 1))
	if err := channel.Qos(int(c.config.Prefetch), 0, false); err != nil {
		return err
	}
	// ConsumeWithContext would cancel the consumer at shutdown, which can reorder a quorum queue.
	deliveries, err := channel.Consume(c.config.Queue, "", false, false, false, false, arguments)
	if err != nil {
		return err
	}
	c.reporter.problems.clear(c)
	s := scheduler{config: c.config}
	done := make(chan []*job)
	settle := func(jobs []*job) {
		for _, j := range s.giveBack(jobs) {
			_ = j.delivery.Ack(false) // If the channel is closed, RabbitMQ delivers the message again.
			c.outages = 0
		}
	}
	for ctx.Err() == nil && (deliveries != nil || len(s.jobs) > 0) {
		jobs, wait := s.take()
		if jobs != nil {
			go func() {
				c.advance(ctx, jobs, c.handler, c.publishParked)
				done <- jobs
			}()
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(wait):
		case jobs := <-done:
			settle(jobs)
		case d, open := <-deliveries:
			if open && !channel.IsClosed() {
				s.add(&job{message: toDelivery(d).withOriginalRoute(), delivery: d})
			} else {
				deliveries = nil
				s.dropUntried()
				c.reporter.problems.set(c, ReasonBroker, "the subscription has ended")
			}
		}
	}
	if ctx.Err() != nil {
		c.reporter.problems.set(c, ReasonStopped, "")
	}
	for s.running > 0 {
		settle(<-done)
	}
	c.abandon(ctx, s.jobs...)
	if channel.IsClosed() {
		return fmt.Errorf("the channel was closed: %v", <-closed)
	}
	return errors.New("RabbitMQ cancelled the consumer")
}

func (c *consumer[T]) publishParked(ctx context.Context, j *job) error {
	return c.brokers.park(ctx, c.config.Queue, parkedCopy(j, c.inbox.Consumer, c.config.Queue))
}

func toDelivery(d amqp.Delivery) Delivery {
	return Delivery{
		Message:     Message{ID: d.MessageId, Type: d.Type, Headers: d.Headers, Body: d.Body},
		Redelivered: d.Redelivered, Exchange: d.Exchange, RoutingKey: d.RoutingKey,
		CorrelationID: d.CorrelationId, ReplyTo: d.ReplyTo, ContentType: d.ContentType,
		ContentEncoding: d.ContentEncoding, DeliveryMode: d.DeliveryMode, Priority: d.Priority,
		Expiration: d.Expiration, Timestamp: d.Timestamp, UserID: d.UserId, AppID: d.AppId,
	}
}
