package outbox

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"

	"postrider/internal/header"
)

// The relay quarantines an event whose headers are larger, whatever the broker allows.
const maxHeaderBytes = 1 << 20

// encodeHeaders returns the headers as JSON, or an error if no configuration of the relay accepts them. It warns
// about nested values.
func encodeHeaders(ctx context.Context, headers map[string]any) ([]byte, error) {
	members := make(map[string]json.RawMessage, len(headers))
	size := 0
	for name, value := range headers {
		encoded, err := json.Marshal(value)
		var text string
		switch {
		case err != nil:
			return nil, fmt.Errorf("encode the headers: %w", err)
		case encoded[0] == '{' || encoded[0] == '[':
			// With message.flat_headers, the relay drops nested values before it checks the rest.
			if !header.IsReserved(name) {
				slog.WarnContext(ctx, header.DescribeNested(name))
			}
			members[name] = encoded
			continue
		case len(name) > 255:
			return nil, fmt.Errorf("a header's name has %d bytes, but AMQP allows only 255", len(name))
		case name == "CC" || name == "BCC":
			return nil, fmt.Errorf("the header %s would make RabbitMQ route copies of the message: use another name", name)
		case header.IsReserved(name):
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
