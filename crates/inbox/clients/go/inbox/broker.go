package inbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// brokers are the addresses of one RabbitMQ cluster.
type brokers struct {
	urls  []string
	limit time.Duration // For each request.
	// The index of the URL to try first.
	next atomic.Int32
}

func newBrokers(config Config, limit time.Duration) (*brokers, error) {
	urls, err := splitAMQPURLs(config.AMQPURL)
	if err != nil {
		return nil, fmt.Errorf("AMQPURL is not valid: %w", err)
	}
	if config.Queue == "" {
		return nil, errors.New("the setting Queue must not be empty")
	}
	return &brokers{urls: urls, limit: limit}, nil
}

// connect tries each broker, beginning with the one that worked last.
func (b *brokers) connect(ctx context.Context) (l *link, err error) {
	first := int(b.next.Load())
	for offset := range b.urls {
		index := (first + offset) % len(b.urls)
		if l, err = dial(ctx, b.urls[index], b.limit); err == nil {
			b.next.Store(int32(index))
			return l, nil
		}
	}
	return nil, err
}

// withLink closes its link when use returns.
func (b *brokers) withLink(ctx context.Context, use func(*link) error) error {
	l, err := b.connect(ctx)
	if err != nil {
		return err
	}
	defer l.close()
	return use(l)
}

// park publishes to the parking queue and waits for the confirm. It uses a separate connection, so that a
// refused publish does not requeue the original.
func (b *brokers) park(ctx context.Context, queue string, message amqp.Publishing) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	queue += ".parked"
	return b.withLink(ctx, func(l *link) error {
		defer context.AfterFunc(ctx, l.cut)()
		channel := l.channel
		closed := channel.NotifyClose(make(chan *amqp.Error, 1))
		returned := channel.NotifyReturn(make(chan amqp.Return, 1))
		if err := channel.Confirm(false); err != nil {
			return err
		}
		confirm, err := channel.PublishWithDeferredConfirm("", queue, true, false, message)
		if err != nil {
			return err
		}
		switch confirmed, err := confirm.WaitContext(ctx); {
		case err != nil:
			return err
		case len(returned) > 0: // An unroutable message is returned before it is confirmed.
			return fmt.Errorf("queue %s is missing: run `postrider queue declare`", queue)
		case confirmed:
			return nil
		case len(closed) > 0:
			return <-closed
		}
		return errors.New("RabbitMQ rejected the message")
	})
}

// parkedCopy omits CC, Expiration and UserId: the copy must not be routed elsewhere, expire, or be refused
// for naming another user.
func parkedCopy(j *job, consumer, queue string) amqp.Publishing {
	d, rejection, text := j.delivery, j.step.cause.asRejection(j.step.reason), j.step.cause.text
	headers := amqp.Table{}
	maps.Copy(headers, d.Headers)
	delete(headers, "CC")
	maps.Copy(headers, amqp.Table{
		"inbox_parked_reason":        rejection.Reason,
		"inbox_parked_error":         strings.ToValidUTF8(text[:min(1000, len(text))], ""),
		"inbox_parked_attempts":      int32(rejection.Attempts),
		"inbox_parked_first_failure": rejection.FirstFailedAt,
		"inbox_parked_consumer":      consumer,
	})
	maps.Copy(headers, j.message.routeHeaders(queue))
	return amqp.Publishing{
		Headers: headers, ContentType: d.ContentType, ContentEncoding: d.ContentEncoding,
		DeliveryMode: amqp.Persistent, Priority: d.Priority, CorrelationId: d.CorrelationId, ReplyTo: d.ReplyTo,
		MessageId: d.MessageId, Timestamp: d.Timestamp, Type: d.Type, AppId: d.AppId, Body: d.Body,
	}
}
