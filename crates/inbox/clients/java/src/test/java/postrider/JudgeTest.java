package postrider;

import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import postrider.Judge.Decision;
import postrider.Judge.Peers;
import postrider.Judge.Phase;
import postrider.Judge.Seen;
import postrider.Judge.Waiting;

/** Runs the watchdog's table, which all libraries share. It needs no server. */
class JudgeTest {
    @TestFactory
    Stream<DynamicTest> judge() throws IOException {
        return cases("judge").flatMap(row -> ((List<?>) row.get("phases")).stream().map(phase -> {
            var name = row.get("name") + " (" + phase + ")";
            return dynamicTest(name, () -> assertEquals(parse(Decision.class, row.get("expect")), decide(row, phase)));
        }));
    }

    @TestFactory
    Stream<DynamicTest> mustResign() throws IOException {
        return cases("resign").map(row -> dynamicTest((String) row.get("name"), () -> {
            var peers = new Peers(seconds(row, "joined_ago_s"), seconds(row, "redelivered_ago_s"),
                    Boolean.TRUE.equals(row.get("partitions")));
            assertEquals(row.get("expect"), Judge.mustResign(seconds(row, "unable_s"), new Options().deadline(),
                    (Boolean) row.get("holds"), peers));
        }));
    }

    @TestFactory
    Stream<DynamicTest> mayReturn() throws IOException {
        return cases("return").map(row -> dynamicTest((String) row.get("name"), () -> assertEquals(row.get("expect"),
                Judge.mayReturn((Boolean) row.get("partitions")))));
    }

    @Test
    void theStatementsAreThoseOfTheTable() throws IOException {
        assertEquals(statement("observe"), SessionQueries.OBSERVE);
        assertEquals(statement("terminate"), SessionQueries.TERMINATE);
    }

    private static Decision decide(Map<?, ?> row, Object phase) {
        var seen = ((List<?>) row.get("seen")).stream().map(state -> parse(Seen.class, state)).toList();
        var waiting = parse(Waiting.class, Objects.toString(row.get("waiting"), "yes"));
        return Judge.judge(parse(Phase.class, phase), (Boolean) row.get("late"), seen, waiting,
                !Boolean.FALSE.equals(row.get("traffic")), Boolean.TRUE.equals(row.get("answered")),
                Boolean.TRUE.equals(row.get("stopping")));
    }

    private static Duration seconds(Map<?, ?> row, String name) {
        return row.get(name) instanceof Number number ? Duration.ofSeconds(number.longValue()) : Peers.NEVER;
    }

    private static <T extends Enum<T>> T parse(Class<T> type, Object name) {
        return Enum.valueOf(type, name.toString().toUpperCase(Locale.ROOT));
    }

    private static String statement(String name) throws IOException {
        return section(name).map(Object::toString).collect(joining("\n")).replace("$1", "?");
    }

    private static Stream<Map<?, ?>> cases(String name) throws IOException {
        return section(name).map(row -> (Map<?, ?>) row);
    }

    private static Stream<?> section(String name) throws IOException {
        var table = (Map<?, ?>) Json.read(Files.readString(Path.of("../../tests/watchdog.json")));
        return ((List<?>) table.get(name)).stream();
    }
}
