package postrider;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/** Daemon threads for timers and cleanups. A task that blocks holds up no other, and idle threads end. */
final class Background {
    static final Executor THREADS = Executors.newCachedThreadPool(task -> {
        var thread = new Thread(task, "postrider-background");
        thread.setDaemon(true);
        return thread;
    });

    private Background() {}

    static void after(long millis, Runnable task) {
        CompletableFuture.delayedExecutor(millis, TimeUnit.MILLISECONDS, THREADS).execute(task);
    }
}
