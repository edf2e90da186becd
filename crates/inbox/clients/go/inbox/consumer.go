package inbox

import (
	"context"
	"errors"
	"fmt"

	amqp "github.com/rabbitmq/amqp091-go"
)

// Consume handles each message of a queue once, in order. It returns nil when ctx ends, and an error only
// for an invalid configuration.
//
// A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
// connection is lost, Consume finishes the current message before it subscribes again. An outage of the
// database or the parking queue therefore costs at most one delivery, however long it lasts.
func (i Inbox) Consume(ctx context.Context, handler Handler, config Config) error {
	// The parser's own error could contain the password.
	if _, err := amqp.ParseURI(config.AMQPURL); err != nil || config.Queue == "" {
		return errors.New("AMQPURL must be a valid amqp:// or amqps:// URL, and Queue must not be empty")
	}
	processor, err := i.NewProcessor(config)
	if err != nil {
		return err
	}
	defer processor.Close()
	c := consumer{processor, handler, outage{what: "cannot consume from " + config.Queue, logger: processor.config.Logger}}
	for ctx.Err() == nil {
		c.outage.waitAfter(ctx, c.subscribe(ctx))
	}
	return nil
}

type consumer struct {
	*Processor
	handler Handler
	outage  outage
}

// subscribe returns the error that ended the subscription.
func (c *consumer) subscribe(ctx context.Context) error {
	if err := c.Check(ctx); err != nil {
		return err
	}
	return withChannel(c.config.AMQPURL, func(channel *amqp.Channel) error {
		closed := channel.NotifyClose(make(chan *amqp.Error, 1))
		if err := channel.Qos(int(c.config.Prefetch), 0, false); err != nil {
			return err
		}
		// ConsumeWithContext would cancel the consumer at shutdown, which can reorder a quorum queue.
		deliveries, err := channel.Consume(c.config.Queue, "", false, false, false, false, nil)
		for err == nil {
			select {
			case <-ctx.Done():
				return ctx.Err()
			case delivery, open := <-deliveries:
				if channel.IsClosed() {
					return fmt.Errorf("the channel was closed: %v", <-closed)
				} else if !open {
					return errors.New("RabbitMQ cancelled the consumer")
				}
				err = c.settle(ctx, delivery)
			}
		}
		return err
	})
}

func (c *consumer) settle(ctx context.Context, d amqp.Delivery) error {
	verdict, err := c.Process(ctx, Message{d.MessageId, d.Type, d.Headers, d.Body}, c.handler)
	var rejection *RejectedError
	if errors.As(err, &rejection) {
		err = c.parkWithRetries(ctx, d, rejection)
	} else if err == nil {
		c.config.Logger.Debug(d.MessageId + ": " + string(verdict))
	}
	if err != nil {
		return err
	}
	c.outage.failures = 0
	return d.Ack(false)
}

func (c *consumer) parkWithRetries(ctx context.Context, d amqp.Delivery, rejection *RejectedError) error {
	parking := outage{what: "cannot park message " + d.MessageId, logger: c.config.Logger}
	for ctx.Err() == nil {
		err := park(ctx, c.config, parkedCopy(d, c.inbox.Consumer, c.config.Queue, rejection))
		if err == nil {
			c.config.Logger.Error(d.MessageId+": "+rejection.Reason+", parked", "error", rejection.Err)
			return nil
		}
		parking.waitAfter(ctx, err)
	}
	return ctx.Err()
}
