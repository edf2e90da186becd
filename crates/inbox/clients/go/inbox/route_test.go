package inbox

import (
	"cmp"
	"encoding/json"
	"os"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"
)

// asHeader gives a JSON value the types that the AMQP client decodes.
func asHeader(value any) any {
	switch value := value.(type) {
	case []any:
		for index, item := range value {
			value[index] = asHeader(item)
		}
	case map[string]any:
		for name, item := range value {
			value[name] = asHeader(item)
		}
		return amqp.Table(value)
	}
	return value
}

func TestAMessageKeepsItsRoute(t *testing.T) {
	var cases []struct {
		Name              string
		Headers           map[string]any
		Delivered, Expect [2]string
	}
	table, err := os.ReadFile("../../../tests/routes.json")
	if err = cmp.Or(err, json.Unmarshal(table, &cases)); err != nil {
		t.Fatal(err)
	}
	for _, c := range cases {
		t.Run(c.Name, func(t *testing.T) {
			check := func(step string, m Delivery) Delivery {
				m = m.withOriginalRoute()
				if seen := [2]string{m.Exchange, m.RoutingKey}; seen != c.Expect {
					t.Errorf("%s: the route is %q instead of %q", step, seen, c.Expect)
				}
				return m
			}
			message := Message{ID: "E-1", Headers: asHeader(c.Headers).(amqp.Table)}
			m := check("delivered", Delivery{Message: message, Exchange: c.Delivered[0], RoutingKey: c.Delivered[1]})
			stored, err := decodeProperties(encodeProperties(m))
			if err != nil {
				t.Fatal(err)
			}
			check("deferred", stored)
		})
	}
}
