package inbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	a, err := newAttempts(inbox, transact, config)
	if err != nil {
		return err
	}
	c := &consumer[T]{attempts: a, handler: handler, brokers: brokers}
	connected, publish := a.metrics.connected(), a.problems.publish
	a.problems.publish = func(status Status) {
		connected(status)
		publish(status)
	}
	a.problems.set(c, "starting", "")
	var retries sync.WaitGroup
	defer retries.Wait()
	defer a.problems.set(c, "stopped", "")
	if a.defers() {
		retries.Add(1)
		go func() {
			defer retries.Done()
			(&retrier[T]{attempts: a}).poll(ctx, handler)
		}()
	}
	for ctx.Err() == nil {
		reason, err := "database", a.check(ctx)
		if err == nil {
			reason, err = "broker", c.connect(ctx)
		}
		if ctx.Err() == nil {
			a.problems.set(c, reason, describe(err))
			c.outages++
			a.config.Logger.Warn("cannot consume from "+config.Queue+", retrying", "error", err)
			sleep(ctx, backoff(c.outages, 5*time.Second))
		}
	}
	return nil
}

type consumer[T any] struct {
	*attempts[T]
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
	c.problems.clear(c)
	s := scheduler{config: c.config}
	done := make(chan []*job)
	settle := func(jobs []*job) {
		for _, j := range s.giveBack(jobs) {
			_ = j.delivery.Ack(false) // If the channel is closed, RabbitMQ delivers the message again.
			if c.outages = 0; j.outcome != "" {
				c.log(slog.LevelDebug, j, string(j.outcome))
			}
		}
	}
	for ctx.Err() == nil && (deliveries != nil || len(s.jobs) > 0) {
		jobs, wait := s.take()
		if jobs != nil {
			go func() {
				c.work(ctx, jobs)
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
				c.problems.set(c, "broker", "the subscription has ended")
			}
		}
	}
	if ctx.Err() != nil {
		c.problems.set(c, "stopped", "")
	}
	for s.running > 0 {
		settle(<-done)
	}
	c.abandon(s.jobs)
	if channel.IsClosed() {
		return fmt.Errorf("the channel was closed: %v", <-closed)
	}
	return errors.New("RabbitMQ cancelled the consumer")
}

func (c *consumer[T]) work(ctx context.Context, jobs []*job) {
	j := jobs[0]
	if j.rejection == nil {
		c.run(ctx, jobs, c.handler)
	}
	if j.rejection == nil || ctx.Err() != nil {
		return
	}
	if c.defers() {
		c.store(ctx, j)
	} else if c.mayPark(ctx, j) {
		c.park(ctx, j)
	}
}

func (c *consumer[T]) park(ctx context.Context, j *job) {
	err := c.brokers.park(ctx, c.config.Queue, parkedCopy(j, c.inbox.Consumer, c.config.Queue))
	if j.parked = err == nil; j.parked {
		c.problems.clear(j)
		c.metrics.parked()
		c.logRejection(slog.LevelError, j, j.rejection.Reason+", parked")
		return
	}
	c.problems.set(j, "parking", describe(err))
	c.log(slog.LevelWarn, j, "cannot park the message, retrying", "error", err)
	j.outages++
	j.due = time.Now().Add(backoff(j.outages, 5*time.Second))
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
