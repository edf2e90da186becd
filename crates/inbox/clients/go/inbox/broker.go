package inbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// brokers are the addresses of one RabbitMQ cluster.
type brokers struct {
	urls []string
	// The index of the URL to try first.
	next atomic.Int32
}

var urlSeparator = regexp.MustCompile(`,\s*(amqps?://)`)

func newBrokers(config Config) (*brokers, error) {
	urls := strings.Split(urlSeparator.ReplaceAllString(config.AMQPURL, "\n$1"), "\n")
	for _, url := range urls {
		// The parser's own error could contain the password.
		if _, err := amqp.ParseURI(url); err != nil || config.Queue == "" {
			return nil, errors.New("AMQPURL must be a valid amqp:// or amqps:// URL, and Queue must not be empty")
		}
	}
	return &brokers{urls: urls}, nil
}

// connect tries each broker, beginning with the one that worked last.
func (b *brokers) connect() (connection *amqp.Connection, err error) {
	first := int(b.next.Load())
	for offset := range b.urls {
		index := (first + offset) % len(b.urls)
		// This heartbeat detects a silent broker within 24 seconds. The URL can override it.
		config := amqp.Config{Heartbeat: 8 * time.Second, Dial: amqp.DefaultDial(10 * time.Second)}
		if connection, err = amqp.DialConfig(b.urls[index], config); err == nil {
			b.next.Store(int32(index))
			break
		}
	}
	return connection, err
}

// withChannel opens a connection with one channel, and closes it when use returns.
func (b *brokers) withChannel(use func(*amqp.Channel) error) error {
	connection, err := b.connect()
	if err != nil {
		return err
	}
	defer func() { _ = connection.CloseDeadline(time.Now().Add(5 * time.Second)) }()
	channel, err := connection.Channel()
	if err != nil {
		return err
	}
	return use(channel)
}

// park publishes to the parking queue and waits for the confirm. It uses a separate connection, so that a
// refused publish does not requeue the original.
func (b *brokers) park(ctx context.Context, queue string, message amqp.Publishing) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	queue += ".parked"
	return b.withChannel(func(channel *amqp.Channel) error {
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
		"inbox_parked_queue":         queue,
		"inbox_parked_exchange":      j.message.Exchange,
		"inbox_parked_routing_key":   j.message.RoutingKey,
	})
	return amqp.Publishing{
		Headers: headers, ContentType: d.ContentType, ContentEncoding: d.ContentEncoding,
		DeliveryMode: amqp.Persistent, Priority: d.Priority, CorrelationId: d.CorrelationId, ReplyTo: d.ReplyTo,
		MessageId: d.MessageId, Timestamp: d.Timestamp, Type: d.Type, AppId: d.AppId, Body: d.Body,
	}
}
