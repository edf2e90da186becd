package inbox

import (
	"log/slog"
	"sync"
	"sync/atomic"
)

// fallbacks keeps a consumer working on the inbox of an earlier release.
type fallbacks struct {
	avoidOneCall  atomic.Bool // postrider.inbox_guard is missing or cannot be used.
	readCommitted atomic.Bool // The inbox is too old for other isolation levels.

	logger *slog.Logger
	warned sync.Map
}

// adapt returns whether a claim that has failed can succeed with another setup, and selects that.
func (f *fallbacks) adapt(err error, oneCall, readCommitted bool) bool {
	if sqlstate(err) == "PR001" && !readCommitted {
		f.readCommitted.Store(true)
		f.warnOnce("handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too old: " +
			"run `postrider init --inbox` and restart the consumer")
		return true
	}
	avoid := oneCall && f.optional("inbox_guard", err) == nil
	f.avoidOneCall.Store(avoid)
	return avoid
}

// optional returns the error of a call, or nil if the inbox does not have the function.
func (f *fallbacks) optional(function string, err error) error {
	if sqlstate(err) != "42883" {
		return err
	}
	f.warnOnce("postrider." + function + " is missing: run `postrider init --inbox`")
	return nil
}

func (f *fallbacks) warnOnce(text string) {
	if _, warned := f.warned.LoadOrStore(text, true); !warned {
		f.logger.Warn(text)
	}
}
