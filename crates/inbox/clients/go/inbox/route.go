package inbox

import (
	"cmp"

	amqp "github.com/rabbitmq/amqp091-go"
)

// The libraries of all languages are tested against the same cases, in crates/inbox/tests/routes.json.

type route struct{ exchange, key string }

// withOriginalRoute restores the exchange and the routing key of a message that has returned to a queue
// through the default exchange.
func (m Delivery) withOriginalRoute() Delivery {
	if m.Exchange != "" {
		return m
	}
	resent := asRoute(m.Headers["postrider_exchange"], m.Headers["postrider_routing_key"])
	if original := cmp.Or(resent, m.deadRoute(m.RoutingKey)); original != nil {
		m.Exchange, m.RoutingKey = original.exchange, original.key
	}
	return m
}

// deadRoute is the route by which the message had reached the queue before the broker dead-lettered it.
func (m Delivery) deadRoute(queue string) *route {
	deaths, _ := m.Headers["x-death"].([]any)
	for _, entry := range deaths {
		death, _ := entry.(amqp.Table)
		if keys, _ := death["routing-keys"].([]any); death["queue"] == queue && len(keys) > 0 {
			if found := asRoute(death["exchange"], keys[0]); found != nil && found.exchange != "" {
				return found
			}
		}
	}
	return nil
}

func asRoute(exchangeHeader, keyHeader any) *route {
	exchange, hasExchange := exchangeHeader.(string)
	key, hasKey := keyHeader.(string)
	if !hasExchange || !hasKey {
		return nil
	}
	return &route{exchange, key}
}
