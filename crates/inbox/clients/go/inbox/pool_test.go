package inbox

import "testing"

func TestAShortTransactionChecksTheTagOfItsCommit(t *testing.T) {
	err := testRunner(t, testPool(t)).transact(t.Context(), func(w *watch) error {
		_ = w.exec("begin; select 1 / 0")
		return nil
	})
	if err != errNotCommitted {
		t.Errorf("got %v", err)
	}
}
