package inbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
)

// protect runs the application's code, and turns a panic or a call of runtime.Goexit into an error. Only a goroutine
// of its own can contain the latter.
func protect(name string, call func() error) error {
	return <-startProtected(name, call, func(error) {})
}

// startProtected is like protect, but does not wait. The goroutine passes the error to cleanUp before it sends it.
func startProtected(name string, call func() error, cleanUp func(error)) <-chan error {
	result := make(chan error, 1)
	go func() {
		var err error
		returned := false
		defer func() { result <- err }()
		defer func() {
			if !returned {
				value := recover()
				if value == nil {
					value = "runtime.Goexit was called"
				}
				err = &panicError{name, value, string(debug.Stack())}
			}
			cleanUp(err)
		}()
		err = inspectable(call())
		returned = true
	}()
	return result
}

// inspectable replaces an error that the library cannot examine safely, such as a nil pointer whose methods panic.
func inspectable(err error) (safe error) {
	if err == nil {
		return nil
	}
	defer func() {
		if value := recover(); value != nil {
			safe = fmt.Errorf("a method of the returned %T panicked: %v", err, value)
		}
	}()
	if hasEndlessCauses(err, 0) {
		return fmt.Errorf("the returned %T is its own cause", err)
	}
	// This calls each method that the library calls later.
	_, _, _ = errors.Is(err, ErrPoison), sqlstate(err), stackOf(err)
	return err
}

func hasEndlessCauses(err error, depth int) bool {
	if depth > 1000 {
		return true
	}
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		return hasEndlessCauses(wrapper.Unwrap(), depth+1)
	case interface{ Unwrap() []error }:
		for _, inner := range wrapper.Unwrap() {
			if hasEndlessCauses(inner, depth+1) {
				return true
			}
		}
	}
	return false
}

// protectedLog drops a line for which the application's log handler panics.
type protectedLog struct{ slog.Handler }

func (l protectedLog) Enabled(ctx context.Context, level slog.Level) bool {
	defer func() { _ = recover() }()
	return l.Handler.Enabled(ctx, level)
}

func (l protectedLog) Handle(ctx context.Context, record slog.Record) error {
	return protect("the logger", func() error { return l.Handler.Handle(ctx, record) })
}
