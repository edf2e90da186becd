package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.TreeSet;
import java.util.stream.LongStream;
import org.junit.jupiter.api.Test;
import postrider.Acknowledgements.Ack;

/** Checks the grouping against a model of the broker. */
class AcknowledgementsTest {
    @Test
    void exactlyTheSettledDeliveriesAreAcknowledgedOnce() {
        for (int seed = 0; seed < 200; seed++) {
            var random = new Random(seed);
            var acks = new Acknowledgements(1 + random.nextInt(32));
            var atBroker = new TreeSet<Long>();
            var unfinished = new ArrayList<Long>();
            for (long tag = 1; tag <= 200; tag++) {
                acks.delivered(tag);
                atBroker.add(tag);
                unfinished.add(tag);
                while (!unfinished.isEmpty() && random.nextBoolean()) {
                    long done = unfinished.remove(random.nextBoolean() ? 0 : random.nextInt(unfinished.size()));
                    if (acks.settle(done, "q." + done % 3) || random.nextInt(10) == 0) {
                        for (var ack : acks.drain()) {
                            assertTrue(atBroker.remove(ack.tag()), "seed " + seed);
                            atBroker.headSet(ack.multiple() ? ack.tag() : 0).clear();
                        }
                        assertEquals(unfinished, List.copyOf(atBroker), "seed " + seed);
                    }
                }
            }
        }
    }

    @Test
    void aGroupIsDueAtHalfThePrefetchOfOneQueue() {
        var acks = new Acknowledgements(4);
        LongStream.rangeClosed(1, 4).forEach(acks::delivered);
        var due = List.of(acks.settle(1, "a"), acks.settle(2, "b"), acks.settle(4, "a"));
        assertEquals(List.of(false, false, true), due);
        assertEquals(List.of(new Ack(2, true), new Ack(4, false)), acks.drain());
        assertTrue(new Acknowledgements(3).settle(1, "a"));
    }
}
