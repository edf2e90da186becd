package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import postrider.Judge.Decision;
import postrider.Judge.Peers;
import postrider.Judge.Phase;

/** Runs the table of deadlines, which all libraries share. It needs no server. */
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
                    isSet(row, "partitions"), isSet(row, "alone"));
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
        var options = new Options();
        var call = "set transaction isolation level read committed read write; " + statement("call_setup");
        assertEquals(call + ";", Setup.forCall(options, true));
        assertEquals(call + statement("call_without_proof") + ";", Setup.forCall(options, false));
    }

    private static Decision decide(Map<?, ?> row, Object phase) {
        return Judge.judge(parse(Phase.class, phase), isSet(row, "late"), isSet(row, "answered"), isSet(row, "ended"),
                isSet(row, "stopping"));
    }

    private static boolean isSet(Map<?, ?> row, String name) {
        return Boolean.TRUE.equals(row.get(name));
    }

    private static Duration seconds(Map<?, ?> row, String name) {
        return row.get(name) instanceof Number number ? Duration.ofSeconds(number.longValue()) : Peers.NEVER;
    }

    private static <T extends Enum<T>> T parse(Class<T> type, Object name) {
        return Enum.valueOf(type, name.toString().toUpperCase(Locale.ROOT));
    }

    private static String statement(String name) throws IOException {
        return ((String) table().get(name)).replace("{S}", "30000").replace("{I}", "62000").replace("{LOCK}", "0");
    }

    private static Stream<Map<?, ?>> cases(String name) throws IOException {
        return ((List<?>) table().get(name)).stream().map(row -> (Map<?, ?>) row);
    }

    private static Map<?, ?> table() throws IOException {
        return (Map<?, ?>) Json.read(Files.readString(Path.of("../../tests/deadlines.json")));
    }
}
