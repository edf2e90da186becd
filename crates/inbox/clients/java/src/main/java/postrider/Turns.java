package postrider;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;

/** Lets the callers that have equal keys run one at a time, in the order of their arrival. It is reentrant. */
final class Turns {
    private final Map<Object, Deque<Thread>> callers = new HashMap<>();

    /** Must be followed by {@link #leave}, even if it throws. A null key never waits. */
    synchronized void await(Object key) throws InterruptedException {
        if (key != null) {
            var queue = callers.computeIfAbsent(key, absent -> new ArrayDeque<>());
            queue.add(Thread.currentThread());
            while (queue.peek() != Thread.currentThread()) {
                wait();
            }
        }
    }

    /** Whether a caller with this key would have to wait. */
    synchronized boolean isTaken(Object key) {
        var queue = callers.get(key);
        return queue != null && queue.peek() != Thread.currentThread();
    }

    synchronized void leave(Object key) {
        callers.computeIfPresent(key, (present, queue) -> {
            queue.removeLastOccurrence(Thread.currentThread());
            return queue.isEmpty() ? null : queue;
        });
        notifyAll();
    }
}
