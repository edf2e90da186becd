package inbox

import (
	"context"
	"fmt"
	"sync"

	"github.com/jackc/pgx/v5"
	amqp "github.com/rabbitmq/amqp091-go"
)

// Consume handles each message of a queue once, and each aggregate in order. It returns nil when ctx ends, and
// an error only for an invalid configuration.
//
// A message is acknowledged only after it was committed or deferred, and is never requeued. After a
// subscription has ended, Consume subscribes again only when it can work. An outage of the database
// therefore costs at most one delivery, however long it lasts.
func (i Inbox) Consume(ctx context.Context, handler Handler, config Config) error {
	return i.ConsumeWith(ctx, handler.ofDeliveries(), Options{Config: config})
}

// ConsumeWith is like [Inbox.Consume], with more options and all properties of each message.
func (i Inbox) ConsumeWith(ctx context.Context, handler HandlerOf[pgx.Tx], options Options) error {
	connections, err := newPool(options.Config, options.Workers)
	if err != nil {
		return err
	}
	defer connections.close()
	return consume(ctx, i, connections, handler, options)
}

// ConsumeIn is like [Inbox.ConsumeWith], but the application supplies the transactions. It ignores DatabaseURL.
func ConsumeIn[T any](ctx context.Context, inbox Inbox, database Database[T], handler HandlerOf[T], options Options) error {
	return consume(ctx, inbox, database, handler, options)
}

func consume[T any](ctx context.Context, inbox Inbox, database transactor[T], handler HandlerOf[T], config Options) error {
	r, err := newRunner(inbox, database, config)
	if err != nil {
		return err
	}
	brokers, err := newBrokers(config.Config, r.deadline())
	if err != nil {
		return err
	}
	c := &consumer[T]{runner: r, handler: handler, brokers: brokers, sources: newSources(config)}
	r.reporter.reportConnected()
	r.reporter.logReconnections()
	r.reporter.problems.set(c, ReasonStarting, "")
	deliveries := background(func() { c.keepSubscribed(ctx) })
	retries := background(func() { r.retries.poll(ctx, handler) })
	<-ctx.Done()
	r.awaitShutdown(deliveries, retries)
	return nil
}

type consumer[T any] struct {
	*runner[T]
	handler HandlerOf[T]
	brokers *brokers
	sources []source
	warned  sync.Map // The texts that warnOnce has logged.
}

func (c *consumer[T]) warnOnce(text string) {
	if _, warned := c.warned.LoadOrStore(text, true); !warned {
		c.config.Logger.Warn(text)
	}
}

// prepare returns an error unless the database is ready for the queue's messages.
func (c *consumer[T]) prepare(ctx context.Context) error {
	if c.supervisor.isInTrouble() {
		return fmt.Errorf("the database has not answered in time, so %w", errResigned)
	}
	if err := c.attempt.check(ctx, c.timeout()); err != nil {
		return err
	}
	if c.config.Partitions > 0 {
		const query = "select postrider.inbox_adopt_partitions($1, $2)::text"
		if _, err := c.fetch(ctx, query, c.inbox.Consumer, c.config.Queue); err != nil {
			return explain(err)
		}
	}
	c.warnOfStranded(ctx)
	return nil
}

func toDelivery(d amqp.Delivery) Delivery {
	return Delivery{
		ID: d.MessageId, Type: d.Type, Headers: d.Headers, Body: d.Body,
		Redelivered: d.Redelivered, Exchange: d.Exchange, RoutingKey: d.RoutingKey,
		CorrelationID: d.CorrelationId, ReplyTo: d.ReplyTo, ContentType: d.ContentType,
		ContentEncoding: d.ContentEncoding, DeliveryMode: d.DeliveryMode, Priority: d.Priority,
		Expiration: d.Expiration, Timestamp: d.Timestamp, UserID: d.UserId, AppID: d.AppId,
	}
}
