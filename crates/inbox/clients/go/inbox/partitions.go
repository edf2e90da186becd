package inbox

import (
	"fmt"
	"math/rand/v2"
	"strings"

	amqp "github.com/rabbitmq/amqp091-go"
)

const partitionsAdvice = "set partitions to the number that was given to `postrider queue declare --partitions`"

// source is a queue to subscribe to.
type source struct {
	queue     string
	arguments amqp.Table
}

// newSources ranks the partitions at random. RabbitMQ gives each to the replica that ranks it highest.
func newSources(config Options) []source {
	if config.Partitions == 0 {
		return []source{{queue: config.Queue}}
	}
	sources := make([]source, config.Partitions)
	for number, rank := range rand.Perm(config.Partitions) {
		sources[number] = source{config.partition(number), amqp.Table{"x-priority": int32(1000*rank + rand.N(1000))}}
	}
	return sources
}

func (c Options) partition(number int) string {
	return fmt.Sprintf("%s.%d", c.Queue, number)
}

// subscriptionPrefetch divides the prefetch among the partitions.
func (c Options) subscriptionPrefetch() int {
	if c.Partitions == 0 {
		return int(c.Prefetch)
	}
	return max(4, (int(c.Prefetch)+c.Partitions-1)/c.Partitions)
}

// checkPartitions returns an error if the broker has more or fewer partitions than the consumer would read.
func (c *consumer[T]) checkPartitions(l *link) error {
	count := c.config.Partitions
	if count == 0 {
		return nil
	}
	if version, _ := l.connection.Properties["version"].(string); strings.HasPrefix(version, "3.") {
		c.warnOnce("RabbitMQ 3 does not balance partitions: one replica reads them all, and another takes over when it stops")
	}
	// Each one is checked, because subscribing to only some would use up deliveries of their messages.
	for number := count; number >= 0; number-- {
		queue := c.config.partition(number)
		switch exists, err := l.hasQueue(queue); {
		case replyCode(err) == amqp.AccessRefused:
			c.warnOnce(fmt.Sprintf("the number of partitions cannot be checked: the user needs the configure "+
				"permission on %s to %s", c.config.partition(0), c.config.partition(count)))
		case err != nil:
			return err
		case exists && number == count:
			return fmt.Errorf("partitions is %d, but the queue %s exists too: %s", count, queue, partitionsAdvice)
		case !exists && number < count:
			return fmt.Errorf("partitions is %d, but the queue %s does not exist: %s", count, queue, partitionsAdvice)
		}
	}
	return nil
}

// suggestPartitions adds the fix to the error for a missing queue, if that queue has partitions instead.
func (c *consumer[T]) suggestPartitions(l *link, err error) error {
	if first := c.config.partition(0); c.config.Partitions == 0 && replyCode(err) == amqp.NotFound && len(first) <= 255 {
		if exists, _ := l.hasQueue(first); exists {
			return fmt.Errorf("%w, but the queue %s exists: %s", err, first, partitionsAdvice)
		}
	}
	return err
}
