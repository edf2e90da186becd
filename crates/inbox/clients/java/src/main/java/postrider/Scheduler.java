package postrider;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** Hands the messages of a loop to its workers, keeping each aggregate in order. It outlasts a subscription. */
final class Scheduler {
    /** After this time, a running attempt is assumed to have got past the problem of the previous one. */
    private static final long SLOW_ATTEMPT_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final Set<Job> jobs = new LinkedHashSet<>();
    /** The jobs that could not be stored because of the consumer's limit. While there are any, no handler starts. */
    private final Set<Job> full = new HashSet<>();
    private final int workers;
    private final int batchSize;
    private final long batchWaitNanos;
    /** The prefetch of each queue. */
    private final int prefetch;
    private int running;
    private boolean exclusive;
    /** The subscription whose deliveries are accepted, or null. */
    private Subscription current;
    private boolean stopped;
    // During an outage of the database, all workers together make one try after each pause.
    private int outages;
    private long pausedUntil;

    Scheduler(int workers, int batchSize, Duration batchWait, int prefetch) {
        this.workers = workers;
        this.batchSize = batchSize;
        this.batchWaitNanos = batchWait.toNanos();
        this.prefetch = prefetch;
    }

    synchronized void add(Job job) {
        var aggregate = Claim.storableAggregate(job.message);
        job.key = aggregate != null ? aggregate : workers > 1 ? job : null;
        if (job.subscription == current) {
            jobs.add(job);
            notify();
        }
    }

    synchronized void begin(Subscription subscription) {
        end(current);
        current = subscription;
    }

    /**
     * Keeps only the unfinished jobs, each of which holds up its own redelivery and what follows that.
     *
     * <p>If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung call here
     * would fill the prefetch of the next subscription.
     */
    synchronized void end(Subscription subscription) {
        if (subscription != current) {
            return;
        }
        current = null;
        for (var job : jobs) {
            if (!job.returned) {
                job.returned = true;
                job.key = Arrays.asList(subscription, job.key);
            }
        }
        dropWaiting();
        notifyAll();
    }

    /** Whether the current subscription has unacknowledged jobs. */
    synchronized boolean holds() {
        return jobs.stream().anyMatch(job -> !job.returned);
    }

    /** Whether a free worker could handle new messages. A slow call is no obstacle, but a problem is. */
    synchronized boolean canSubscribe() {
        long longAgo = System.nanoTime() - SLOW_ATTEMPT_NANOS;
        return !exclusive && jobs.stream().filter(job -> job.step.problem() != null)
                .allMatch(job -> job.running && job.step.action() == Step.Action.WAIT && longAgo - job.started >= 0);
    }

    synchronized boolean isStopped() {
        return stopped;
    }

    synchronized void stop() {
        stopped = true;
        notifyAll();
    }

    synchronized boolean isEmpty() {
        return jobs.isEmpty();
    }

    synchronized List<Job> remaining() {
        return List.copyOf(jobs);
    }

    /** Waits for the jobs of one transaction. Returns none after the time limit or a stop. */
    synchronized List<Job> take(Duration limit) throws InterruptedException {
        long until = System.nanoTime() + limit.toNanos();
        while (!stopped) {
            if (Thread.interrupted()) {
                throw new InterruptedException();
            }
            var batch = new ArrayList<Job>();
            long wait = exclusive ? Long.MAX_VALUE : choose(batch);
            long left = until - System.nanoTime();
            if (wait <= 0) {
                return start(batch);
            } else if (left <= 0) {
                break;
            }
            TimeUnit.NANOSECONDS.timedWait(this, Math.min(wait, left));
        }
        return List.of();
    }

    /** Returns a full batch if one can start at once, and otherwise no jobs. */
    synchronized List<Job> takeFull() {
        var batch = new ArrayList<Job>();
        return !stopped && !exclusive && choose(batch) <= 0 && batch.size() == batchSize ? start(batch) : List.of();
    }

    /** Ends a turn that take began. Removes and returns the jobs to acknowledge. */
    synchronized List<Job> giveBack(List<Job> batch) {
        running--;
        exclusive = false;
        for (var job : batch) {
            job.running = false;
            // What is left of a batch does not wait for another to fill.
            job.received = System.nanoTime() - batchWaitNanos;
        }
        var first = batch.getFirst();
        if ("full".equals(first.step.problem())) {
            full.add(first);
        } else {
            full.remove(first);
        }
        if ("database".equals(first.step.problem())) {
            if (outages == 0) {
                pause();
            }
        } else {
            outages = 0;
        }
        var settled = new ArrayList<>(batch);
        settled.removeIf(job -> !job.isDone());
        settled.forEach(jobs::remove);
        if (first.returned) {
            dropWaiting();
        }
        return settled;
    }

    private List<Job> start(List<Job> batch) {
        if (outages > 0) {
            pause();
        }
        running++;
        exclusive = batch.getFirst().isAlone();
        for (var job : batch) {
            job.running = true;
            job.started = System.nanoTime();
        }
        notify(); // There may be work for the next worker too.
        return batch;
    }

    /** Leaves the jobs that need not be finished to the next subscription, with the rest of their aggregates. */
    private void dropWaiting() {
        var dropped = new HashSet<>();
        jobs.removeIf(job -> {
            if (job.returned && !job.mustFinish()) {
                dropped.add(job.key);
            }
            return !job.running && dropped.contains(job.key);
        });
        full.retainAll(jobs);
    }

    private void pause() {
        pausedUntil = System.nanoTime() + Outage.backoffMillis(++outages, 5000) * 1_000_000;
    }

    /** Fills the batch. Returns 0 if it can start, or else the nanoseconds to wait before asking again. */
    private long choose(List<Job> batch) {
        long now = System.nanoTime();
        if (outages > 0 && pausedUntil - now > 0) {
            return pausedUntil - now;
        }
        long wait = Long.MAX_VALUE;
        var blocked = new HashSet<>();
        var returned = new HashSet<String>();
        for (var job : jobs) {
            if (job.returned) {
                returned.add(job.message.id());
            } else if (returned.contains(job.message.id())) {
                blocked.add(job.key);
            }
            if (blocked.contains(job.key)) {
                continue;
            }
            if (job.running || job.due - now > 0) {
                blocked.add(job.key);
                wait = job.running ? wait : Math.min(wait, job.due - now);
            } else if (!full.isEmpty() && job.step.action() != Step.Action.STORE) {
                blocked.add(job.key);
            } else if (job.isAlone() && running > 0) {
                return Long.MAX_VALUE;
            } else if (job.tried || job.message.redelivered()) {
                if (batch.isEmpty()) {
                    batch.add(job);
                }
                return 0;
            } else if (batch.add(job) && batch.size() == batchSize) {
                return 0;
            }
        }
        if (batch.isEmpty()) {
            return wait;
        }
        var first = batch.getFirst();
        boolean canGrow = jobs.stream().filter(job -> job.queue.equals(first.queue)).count() < prefetch;
        return !canGrow ? 0 : Math.min(wait, first.received + batchWaitNanos - now);
    }
}
