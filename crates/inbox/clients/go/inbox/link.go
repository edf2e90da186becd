package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// link is a connection to RabbitMQ with one channel. The driver's calls have no deadlines, so it keeps the socket
// and closes that to end a wait.
type link struct {
	socket     net.Conn
	connection *amqp.Connection
	channel    *amqp.Channel
	limit      time.Duration
}

func dial(ctx context.Context, url string, limit time.Duration) (*link, error) {
	uri, err := amqp.ParseURI(url)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(time.Duration(uri.ConnectionTimeout)*time.Millisecond, 10*time.Second))
	defer cancel()
	l := &link{limit: limit}
	if l.socket, err = new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(uri.Host, strconv.Itoa(uri.Port))); err != nil {
		return nil, err
	}
	keep := context.AfterFunc(ctx, l.cut)
	// This heartbeat detects a silent broker within 24 seconds. The URL can override it.
	config := amqp.Config{Heartbeat: 8 * time.Second, Dial: func(_, _ string) (net.Conn, error) { return l.socket, nil }}
	if l.connection, err = amqp.DialConfig(url, config); err == nil {
		l.channel, err = l.connection.Channel()
	}
	if !keep() {
		err = fmt.Errorf("RabbitMQ has not completed the handshake: %w", ctx.Err())
	}
	if err != nil {
		l.cut()
		return nil, err
	}
	return l, nil
}

// call makes a request, and cuts the connection if that takes too long.
func (l *link) call(request func() error) error {
	timer := time.AfterFunc(l.limit, l.cut)
	err := request()
	if !timer.Stop() {
		return fmt.Errorf("RabbitMQ has not answered within %s", l.limit)
	}
	return err
}

// inspect asks on a spare channel, because RabbitMQ closes the channel if the queue is missing.
func (l *link) inspect(name string) (queue amqp.Queue, err error) {
	err = l.call(func() error {
		channel, err := l.connection.Channel()
		if err != nil {
			return err
		}
		if queue, err = channel.QueueDeclarePassive(name, true, false, false, false, nil); err != nil {
			return err
		}
		return channel.Close()
	})
	return queue, err
}

// countConsumers returns nil if RabbitMQ does not tell.
func (l *link) countConsumers(name string) *int {
	queue, err := l.inspect(name)
	if err != nil {
		return nil
	}
	return &queue.Consumers
}

func (l *link) hasQueue(name string) (bool, error) {
	_, err := l.inspect(name)
	// A queue whose node is down has the same code, with another text.
	if replyCode(err) == amqp.NotFound && strings.Contains(err.Error(), "no queue") {
		return false, nil
	}
	return err == nil, err
}

func (l *link) cut() {
	_ = l.socket.Close()
}

func (l *link) close() {
	defer time.AfterFunc(5*time.Second, l.cut).Stop()
	_ = l.connection.Close()
}

// replyCode returns the code with which RabbitMQ has refused a request, or 0.
func replyCode(err error) int {
	if refusal, _ := errors.AsType[*amqp.Error](err); refusal != nil {
		return refusal.Code
	}
	return 0
}
