package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.SQLException;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** Runs the table of commits, which all libraries share. Needs DATABASE_URL. */
class ProofTest {
    @Test
    void statements() {
        assertEquals(Subject.table("ticket"), "select concat((QUERY), '@', " + Proof.TICKET + ")");
        assertEquals(Subject.table("question"), Proof.QUESTION.replace("?", "$1"));
    }

    @Test
    void routing() {
        for (var row : Subject.cases("routing")) {
            assertEquals(row.get("sent"), Query.onPrimary((String) row.get("statement")));
            assertEquals("begin;" + row.get("sent"), Query.onPrimary("begin;" + row.get("statement")));
        }
    }

    @Test
    void answers() throws SQLException {
        for (var row : Subject.cases("answers")) {
            var proof = new Proof();
            assertEquals(List.of("process"), List.of(proof.takeTicket(new String[] {"process", "7 1/1"})));
            var answer = (String) row.get("answer");
            switch ((String) row.get("expect")) {
                case "rolled_back" -> assertThrows(Proof.RolledBack.class, () -> proof.accept(answer));
                case "unknown" -> assertThrows(Proof.UnknownOutcome.class, () -> proof.accept(answer));
                default -> proof.accept(answer);
            }
            assertEquals(!row.get("expect").equals("committed"), proof.isNeeded());
        }
    }

    @Test
    void batches() {
        var errors = Map.of("ordinary", new IllegalStateException(), "poison", RejectedException.poison("no order"),
                "conflict", new SQLException("deadlock detected", "40P01"),
                "timeout", new SQLException("terminating connection", "25P03"));
        for (var row : Subject.cases("batches")) {
            var progress = new Progress(new Options());
            progress.handlers = ((Number) row.get("handlers")).intValue();
            var state = Progress.State.valueOf(row.get("state").toString().toUpperCase(Locale.ROOT));
            progress.fail(new Job(Subject.message(), null), errors.get(row.get("error")), state);
            assertEquals(row.get("counts"), progress.failureCounts(), (String) row.get("name"));
        }
    }

    @Test
    void theAnswerOfAMockNeedsNoProof() {
        var proof = new Proof();
        assertEquals(List.of("process"), List.of(proof.takeTicket(new String[] {"process"})));
        assertFalse(proof.isNeeded());
    }

    @Test
    void aServerAnswersOnlyForItsOwnRun() throws SQLException {
        try (var database = Subject.PLAIN.getConnection(); var other = Subject.PLAIN.getConnection()) {
            var proof = new Proof();
            database.setAutoCommit(false);
            proof.takeTicket(Proof.withTicket(new Query("select 1")).fetch(database));
            assertEquals("nested", proof.askQuickly(database));
            assertEquals("in progress", proof.askQuickly(other));
            database.commit();
            assertEquals("committed", proof.askQuickly(database));
            assertFalse(database.getAutoCommit());
            proof.takeTicket(new String[] {"process", (1L << 40) + " 1/1"});
            assertEquals("unknown", proof.askQuickly(other));
        }
    }
}
