package inbox

import (
	"context"
	"testing"
	"time"
)

func TestAShortTransactionChecksTheTagOfItsCommit(t *testing.T) {
	err := testRunner(t, testPool(t)).transact(t.Context(), func(w *watch) error {
		_ = w.exec("begin; select 1 / 0")
		return nil
	})
	if err != errNotCommitted {
		t.Errorf("got %v", err)
	}
}

func TestACloseDuringTheCommitOfAHeartbeatLeavesNoSession(t *testing.T) {
	connections := testPool(t)
	r := testRunner(t, connections)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var used *pooled
	err := r.transact(probe{Context: ctx, limit: time.Minute}, func(w *watch) error {
		used = w.session.(*pooled)
		w.begin(phaseCommit)
		cancel()
		connections.close()
		return nil
	})
	if err != nil || !used.conn.IsClosed() {
		t.Fatalf("the connection is still open, and the error is %v", err)
	}

	// A processor can be used again after a close.
	_, err = r.fetch(t.Context(), "select ''")
	kept := connections.pop()
	if err != nil || kept == nil {
		t.Fatalf("no connection was kept, and the error is %v", err)
	}
	kept.close()
}
