// Package header has the relay's rules for the headers of an outbox row.
package header

import (
	"fmt"
	"slices"
	"strings"
)

var reserved = []string{
	"aggregate_type", "aggregate_id", "aggregate_seq", "causation_id", "event_version", "occurred_at", "payload_null",
	"traceparent",
}

// IsReserved reports whether the relay drops a header with this name, whatever its value.
func IsReserved(name string) bool {
	return slices.Contains(reserved, name) || strings.HasPrefix(name, "postrider_")
}

// DescribeNested says what becomes of an event whose header is an object or an array.
func DescribeNested(name string) string {
	return fmt.Sprintf("the header %q is nested, so the relay quarantines the event unless message.flat_headers is set: "+
		"pass a string, a number or a boolean, or move the value to the payload", name)
}
