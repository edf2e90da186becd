package inbox

import (
	"cmp"
	"encoding/json"
	"errors"
	"os"
	"testing"

	"postrider/internal/routing"
)

type commitsTable struct {
	Ticket, Question string
	Routing          []struct{ Statement, Sent string }
	Answers          []struct{ Answer, Expect string }
	Batches          []struct {
		Name, Error, State string
		Handlers           int
		Counts             bool
	}
}

// sharedCommits reads the table that all libraries share.
func sharedCommits(t *testing.T) (table commitsTable) {
	text, err := os.ReadFile("../../../tests/commits.json")
	if err = cmp.Or(err, json.Unmarshal(text, &table)); err != nil || len(table.Answers) == 0 || len(table.Routing) == 0 || len(table.Batches) == 0 {
		t.Fatal("cannot read the cases:", err)
	}
	return table
}

func TestTheStatementsOfTheProof(t *testing.T) {
	table := sharedCommits(t)
	if ticket := withTicket(statement{text: "QUERY"}).text; ticket != table.Ticket || questionSQL != table.Question {
		t.Errorf("these differ from the table:\n%s\n%s", ticket, questionSQL)
	}
}

func TestQueriesAreMarkedForThePrimary(t *testing.T) {
	for _, c := range sharedCommits(t).Routing {
		if sent := routing.OnPrimary(c.Statement); sent != c.Sent {
			t.Errorf("got %q, want %q", sent, c.Sent)
		}
	}
}

func TestTheAnswersAboutACommit(t *testing.T) {
	expected := map[string]error{"committed": nil, "rolled_back": errNotCommitted, "unknown": errUnknownOutcome}
	for _, c := range sharedCommits(t).Answers {
		var p proof
		value := p.takeTicket("process@7 1/1")
		err := p.confirm(func(statement) (string, error) { return c.Answer, nil })
		if value != "process" || !errors.Is(err, expected[c.Expect]) {
			t.Errorf("%q: got %s and %v", c.Answer, value, err)
		}
	}
}

func TestAnAnswerWithoutATicketNeedsNoQuestion(t *testing.T) {
	var p proof
	value := p.takeTicket("process")
	if err := p.confirm(func(statement) (string, error) { return "aborted", nil }); value != "process" || err != nil {
		t.Errorf("got %s and %v", value, err)
	}
}
