package inbox

// This file converts a Delivery to and from the column postrider.inbox_deferred.properties. All Postrider libraries
// share that format, and later releases must still read it.

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	amqp "github.com/rabbitmq/amqp091-go"
)

type properties struct {
	Exchange        text        `json:"exchange"`
	RoutingKey      text        `json:"routing_key"`
	Redelivered     bool        `json:"redelivered"`
	MessageID       text        `json:"message_id,omitempty"`
	Type            text        `json:"type,omitempty"`
	CorrelationID   text        `json:"correlation_id,omitempty"`
	ReplyTo         text        `json:"reply_to,omitempty"`
	ContentType     text        `json:"content_type,omitempty"`
	ContentEncoding text        `json:"content_encoding,omitempty"`
	DeliveryMode    uint8       `json:"delivery_mode,omitempty"`
	Priority        uint8       `json:"priority,omitempty"`
	Expiration      text        `json:"expiration,omitempty"`
	Timestamp       json.Number `json:"timestamp,omitempty"`
	UserID          text        `json:"user_id,omitempty"`
	AppID           text        `json:"app_id,omitempty"`
	Headers         []any       `json:"headers,omitempty"`
}

// text is a JSON string, or {"base64": "…"} if it is not valid UTF-8.
type text string

func (t text) MarshalJSON() ([]byte, error) {
	if utf8.ValidString(string(t)) {
		return json.Marshal(string(t))
	}
	return json.Marshal(map[string][]byte{"base64": []byte(t)})
}

func (t *text) UnmarshalJSON(encoded []byte) error {
	var value any
	if err := json.Unmarshal(encoded, &value); err != nil || value == nil {
		return err
	}
	decoded, err := decodeText(value)
	*t = text(decoded)
	return err
}

// clone returns a deep copy that is the same as the message after it was stored and read again. That changes only
// values that an AMQP client does not produce, which a processor can be given.
func (m Delivery) clone() Delivery {
	m.Body = append([]byte{}, m.Body...)
	if len(m.Headers) == 0 {
		m.Headers = nil
	} else {
		m.Headers = cloneTable(m.Headers)
	}
	if !m.Timestamp.IsZero() {
		m.Timestamp = time.Unix(m.Timestamp.Unix(), 0)
	}
	return m
}

func cloneTable(table map[string]any) amqp.Table {
	cloned := make(amqp.Table, len(table))
	for name, value := range table {
		cloned[name] = cloneValue(value)
	}
	return cloned
}

func cloneValue(value any) any {
	switch typed := value.(type) {
	case nil, string, bool, int8, uint8, int16, uint16, int32, uint32, int64, float32, float64, amqp.Decimal:
		return value
	case []byte:
		return append([]byte{}, typed...)
	case time.Time:
		return time.Unix(typed.Unix(), 0)
	case amqp.Table:
		return cloneTable(typed)
	case map[string]any:
		return cloneTable(typed)
	case []any:
		var cloned []any
		for _, item := range typed {
			cloned = append(cloned, cloneValue(item))
		}
		return cloned
	}
	// An integer must stay one, because it can be the sequence number.
	if number := reflect.ValueOf(value); number.CanInt() {
		return number.Int()
	} else if number.CanUint() && number.Uint() <= math.MaxInt64 {
		return int64(number.Uint())
	}
	return fmt.Sprint(value)
}

// encodeProperties encodes everything but the body of a message that clone has returned.
func encodeProperties(m Delivery) []byte {
	p := properties{
		Exchange: text(m.Exchange), RoutingKey: text(m.RoutingKey), Redelivered: m.Redelivered,
		MessageID: text(m.ID), Type: text(m.Type), CorrelationID: text(m.CorrelationID), ReplyTo: text(m.ReplyTo),
		ContentType: text(m.ContentType), ContentEncoding: text(m.ContentEncoding), DeliveryMode: m.DeliveryMode,
		Priority: m.Priority, Expiration: text(m.Expiration), UserID: text(m.UserID), AppID: text(m.AppID),
		Headers: encodeTable(m.Headers),
	}
	if !m.Timestamp.IsZero() {
		p.Timestamp = json.Number(strconv.FormatInt(m.Timestamp.Unix(), 10))
	}
	encoded, _ := json.Marshal(p) // Floats, which could fail, have become strings.
	return encoded
}

func encodeTable(table map[string]any) []any {
	encoded := []any{}
	for _, name := range slices.Sorted(maps.Keys(table)) {
		encoded = append(encoded, []any{text(name), encodeValue(table[name])})
	}
	return encoded
}

func encodeValue(value any) []any {
	switch typed := value.(type) {
	case nil:
		return []any{"null", nil}
	case bool:
		return []any{"bool", typed}
	case []byte:
		return []any{"bytes", typed}
	case int8, uint8, int16, uint16, int32, uint32, int64:
		return []any{fmt.Sprintf("%T", typed), fmt.Sprint(typed)}
	case float32:
		return []any{"float32", encodeFloat(float64(typed), 32)}
	case float64:
		return []any{"float64", encodeFloat(typed, 64)}
	case time.Time:
		return []any{"timestamp", fmt.Sprint(typed.Unix())}
	case amqp.Decimal:
		return []any{"decimal", []any{typed.Scale, fmt.Sprint(typed.Value)}}
	case amqp.Table:
		return []any{"table", encodeTable(typed)}
	case []any:
		items := []any{}
		for _, item := range typed {
			items = append(items, encodeValue(item))
		}
		return []any{"array", items}
	}
	return []any{"text", text(fmt.Sprint(value))}
}

func encodeFloat(number float64, bits int) string {
	switch {
	case math.IsInf(number, 1):
		return "Infinity"
	case math.IsInf(number, -1):
		return "-Infinity"
	}
	return strconv.FormatFloat(number, 'g', -1, bits)
}

// decodeProperties returns a message without its body.
func decodeProperties(encoded []byte) (m Delivery, err error) {
	var p properties
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.UseNumber()
	if err := decoder.Decode(&p); err != nil {
		return m, err
	}
	m = Delivery{
		ID: string(p.MessageID), Type: string(p.Type),
		Exchange: string(p.Exchange), RoutingKey: string(p.RoutingKey), Redelivered: p.Redelivered,
		CorrelationID: string(p.CorrelationID), ReplyTo: string(p.ReplyTo), ContentType: string(p.ContentType),
		ContentEncoding: string(p.ContentEncoding), DeliveryMode: p.DeliveryMode, Priority: p.Priority,
		Expiration: string(p.Expiration), UserID: string(p.UserID), AppID: string(p.AppID),
	}
	if p.Timestamp != "" {
		if m.Timestamp, err = decodeTime(string(p.Timestamp)); err != nil {
			return m, err
		}
	}
	m.Headers, err = decodeTable(p.Headers)
	return m, err
}

func decodeTable(entries []any) (amqp.Table, error) {
	table := amqp.Table{}
	for _, entry := range entries {
		encodedName, value, err := decodePair(entry)
		if err != nil {
			return nil, err
		}
		name, err := decodeText(encodedName)
		if err != nil {
			return nil, err
		}
		if table[name], err = decodeValue(value); err != nil {
			return nil, fmt.Errorf("header %q: %w", name, err)
		}
	}
	return table, nil
}

func decodeValue(encoded any) (any, error) {
	tag, value, err := decodePair(encoded)
	if err != nil {
		return nil, err
	}
	if tag == "text" {
		return decodeText(value)
	}
	switch value := value.(type) {
	case nil:
		if tag == "null" {
			return nil, nil
		}
	case bool:
		if tag == "bool" {
			return value, nil
		}
	case string:
		return decodeScalar(tag, value)
	case []any:
		switch tag {
		case "table":
			return decodeTable(value)
		case "array":
			return decodeArray(value)
		case "decimal":
			return decodeDecimal(value)
		}
	}
	return nil, fmt.Errorf("not a value of the type %v", tag)
}

// decodeScalar decodes the types whose value is a string.
func decodeScalar(tag any, value string) (any, error) {
	switch tag {
	case "bytes":
		return base64.StdEncoding.DecodeString(value)
	case "int8":
		return decodeInteger[int8](value)
	case "uint8":
		return decodeInteger[uint8](value)
	case "int16":
		return decodeInteger[int16](value)
	case "uint16":
		return decodeInteger[uint16](value)
	case "int32":
		return decodeInteger[int32](value)
	case "uint32":
		return decodeInteger[uint32](value)
	case "int64":
		return decodeInteger[int64](value)
	case "float32":
		number, err := strconv.ParseFloat(value, 32)
		return float32(number), err
	case "float64":
		return strconv.ParseFloat(value, 64)
	case "timestamp":
		return decodeTime(value)
	}
	return nil, fmt.Errorf("not a value of the type %v", tag)
}

func decodeInteger[I int8 | uint8 | int16 | uint16 | int32 | uint32 | int64](digits string) (I, error) {
	number, err := strconv.ParseInt(digits, 10, 64)
	if err == nil && int64(I(number)) != number {
		err = fmt.Errorf("%d is out of range", number)
	}
	return I(number), err
}

// decodeTime also accepts the unsigned seconds of other AMQP clients, which that of Go reads as signed.
func decodeTime(digits string) (time.Time, error) {
	if unsigned, err := strconv.ParseUint(digits, 10, 64); err == nil {
		return time.Unix(int64(unsigned), 0), nil
	}
	seconds, err := strconv.ParseInt(digits, 10, 64)
	return time.Unix(seconds, 0), err
}

func decodeDecimal(pair []any) (amqp.Decimal, error) {
	encodedScale, encodedValue, err := decodePair(pair)
	if err != nil {
		return amqp.Decimal{}, err
	}
	scale, badScale := decodeInteger[uint8](fmt.Sprint(encodedScale))
	value, badValue := decodeInteger[int64](fmt.Sprint(encodedValue)) // Other clients read it as unsigned.
	return amqp.Decimal{Scale: scale, Value: int32(value)}, errors.Join(badScale, badValue)
}

func decodeArray(items []any) (array []any, err error) {
	for _, item := range items {
		value, err := decodeValue(item)
		if err != nil {
			return nil, err
		}
		array = append(array, value)
	}
	return array, nil
}

func decodeText(value any) (string, error) {
	switch value := value.(type) {
	case string:
		return value, nil
	case map[string]any:
		if encoded, found := value["base64"].(string); found {
			decoded, err := base64.StdEncoding.DecodeString(encoded)
			return string(decoded), err
		}
	}
	return "", errors.New("expected a text")
}

func decodePair(value any) (first, second any, err error) {
	if pair, isList := value.([]any); isList && len(pair) == 2 {
		return pair[0], pair[1], nil
	}
	return nil, nil, errors.New("expected a list of two values")
}
