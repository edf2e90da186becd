package inbox

import (
	"cmp"
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"
)

type deadlinesTable struct {
	Judge []struct {
		Name           string
		Phases         []phase
		Late, Answered bool
		Stopping       bool
		Ended          bool
		Expect         ruling
	}
	Resign []struct {
		Name              string
		UnableS           int `json:"unable_s"`
		Holds, Expect     bool
		Partitions, Alone bool
		JoinedAgoS        int `json:"joined_ago_s"`
		RedeliveredAgoS   int `json:"redelivered_ago_s"`
	}
	CallSetup        string `json:"call_setup"`
	CallWithoutProof string `json:"call_without_proof"`
}

// sharedDeadlines reads the table that all libraries share.
func sharedDeadlines(t *testing.T) (table deadlinesTable) {
	text, err := os.ReadFile("../../../tests/deadlines.json")
	if err = cmp.Or(err, json.Unmarshal(text, &table)); err != nil || len(table.Judge) == 0 || len(table.Resign) == 0 {
		t.Fatal("cannot read the cases:", err)
	}
	return table
}

func TestJudge(t *testing.T) {
	for _, c := range sharedDeadlines(t).Judge {
		if c.Stopping && c.Late {
			continue // A shutdown cancels the transactions' contexts instead.
		}
		for _, p := range c.Phases {
			if c.Late && (p == phaseHandler || p == "hooks") {
				continue // A handler has a timer of its own, and there are no hooks.
			}
			e := evidence{p, c.Late, c.Answered, c.Ended}
			if got := judge(e); got != c.Expect {
				t.Errorf("%s, in the phase %s: got %s, want %s", c.Name, p, got, c.Expect)
			}
		}
	}
}

func TestMustResign(t *testing.T) {
	for _, c := range sharedDeadlines(t).Resign {
		const never = 1_000_000
		seconds := func(count int) time.Duration { return time.Duration(cmp.Or(count, never)) * time.Second }
		p := peers{seconds(c.JoinedAgoS), seconds(c.RedeliveredAgoS), c.Partitions, c.Alone}
		if got := mustResign(seconds(c.UnableS), 35*time.Second, c.Holds, p); got != c.Expect {
			t.Errorf("%s: got %v", c.Name, got)
		}
	}
}

func TestTheStatementsAreTheSharedOnes(t *testing.T) {
	table, statement := sharedDeadlines(t), 30*time.Second
	fill := strings.NewReplacer("{S}", "30000", "{LOCK}", "3000")
	for ours, shared := range map[string]string{
		callSetup(statement, callOptions{lockWait, true}):  table.CallSetup,
		callSetup(statement, callOptions{lockWait, false}): table.CallSetup + table.CallWithoutProof,
	} {
		if ours != fill.Replace(shared) {
			t.Errorf("the statement should be:\n%s", shared)
		}
	}
}
