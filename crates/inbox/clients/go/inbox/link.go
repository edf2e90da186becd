package inbox

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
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
	open := func(_, _ string) (net.Conn, error) {
		conn, err := secure(l.socket, uri)
		return newHeaderFilter(conn), err
	}
	// The driver would put its own TLS above the filter.
	plainURL := "amqp" + url[len(uri.Scheme):]
	// This heartbeat detects a silent broker within 24 seconds. The URL can override it.
	if l.connection, err = amqp.DialConfig(plainURL, amqp.Config{Heartbeat: 8 * time.Second, Dial: open}); err == nil {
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

// secure starts TLS if the URL asks for it.
func secure(socket net.Conn, uri amqp.URI) (net.Conn, error) {
	if uri.Scheme != "amqps" {
		return socket, nil
	}
	config := &tls.Config{ServerName: cmp.Or(uri.ServerName, uri.Host)}
	if uri.CACertFile != "" {
		authorities, err := os.ReadFile(uri.CACertFile)
		if err != nil {
			return nil, fmt.Errorf("cannot read cacertfile: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		config.RootCAs.AppendCertsFromPEM(authorities)
	}
	if uri.CertFile != "" && uri.KeyFile != "" {
		certificate, err := tls.LoadX509KeyPair(uri.CertFile, uri.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("cannot read certfile and keyfile: %w", err)
		}
		config.Certificates = []tls.Certificate{certificate}
	}
	conn := tls.Client(socket, config)
	return conn, conn.Handshake()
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

// countsAll reports whether RabbitMQ counts a second consumer of the queue, which it does not if that is the standby of
// a quorum queue. The caller is subscribed, and has room for deliveries, so the second consumer gets none.
func (l *link) countsAll(name string) bool {
	var queue amqp.Queue
	err := l.call(func() error {
		channel, err := l.connection.Channel()
		if err != nil {
			return err
		}
		defer func() { _ = channel.Close() }()
		if err := channel.Qos(1, 0, false); err != nil {
			return err
		}
		if _, err := channel.Consume(name, "", false, false, false, false, amqp.Table{"x-priority": int32(-1)}); err != nil {
			return err
		}
		queue, err = channel.QueueDeclarePassive(name, true, false, false, false, nil)
		return err
	})
	return err == nil && queue.Consumers >= 2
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
