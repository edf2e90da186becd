package inbox

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// panicError is the failure of a handler or a callback that panicked.
type panicError struct {
	culprit string
	value   any
	stack   string
}

func (e *panicError) Error() string { return fmt.Sprintf("%s panicked: %v", e.culprit, e.value) }

// describe returns the error's text without NULs and invalid UTF-8, which PostgreSQL cannot store.
func describe(err error) string {
	return strings.ReplaceAll(strings.ToValidUTF8(fmt.Sprint(err), "?"), "\x00", " ")
}

// describeFailure returns the text to store for a handler's error. It starts with the type, unless the error is
// one of this package.
func describeFailure(err error) string {
	_, timedOut := err.(timeoutError)
	if err == nil || timedOut || errors.Is(err, ErrPoison) || errors.Is(err, errEnded) || errors.Is(err, errLeftOpen) || errors.Is(err, errNotCommitted) {
		return describe(err)
	}
	return errorType(err) + ": " + describe(err)
}

// errorType names the type of an error, looking through the wrappers of fmt.Errorf.
func errorType(err error) string {
	if panicked, isPanic := err.(*panicError); isPanic {
		if _, isError := panicked.value.(error); isError {
			return fmt.Sprintf("%T", panicked.value)
		}
		return "panic"
	}
	name := fmt.Sprintf("%T", err)
	if name == "*fmt.wrapError" && errors.Unwrap(err) != nil {
		return errorType(errors.Unwrap(err))
	}
	return name
}

// stackOf returns the stack of a panic, or the verbose form of the first error in the tree that has one. Packages
// that record stacks print them with %+v.
func stackOf(err error) string {
	if panicked, ok := errors.AsType[*panicError](err); ok {
		return panicked.stack
	}
	if verbose := fmt.Sprintf("%+v", err); verbose != fmt.Sprint(err) {
		return verbose
	}
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		return stackOf(wrapper.Unwrap())
	case interface{ Unwrap() []error }:
		for _, inner := range wrapper.Unwrap() {
			if stack := stackOf(inner); stack != "" {
				return stack
			}
		}
	}
	return ""
}

// errorAttributes returns the attributes with which a handler's error is logged.
func errorAttributes(err error) []any {
	if err == nil {
		return nil
	}
	attributes := []any{"error", err, "error_type", errorType(err)}
	if stack := stackOf(err); stack != "" {
		attributes = append(attributes, "stack", stack)
	}
	return attributes
}

// explain adds the fix to an error of the library's own SQL that shows that the inbox is missing or too old.
func explain(err error) error {
	if code := sqlstate(err); code == "42883" || code == "3F000" {
		return fmt.Errorf("the inbox is missing or too old, so run `postrider init --inbox`: %w", err)
	}
	return err
}

// isRefusal reports whether an error stands for a verdict with which a claim has written nothing.
func isRefusal(err error) bool {
	return errors.Is(err, ErrEarly) || errors.Is(err, ErrMismatch) || errors.Is(err, errDefer)
}

// isAboutTheMessage reports whether the database refused a message's own id or sequence number, so that waiting does
// not help.
func isAboutTheMessage(err error) bool {
	return slices.Contains([]string{"22P02", "22P05", "22021", "22003", "PR004", "PR005"}, sqlstate(err))
}

// isUnrepresentable reports whether the database's encoding lacks a character of an argument.
func isUnrepresentable(err error) bool {
	code := sqlstate(err)
	return code == "22P05" || code == "22021"
}

// toASCII escapes the characters that some database encodings lack.
func toASCII(text string) string {
	var escaped strings.Builder
	for _, r := range text {
		if r < 0x80 {
			escaped.WriteRune(r)
		} else {
			escaped.WriteString(strings.Trim(strconv.QuoteRuneToASCII(r), "'"))
		}
	}
	return escaped.String()
}

// sqlstate returns the code of a PostgreSQL error from any driver, or an empty string.
func sqlstate(err error) string {
	var reported interface{ SQLState() string }
	if errors.As(err, &reported) {
		return reported.SQLState()
	}
	return ""
}

// isConflict reports whether PostgreSQL aborted the transaction for a serialization failure or a deadlock.
func isConflict(err error) bool {
	code := sqlstate(err)
	return code == "40001" || code == "40P01"
}

// isStandby reports whether an error of the library's own SQL is one that a standby raises.
func isStandby(err error) bool {
	return err != nil && slices.Contains([]string{"25006", "0A000", "55000"}, sqlstate(err))
}

// isDisconnection reports whether a statement has failed because its connection did.
func isDisconnection(err error) bool {
	code := sqlstate(err)
	return err != nil && !errors.Is(err, errNotCommitted) && (code == "" || strings.HasPrefix(code, "08") || strings.HasPrefix(code, "57P"))
}

// mayLackRoom reports whether the error can mean that a pool, a pooler or the server has no connection to spare.
func mayLackRoom(err error) bool {
	return isDisconnection(err) || sqlstate(err) == "53300"
}

// isTimeout reports whether PostgreSQL has ended a statement for its lock timeout or its statement timeout.
func isTimeout(err error) bool {
	code := sqlstate(err)
	return code == "55P03" || code == "57014"
}

// isUnreachable reports whether a statement of the library has not reached a primary.
func isUnreachable(err error) bool {
	return isDisconnection(err) || isStandby(err)
}
