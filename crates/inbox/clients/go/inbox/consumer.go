package inbox

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	amqp "github.com/rabbitmq/amqp091-go"
)

// Consume handles each message of a queue once, and each aggregate in order. It returns nil when ctx ends, and
// an error only for an invalid configuration.
//
// A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
// connection is lost, Consume finishes the messages that it has begun before it subscribes again. An outage of
// the database or the parking queue therefore costs at most one delivery, however long it lasts.
func (i Inbox) Consume(ctx context.Context, handler Handler, config Config) error {
	connections, err := newPool(config.DatabaseURL)
	if err != nil {
		return err
	}
	defer connections.close()
	return consume(ctx, i, connections.transact, HandlerOf[pgx.Tx](handler), config)
}

// ConsumeIn is like [Inbox.Consume], but the application supplies the transactions. It ignores DatabaseURL.
func ConsumeIn[T any](ctx context.Context, inbox Inbox, database Database[T], handler HandlerOf[T], config Config) error {
	return consume(ctx, inbox, database.transact, handler, config)
}

func consume[T any](ctx context.Context, inbox Inbox, transact transactor[T], handler HandlerOf[T], config Config) error {
	brokers, err := newBrokers(config)
	if err != nil {
		return err
	}
	a, err := newAttempts(inbox, transact, config)
	if err != nil {
		return err
	}
	c := consumer[T]{attempts: a, handler: handler, brokers: brokers}
	for ctx.Err() == nil {
		err := a.check(ctx)
		if err == nil {
			err = brokers.withChannel(func(channel *amqp.Channel) error { return c.subscribe(ctx, channel) })
		}
		if ctx.Err() == nil {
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

// subscribe returns the error that ended the subscription, once no worker is busy.
func (c *consumer[T]) subscribe(ctx context.Context, channel *amqp.Channel) error {
	closed := channel.NotifyClose(make(chan *amqp.Error, 1))
	if err := channel.Qos(int(c.config.Prefetch), 0, false); err != nil {
		return err
	}
	arguments := amqp.Table{}
	if c.config.Prefetch > 1 {
		// When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
		// which then overtakes the others.
		arguments["x-consumer-timeout"] = (365 * 24 * time.Hour).Milliseconds()
	}
	// ConsumeWithContext would cancel the consumer at shutdown, which can reorder a quorum queue.
	deliveries, err := channel.Consume(c.config.Queue, "", false, false, false, false, arguments)
	if err != nil {
		return err
	}
	s := scheduler{config: c.config}
	done := make(chan []*job)
	settle := func(jobs []*job) {
		for _, j := range s.giveBack(jobs) {
			_ = j.delivery.Ack(false) // If the channel is closed, RabbitMQ delivers the message again.
			if c.outages = 0; j.outcome != "" {
				c.config.Logger.Debug(j.message.ID + ": " + string(j.outcome))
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
				s.add(&job{message: toMessage(d), delivery: d})
			} else {
				deliveries = nil
				s.dropUntried()
			}
		}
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
	if j.rejection == nil || len(jobs) > 1 || ctx.Err() != nil {
		return
	}
	err := c.brokers.park(ctx, c.config.Queue, parkedCopy(j.delivery, c.inbox.Consumer, c.config.Queue, j.rejection))
	if j.parked = err == nil; j.parked {
		c.config.Logger.Error(j.message.ID+": "+j.rejection.Reason+", parked", "error", j.rejection.Err)
		return
	}
	c.config.Logger.Warn("cannot park message "+j.message.ID+", retrying", "error", err)
	j.outages++
	j.due = time.Now().Add(backoff(j.outages, 5*time.Second))
}

func toMessage(d amqp.Delivery) Message {
	return Message{
		ID: d.MessageId, Type: d.Type, Headers: d.Headers, Body: d.Body,
		Redelivered: d.Redelivered, Exchange: d.Exchange, RoutingKey: d.RoutingKey,
		CorrelationID: d.CorrelationId, ReplyTo: d.ReplyTo, ContentType: d.ContentType,
		ContentEncoding: d.ContentEncoding, DeliveryMode: d.DeliveryMode, Priority: d.Priority,
		Expiration: d.Expiration, Timestamp: d.Timestamp, UserID: d.UserId, AppID: d.AppId,
	}
}
