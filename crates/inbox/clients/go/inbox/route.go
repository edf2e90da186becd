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
	original := m.parkedRoute()
	// A route through the default exchange comes last, because it may be that of an earlier return.
	if original == nil || original.exchange == "" {
		resent := asRoute(m.Headers["postrider_exchange"], m.Headers["postrider_routing_key"])
		queue := cmp.Or(original, &route{key: m.RoutingKey}).key
		original = cmp.Or(resent, m.deadRoute(queue), original)
	}
	if original != nil {
		m.Exchange, m.RoutingKey = original.exchange, original.key
	}
	return m
}

// parkedRoute ignores headers that were copied from another message. Releases before 0.12 recorded no id.
func (m Delivery) parkedRoute() *route {
	isOwn := m.Headers["inbox_parked_queue"] == m.RoutingKey
	if id, hasID := m.Headers["inbox_parked_message_id"]; hasID {
		isOwn = id == m.ID
	}
	if !isOwn {
		return nil
	}
	return asRoute(m.Headers["inbox_parked_exchange"], m.Headers["inbox_parked_routing_key"])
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
