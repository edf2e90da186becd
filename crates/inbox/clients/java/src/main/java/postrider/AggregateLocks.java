package postrider;

import java.util.ArrayDeque;
import java.util.HashMap;
import java.util.Map;
import java.util.Queue;

/** Lets the concurrent callers of a processor handle each aggregate one at a time, in the order of their arrival. */
final class AggregateLocks {
    private final Map<String, Queue<Thread>> callers = new HashMap<>();

    /** Must be followed by {@link #unlock}, even if it throws. A null aggregate never waits. */
    synchronized void lock(String aggregate) throws InterruptedException {
        if (aggregate != null) {
            var queue = callers.computeIfAbsent(aggregate, name -> new ArrayDeque<>());
            queue.add(Thread.currentThread());
            while (queue.peek() != Thread.currentThread()) {
                wait();
            }
        }
    }

    synchronized void unlock(String aggregate) {
        callers.computeIfPresent(aggregate, (name, queue) -> {
            queue.remove(Thread.currentThread());
            return queue.isEmpty() ? null : queue;
        });
        notifyAll();
    }
}
