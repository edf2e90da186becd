package outbox

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// The relay quarantines an event whose headers are larger, whatever the broker allows.
const maxHeaderBytes = 1 << 20

// The relay drops headers with these names or with the prefix postrider_, whatever their value.
var reserved = []string{
	"aggregate_type", "aggregate_id", "aggregate_seq", "causation_id", "event_version", "occurred_at", "payload_null",
	"traceparent",
}

// encodeHeaders returns the headers as JSON, or an error if the relay would quarantine an event that has them.
func encodeHeaders(headers map[string]any) ([]byte, error) {
	members := make(map[string]json.RawMessage, len(headers))
	size := 0
	for name, value := range headers {
		encoded, err := json.Marshal(value)
		var text string
		switch {
		case err != nil:
			return nil, fmt.Errorf("encode the headers: %w", err)
		case len(name) > 255:
			return nil, fmt.Errorf("a header's name has %d bytes, but AMQP allows only 255", len(name))
		case name == "CC" || name == "BCC":
			return nil, fmt.Errorf("the header %s would make RabbitMQ route copies of the message: use another name", name)
		case slices.Contains(reserved, name) || strings.HasPrefix(name, "postrider_"):
		case encoded[0] == '{' || encoded[0] == '[':
			return nil, fmt.Errorf("the header %q is nested: pass a string, a number or a boolean, or move it to the payload", name)
		case json.Unmarshal(encoded, &text) == nil:
			size += len(text) // Escapes do not count.
		}
		members[name], size = encoded, size+len(name)
	}
	if size > maxHeaderBytes {
		return nil, fmt.Errorf("the headers have %d bytes, but the limit is 1 MiB: move the data to the payload", size)
	}
	if headers == nil {
		members = nil
	}
	return json.Marshal(members)
}
