package inbox

import (
	"slices"
	"strings"
)

// In a batch, the library asks the server after each handler whether the transaction is intact. It saves that round trip if
// the handler has sent only plain statements, because those can neither end a transaction nor use a savepoint.

var plainCommands = []string{"select", "insert", "update", "delete", "merge", "with"}

// isPlain reports whether a text is certainly a single query or change of data.
func isPlain(text string) bool {
	const space = " \t\r\n"
	text = strings.TrimLeft(text, space)
	end := strings.IndexAny(text, space)
	return end > 0 && !strings.Contains(text, ";") &&
		slices.ContainsFunc(plainCommands, func(command string) bool { return strings.EqualFold(text[:end], command) })
}

// note records a statement that a handler is about to send.
func (c *pooled) note(text string) {
	if !isPlain(text) {
		c.unusual.Store(true)
	}
}

func (c *pooled) hasRunOnlyPlainStatements() bool {
	server := c.conn.PgConn()
	return !c.unusual.Load() && !c.exposed.Load() && !server.IsBusy() && !server.IsClosed() && server.TxStatus() == 'T'
}
