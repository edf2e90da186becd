package postrider;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableSet;
import java.util.TreeSet;

/** Groups the acknowledgements of one channel. It performs no I/O, and is not thread-safe. */
final class Acknowledgements {
    /** The arguments of basic.ack. */
    record Ack(long tag, boolean multiple) {}

    private final int prefetch;
    private final NavigableSet<Long> unfinished = new TreeSet<>();
    private final NavigableSet<Long> unsent = new TreeSet<>();
    private final Map<String, Integer> unsentByQueue = new HashMap<>();

    /** Takes the prefetch of each queue. */
    Acknowledgements(int prefetch) {
        this.prefetch = prefetch;
    }

    /** Must be called for every delivery, in the order of the tags. */
    void delivered(long tag) {
        unfinished.add(tag);
    }

    /** Returns whether it is time to send, because half of the queue's prefetch is taken up. */
    boolean settle(long tag, String queue) {
        unfinished.remove(tag);
        unsent.add(tag);
        return unsentByQueue.merge(queue, 1, Integer::sum) >= prefetch / 2;
    }

    /** Removes and returns what acknowledges exactly the settled deliveries. */
    List<Ack> drain() {
        var acks = new ArrayList<Ack>();
        var run = unsent.headSet(unfinished.isEmpty() ? Long.MAX_VALUE : unfinished.first());
        if (run.size() > 1) {
            acks.add(new Ack(run.last(), true));
            run.clear();
        }
        unsent.forEach(tag -> acks.add(new Ack(tag, false)));
        unsent.clear();
        unsentByQueue.clear();
        return acks;
    }
}
