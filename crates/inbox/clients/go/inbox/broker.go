package inbox

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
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
