package inbox

import (
	"context"
	"runtime"
	"sync"
	"unsafe"
	"weak"
)

// interruptible is the context of a transaction or a handler. It ends with its parent, or when that work is
// interrupted. It does not end with the work, because the application may have passed it to a task that runs longer.
type interruptible struct {
	context.Context // The parent.

	done       chan struct{}
	stopFollow func() bool

	mutex       sync.Mutex
	interrupted error
	shielded    bool
	released    bool
}

func newInterruptible(parent context.Context) *interruptible {
	c := &interruptible{Context: parent, done: make(chan struct{})}
	c.stopFollow = context.AfterFunc(parent, func() { _ = c.Err() })
	return c
}

func (c *interruptible) Done() <-chan struct{} {
	_ = c.Err() // This closes the channel if the parent has just ended.
	return c.done
}

func (c *interruptible) Err() error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.err()
}

func (c *interruptible) err() error {
	if c.interrupted != nil {
		return c.interrupted
	}
	err := c.Context.Err()
	if err == nil || c.shielded {
		return nil
	}
	closeOnce(c.done)
	return err
}

// interrupt ends the context with this error, unless it has been released.
func (c *interruptible) interrupt(err error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if !c.released && c.err() == nil {
		c.interrupted = err
		closeOnce(c.done)
	}
}

// shield sets whether the end of the parent is held back. It cannot revive a context that has ended.
func (c *interruptible) shield(on bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.shielded = on && c.err() == nil
	_ = c.err()
}

// release marks the end of the work. From now on, the context ends only with its parent.
func (c *interruptible) release() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.released, c.shielded = true, false
	if c.stopFollow(); c.err() == nil && c.Context.Done() != nil {
		closeWith(c.Context, c.done)
	}
}

// closeWith closes a channel when parent ends. It forgets the channel as soon as nothing else refers to it, because a
// loop would otherwise keep one for each message that it has ever handled.
//
// Watching the context instead would not do, because a task that waits for Done may hold only the channel. The
// package weak needs a pointer, which is how a channel is represented.
func closeWith(parent context.Context, done chan struct{}) {
	pointer := *(**byte)(unsafe.Pointer(&done))
	reference := weak.Make(pointer)
	stop := context.AfterFunc(parent, func() {
		if pointer := reference.Value(); pointer != nil {
			closeOnce(*(*chan struct{})(unsafe.Pointer(&pointer)))
		}
	})
	runtime.AddCleanup(pointer, func(stop func() bool) { stop() }, stop)
}

// closing is shared, because closeWith has only the channel.
var closing sync.Mutex

func closeOnce(done chan struct{}) {
	closing.Lock()
	defer closing.Unlock()
	if !isClosed(done) {
		close(done)
	}
}
