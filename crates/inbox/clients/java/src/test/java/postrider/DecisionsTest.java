package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import java.math.BigDecimal;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;

/** Runs the table of decisions that all libraries share. It needs no server. */
class DecisionsTest {
    private static final Map<Level, String> LEVELS =
            Map.of(Level.FINE, "debug", Level.WARNING, "warning", Level.SEVERE, "error");

    private final Logger logger = Logger.getLogger("postrider");
    private final List<String> levels = new ArrayList<>();

    private static final class Recorded extends Metrics {
        final List<String> counted = new ArrayList<>();
        boolean isConnected;

        @Override
        void count(Counter counter) {
            counted.add(counter.name().toLowerCase(Locale.ROOT));
        }

        @Override
        void connected(boolean now) {
            isConnected = now;
        }
    }

    @BeforeEach
    void captureTheLog() {
        logger.setLevel(Level.ALL);
        logger.setFilter(line -> {
            if (line.getMessage().contains("decided") && !line.getMessage().contains("listener failed")) {
                levels.add(LEVELS.get(line.getLevel()));
            }
            return false;
        });
    }

    @AfterEach
    void restoreTheLog() {
        logger.setLevel(null);
        logger.setFilter(null);
    }

    @TestFactory
    Stream<DynamicTest> everyCase() throws Exception {
        var table = (List<?>) Json.read(Files.readString(Path.of("../../tests/decisions.json")));
        return table.stream().<Map<?, ?>>map(row -> (Map<?, ?>) row)
                .filter(row -> !Boolean.TRUE.equals(row.get("rust")))
                .flatMap(row -> ((List<?>) row.get("modes")).stream().map(mode -> {
                    var name = row.get("name") + " (" + mode + ")";
                    return dynamicTest(name, () -> assertEquals(row.get("expect"), observe(row, mode), name));
                }));
    }

    @Test
    void theOutageOfAnotherMessageExplainsALostConnection() {
        var policy = new Policy(new Options());
        var history = new Policy.History(false);
        var lost = new Result(Result.Kind.LOST);
        var step = policy.next(Step.waitFor(0), history, lost);
        policy.next(Step.waitFor(0), new Policy.History(false), new Result(Result.Kind.OUTAGE));
        step = policy.next(step, history, lost);
        assertEquals(Step.Action.WAIT, step.action());
        assertEquals("failed", policy.next(step, history, lost).reason());
    }

    private Map<String, Object> observe(Map<?, ?> row, Object mode) {
        var outcomes = new ArrayList<String>();
        var metrics = new Recorded();
        var options = new Options();
        options.attempts = 12;
        options.listener = (message, outcome, duration) -> {
            outcomes.add(outcome);
            throw new IllegalStateException("an error of the listener must change nothing");
        };
        var runner = new Runner(new Inbox("c"), options, null);
        runner.reporter.reportTo(metrics);
        int retry = Math.max(1, number(row, "retry"));
        var taken = mode.equals("retry") ? new Deferrals.Taken(1, retry, "", "decided", null, null, null) : null;
        var job = new Job(new Message("decided", new byte[0]), null, taken);
        job.history.inPlace = Boolean.TRUE.equals(row.get("in_place"));
        for (int time = 0; time < Math.max(1, number(row, "times")); time++) {
            ((List<?>) row.get("history")).forEach(kind -> runner.decide(job, result(kind, row)));
        }
        List.of(outcomes, levels, metrics.counted).forEach(List::clear);

        runner.decide(job, result(row.get("result"), row));
        var status = runner.reporter.health.status();
        assertEquals(status.ready(), metrics.isConnected);
        var observed = new HashMap<String, Object>();
        observed.put("step", job.step.action().name().toLowerCase(Locale.ROOT));
        observed.put("reason", job.step.reason());
        observed.put("pause_ms", BigDecimal.valueOf(job.step.pauseMillis()));
        observed.put("alone", job.isAlone());
        observed.put("status", status.reason());
        observed.put("outcome", String.join(" ", outcomes));
        observed.put("log", String.join(" ", levels));
        observed.put("metrics", metrics.counted.stream().sorted().toList());
        observed.values().removeAll(Arrays.asList(null, "", false, BigDecimal.ZERO, List.of()));
        return observed;
    }

    private static Result result(Object kind, Map<?, ?> row) {
        var error = new SQLException("out of stock", (String) row.get("sqlstate"));
        return new Result(Result.Kind.parse((String) kind), error.getMessage(), error);
    }

    private static int number(Map<?, ?> row, String name) {
        return row.get(name) instanceof Number number ? number.intValue() : 0;
    }
}
