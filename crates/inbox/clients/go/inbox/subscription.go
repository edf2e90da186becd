package inbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// subscription is one channel with its deliveries, from the queue or from all its partitions.
type subscription struct {
	link     *link
	acks     *acknowledgements
	arrivals chan *job // A nil job says that RabbitMQ has stopped delivering from a queue.
	closed   chan *amqp.Error
	over     chan struct{}

	isTested, countsAll bool // Whether link.countsAll has been called, and its result.
}

// subscribe connects and subscribes. With ifUnattended, it returns errResigned unless the queue has no consumer.
func (c *consumer[T]) subscribe(ctx context.Context, ifUnattended bool) (*subscription, error) {
	if c.config.subscriptionPrefetch() > 1 {
		// When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
		// which then overtakes the others.
		s, err := c.subscribeWith(ctx, ifUnattended, amqp.Table{"x-consumer-timeout": (365 * 24 * time.Hour).Milliseconds()})
		// RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
		if replyCode(err) != amqp.PreconditionFailed {
			return s, err
		}
	}
	return c.subscribeWith(ctx, ifUnattended, nil)
}

func (c *consumer[T]) subscribeWith(ctx context.Context, ifUnattended bool, arguments amqp.Table) (*subscription, error) {
	l, err := c.brokers.connect(ctx)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, l.cut)()
	s := &subscription{
		link: l, acks: newAcknowledgements(c.config.subscriptionPrefetch()), arrivals: make(chan *job, c.config.Prefetch),
		closed: l.channel.NotifyClose(make(chan *amqp.Error, 1)), over: make(chan struct{}),
	}
	if err := c.open(s, ifUnattended, arguments); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// open subscribes to each queue, and forwards its deliveries until the subscription is closed.
func (c *consumer[T]) open(s *subscription, ifUnattended bool, shared amqp.Table) error {
	if ifUnattended {
		if count := s.link.countConsumers(c.sources[0].queue); count == nil || *count > 0 {
			return errResigned
		}
	}
	if err := c.checkPartitions(s.link); err != nil {
		return err
	}
	if err := s.link.call(func() error { return s.link.channel.Qos(s.acks.prefetch, 0, false) }); err != nil {
		return err
	}
	for _, from := range c.sources {
		arguments := amqp.Table{}
		maps.Copy(arguments, shared)
		maps.Copy(arguments, from.arguments)
		err := s.link.call(func() error {
			// ConsumeWithContext would cancel the consumer at shutdown, which can reorder a quorum queue.
			deliveries, err := s.link.channel.Consume(from.queue, "", false, false, false, false, arguments)
			if err == nil {
				go s.forward(deliveries)
			}
			return err
		})
		if err != nil {
			return c.suggestPartitions(s.link, err)
		}
	}
	return nil
}

func (s *subscription) forward(deliveries <-chan amqp.Delivery) {
	send := func(j *job) {
		select {
		case s.arrivals <- j:
		case <-s.over:
		}
	}
	for d := range deliveries {
		send(&job{message: toDelivery(d).withOriginalRoute(), delivery: d})
	}
	send(nil)
}

// problemWith returns why an arrival ends the subscription, or nil if it is a job to handle.
func (s *subscription) problemWith(arrival *job) error {
	switch {
	case s.link.channel.IsClosed():
		return fmt.Errorf("the channel was closed: %v", <-s.closed)
	case arrival == nil:
		return errors.New("RabbitMQ cancelled the consumer")
	}
	return nil
}

// acknowledge sends the acknowledgements that are waiting.
func (s *subscription) acknowledge() {
	for _, a := range s.acks.take() {
		// If the channel is closed, RabbitMQ delivers the messages again.
		_ = s.link.call(func() error { return s.link.channel.Ack(a.tag, a.multiple) })
	}
}

func (s *subscription) close() {
	s.acknowledge()
	close(s.over)
	s.link.close()
}
