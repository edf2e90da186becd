package postrider;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** Hands the messages of one subscription to its workers, keeping each aggregate in order. */
final class Scheduler {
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
    private boolean ended;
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
        if (!ended) {
            jobs.add(job);
            notify();
        }
    }

    /**
     * After the subscription has ended, RabbitMQ delivers everything again. Finishing the jobs that have met an
     * outage keeps it from using up their deliveries.
     */
    synchronized void end() {
        ended = true;
        dropWaiting();
        notifyAll();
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

    /** Waits for the jobs of one transaction. Returns none when the worker should end. */
    synchronized List<Job> take() throws InterruptedException {
        while (!stopped && !(ended && jobs.isEmpty())) {
            if (Thread.interrupted()) {
                throw new InterruptedException();
            }
            var batch = new ArrayList<Job>();
            long wait = exclusive ? Long.MAX_VALUE : choose(batch);
            if (wait <= 0) {
                return start(batch);
            }
            TimeUnit.NANOSECONDS.timedWait(this, wait);
        }
        notifyAll();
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
        var first = batch.get(0);
        if ("full".equals(first.step.problem())) {
            full.add(first);
        } else {
            full.remove(first);
        }
        if ("database".equals(first.step.problem())) {
            if (outages == 0) {
                pause();
            }
        } else if (first.result.kind() != Result.Kind.PARKED && first.result.kind() != Result.Kind.UNPARKABLE) {
            outages = 0; // Parking says nothing about the database.
        }
        var settled = batch.stream().filter(Job::isDone).toList();
        settled.forEach(jobs::remove);
        if (ended) {
            dropWaiting();
        }
        return settled;
    }

    private List<Job> start(List<Job> batch) {
        if (outages > 0) {
            pause();
        }
        running++;
        exclusive = batch.get(0).isAlone();
        batch.forEach(job -> job.running = true);
        notify(); // There may be work for the next worker too.
        return batch;
    }

    /** Leaves the jobs that need not be finished to the next subscription, with the rest of their aggregates. */
    private void dropWaiting() {
        var dropped = new HashSet<>();
        jobs.removeIf(job -> {
            if (!job.mustFinish()) {
                dropped.add(job.key);
            }
            return !job.running && dropped.contains(job.key);
        });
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
        for (var job : jobs) {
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
        var first = batch.get(0);
        boolean canGrow = jobs.stream().filter(job -> job.queue.equals(first.queue)).count() < prefetch;
        return !canGrow ? 0 : Math.min(wait, first.received + batchWaitNanos - now);
    }
}
