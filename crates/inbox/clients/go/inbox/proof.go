package inbox

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
)

// The library asks PostgreSQL whether a transaction was committed, so that no Database has to be trusted.
//
// The server raises no error for a COMMIT in a transaction that has been aborted or rolled back. The first query of a
// transaction therefore also fetches a ticket, which names the transaction and the run of the server. After the commit,
// the library asks what has become of that ticket.
//
// The libraries of all languages send the same statements, which are in crates/inbox/tests/commits.json.

// Another server, or the same one after a crash, can give the id to another transaction. The crash of a single process
// keeps the start time, but resets the statistics. Before version 15, reading those is slow.
const serverRun = "concat(extract(epoch from pg_postmaster_start_time()), '/'," +
	" case when current_setting('server_version_num')::integer >= 150000" +
	" then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)"

// The answer "nested" means that the Database works inside the transaction of a test.
const questionSQL = "select case when split_part(ticket, ' ', 2) <> " + serverRun + " then 'unknown'" +
	" when split_part(ticket, ' ', 1) = pg_current_xact_id_if_assigned()::text then 'nested'" +
	" else pg_xact_status(split_part(ticket, ' ', 1)::xid8) end" +
	" from (select $1::text as ticket) as asked"

var (
	errNotCommitted = errors.New("PostgreSQL rolled the transaction back instead of committing it: " +
		"look for a callback or a cursor that ignores an SQL error, or rolls back, just before the commit")
	// This costs no attempt, and the next claim decides.
	errUnknownOutcome = errors.New("cannot tell whether the transaction was committed")
)

// proof is what the server has said about one transaction.
type proof struct {
	ticket   string // Set for as long as the commit still has to be proven.
	repeated bool   // The Database has called its work more than once.
}

// withTicket appends the ticket to the single value of a query, which must not contain "@".
func withTicket(query statement) statement {
	query.text = "select concat((" + query.text + "), '@', concat(pg_current_xact_id(), ' ', " + serverRun + "))"
	return query
}

// takeTicket splits the result of a query that fetches a ticket, and returns the query's own value.
func (p *proof) takeTicket(answer string) (value string) {
	value, p.ticket, _ = strings.Cut(answer, "@")
	return value
}

// acceptDuplicates ends the proof of a transaction that has found only duplicates. That verdict is the server's word
// about an earlier commit, unless repeated work has met its own claim.
func (p *proof) acceptDuplicates() {
	if !p.repeated {
		p.ticket = ""
	}
}

// confirm asks the question if that is still necessary. It returns nil if the answer allows an acknowledgement.
func (p *proof) confirm(ask func(question statement) (string, error)) error {
	if p.ticket == "" {
		return nil
	}
	switch answer, err := ask(statement{questionSQL, []any{p.ticket}}); {
	case errors.Is(err, errCrowded):
		return err
	case err != nil:
		return fmt.Errorf("%w: %s", errUnknownOutcome, describe(err)) // The SQLSTATE says nothing about the message.
	case answer == "aborted":
		return errNotCommitted
	case answer != "committed" && answer != "nested":
		return fmt.Errorf("%w: its status is %s", errUnknownOutcome, cmp.Or(answer, "unknown"))
	}
	p.ticket = ""
	return nil
}
