// Package cause carries the ids of the message that is being handled to the events that its handler emits.
package cause

import "context"

// IDs are the defaults for an event's correlation id and causation id. Either can be empty.
type IDs struct {
	Correlation string
	Causation   string
}

type key struct{}

// With returns a context that carries the ids.
func With(ctx context.Context, ids IDs) context.Context {
	return context.WithValue(ctx, key{}, ids)
}

// From returns the ids in a context. They are empty outside a handler.
func From(ctx context.Context) IDs {
	ids, _ := ctx.Value(key{}).(IDs)
	return ids
}
