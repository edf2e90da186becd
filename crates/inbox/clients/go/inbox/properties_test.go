package inbox

import (
	"math"
	"reflect"
	"testing"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

func TestPropertiesSurviveStorage(t *testing.T) {
	m := Delivery{
		ID: "E-1", Type: "\xff", Headers: map[string]any{
			"\xfe": "\x00\xff", "bytes": []byte{0, 255}, "empty": []byte(nil), "null": nil, "time": time.Now(),
			"numbers": []any{int8(-1), uint8(2), int16(3), uint16(4), int32(5), uint32(6), int64(math.MinInt64), 8},
			"floats":  []any{float32(0.1), 0.1, math.Inf(-1), amqp.Decimal{Scale: 2, Value: -5}},
			"table":   amqp.Table{"list": []any{}, "table": map[string]any{}, "yes": true},
			"other":   time.UTC,
		},
		Redelivered: true, Exchange: "e", RoutingKey: "k", CorrelationID: "c", ReplyTo: "r", ContentType: "t",
		ContentEncoding: "z", DeliveryMode: 2, Priority: 1, Expiration: "9", Timestamp: time.Now(), UserID: "u", AppID: "a",
	}
	for _, first := range []Delivery{m.clone(), Delivery{}.clone()} {
		again, err := decodeProperties(encodeProperties(first))
		if err != nil || !reflect.DeepEqual(again.clone(), first) {
			t.Fatalf("%v\n got %#v\nwant %#v", err, again, first)
		}
	}
}

func TestTheStoredFormatStaysReadable(t *testing.T) {
	const stored = `{"exchange":"postrider","routing_key":{"base64":"/w=="},"redelivered":false,"timestamp":1700000000,` +
		`"headers":[["a",["int64","7"]],["b",["decimal",[2,"150"]]],["c",["float64","NaN"]],["d",["array",[["text","x"]]]]]}`
	m, err := decodeProperties([]byte(`{"unknown":1,` + stored[1:]))
	if encoded := string(encodeProperties(m)); err != nil || encoded != stored || m.Headers["a"] != int64(7) {
		t.Fatal(err, encoded)
	}
	for _, value := range []string{`1`, `["int8","128"]`, `["int64",7]`, `["new","1"]`, `[[],[]]`, `["decimal",[]]`} {
		if _, err := decodeProperties([]byte(`{"headers":[["a",` + value + `]]}`)); err == nil {
			t.Error("accepted", value)
		}
	}
}
